//! Barriers for the stages and producers that wait for a poller that may be dropped while the pipeline runs.
//! After the drop they wait for the poller's upstreams.

use super::{Barrier, Visit, has_progress};
use crate::Sequence;
use crate::control::State;
use crate::memory::{Memory, StageWords};
use crate::progress::{self, END};
use crate::publication::Publication;
use crate::sync::Ordering;

/// Waits for a poller. Once the poller is released (dropped with `poll: release`), waits for the poller's
/// `upstreams` instead.
///
/// After the release, downstream stages also receive the events that the poller never handled. The switch
/// can't move the barrier backwards, because the upstream stages are never behind the poller.
#[derive(Clone, Debug, Default)]
pub struct AfterPoller<const STAGE: usize, U> {
    seen: i64,
    /// Whether the poller is released. This can be cached, because a released poller never comes back.
    released: bool,
    upstreams: U,
}

impl<M: Memory, const STAGE: usize, U: Barrier<M>> Barrier<M> for AfterPoller<STAGE, U> {
    /// If the poller waits directly for the producers, this stage becomes a first stage after the release,
    /// and must then detect holes (aborted claims) itself. It also does so before the release, which works
    /// because the poller's word carries the same `HOLES` flag.
    const FIRST: bool = U::FIRST;

    #[inline(always)]
    fn poll(&mut self, memory: &M, next: Sequence, most: usize) -> i64 {
        if progress::plainly_beyond(self.seen, next) || self.is_there(memory) {
            self.seen
        } else {
            self.upstreams.poll(memory, next, most)
        }
    }

    fn poll_slow(&mut self, memory: &M, next: Sequence, most: usize, closing: bool) -> i64 {
        if progress::plainly_beyond(self.seen, next) || self.is_there(memory) {
            self.seen
        } else {
            self.upstreams.poll_slow(memory, next, most, closing)
        }
    }

    fn signals(&self, memory: &M, next: Sequence, visit: &mut Visit<'_>) {
        let words = memory.stage(STAGE);
        // Relaxed: the fences in `Signal::park` and `notify` order the load, and the barrier then loads the
        // word again with Acquire.
        if self.released || is_released(words) {
            self.upstreams.signals(memory, next, visit);
        } else {
            visit(memory.advanced(STAGE), &|| has_progress(words.word.load(Ordering::Relaxed), next));
        }
    }
}

impl<const STAGE: usize, U> AfterPoller<STAGE, U> {
    /// Reads the poller's word again. Returns false once the poller is released.
    #[inline(always)]
    fn is_there<M: Memory>(&mut self, memory: &M) -> bool {
        if !self.released {
            let words = memory.stage(STAGE);
            // Acquire: as in `After`. Once a reader sees the end flag of a released poller, the poller has
            // finished all its reads of events.
            self.seen = words.word.load(Ordering::Acquire);
            self.released = self.seen & END != 0 && words.cold.is_released();
        }
        !self.released
    }
}

/// The producers' barrier for a poller that has no upstream stage. Once the poller is released, the producers
/// are limited only by what they have published themselves.
///
/// After the release, the producers reuse the poller's word to record how far events are contiguously
/// published. Slots below that position may be overwritten when the ring wraps. This keeps a producer from
/// overwriting a slot that another producer is still writing.
#[derive(Clone, Debug, Default)]
pub struct PollerGate<const STAGE: usize> {
    seen: i64,
}

impl<const STAGE: usize> PollerGate<STAGE> {
    /// Returns the poller's word or, if the poller is released, the published position.
    fn word<M: Memory>(memory: &M) -> i64 {
        let words = memory.stage(STAGE);
        // Acquire: pairs with the poller's Release store, and with the Release in the `fetch_max` below.
        let mut floor = words.word.load(Ordering::Acquire);
        if floor & END == 0 || !words.cold.is_released() {
            return floor;
        }
        loop {
            let closing = memory.cold().control.state() != State::Open;
            let published = memory.head().poll_slow(progress::count(floor), memory.ring(), closing);
            if progress::count(published) > progress::count(floor) {
                // Release: a thread that resumes its scan from this word also sees that every event below it
                // is published. The word must be updated before any producer claims the freed slots.
                // Otherwise a later scan could start at a slot that was already overwritten.
                words.word.fetch_max(progress::count(published) | END, Ordering::Release);
                return published;
            }
            let now = words.word.load(Ordering::Acquire);
            if progress::count(now) == progress::count(floor) {
                return published;
            }
            floor = now;
        }
    }
}

impl<M: Memory, const STAGE: usize> Barrier<M> for PollerGate<STAGE> {
    fn poll(&mut self, memory: &M, next: Sequence, _: usize) -> i64 {
        if !progress::plainly_beyond(self.seen, next) {
            self.seen = Self::word(memory);
        }
        self.seen
    }

    fn poll_slow(&mut self, memory: &M, next: Sequence, most: usize, _: bool) -> i64 {
        self.poll(memory, next, most)
    }

    fn signals(&self, memory: &M, next: Sequence, visit: &mut Visit<'_>) {
        let words = memory.stage(STAGE);
        // Relaxed: the fences in `Signal::park` and `notify` order the load, and the barrier then loads the
        // word again with Acquire.
        if is_released(words) {
            visit(memory.published(), &|| has_progress(Self::word(memory), next));
        } else {
            visit(memory.advanced(STAGE), &|| has_progress(words.word.load(Ordering::Relaxed), next));
        }
    }
}

/// True once the poller with these words is released.
fn is_released(words: &StageWords) -> bool {
    // Acquire: pairs with the Release store in `StageWords::end`, so a thread that sees the end also sees
    // `released`.
    words.word.load(Ordering::Acquire) & END != 0 && words.cold.is_released()
}
