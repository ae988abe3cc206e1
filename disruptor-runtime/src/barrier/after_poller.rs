//! Barriers for the stages and producers that wait for a poller that may be dropped while the pipeline runs.
//! After the drop they wait for the poller's upstreams.

use super::{Barrier, Visit, has_progress};
use crate::Sequence;
use crate::control::State;
use crate::memory::{Memory, StageWords};
use crate::progress::{self, END};
use crate::publication::Publication;
use crate::sync::Ordering;

/// Waits for a poller, and once that is released, for its `upstreams`.
///
/// Downstream stages receive the events that the poller hadn't handled, as soon as the upstreams have handled
/// them. The upstreams have always handled at least as much as the poller.
#[derive(Clone, Debug, Default)]
pub struct AfterPoller<const STAGE: usize, U> {
    seen: i64,
    /// Cached here, because a release is final.
    released: bool,
    upstreams: U,
}

impl<M: Memory, const STAGE: usize, U: Barrier<M>> Barrier<M> for AfterPoller<STAGE, U> {
    /// If the poller waits directly for the producers, this stage is the first to see holes. The stage checks
    /// for holes even before the release, because the poller's word reports holes in the same way as a first
    /// stage's word.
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
            // Acquire: as in `After`: a reader that sees the end of a released poller sees that the poller
            // reads no more events.
            self.seen = words.word.load(Ordering::Acquire);
            self.released = self.seen & END != 0 && words.cold.is_released();
        }
        !self.released
    }
}

/// Gates the producers on a poller that has no upstream stage. Once the poller is released, the producers are
/// gated on their own published position.
///
/// The poller's word keeps advancing after the release. Every event below the word's count is published, and
/// may be overwritten when the ring wraps. A claim that is still being written blocks the producers that
/// would lap it.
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
                // Release: threads that start from this word also see that every event below it is published.
                // The word must be updated before any producer claims the freed slots, so that it never
                // refers to an overwritten slot.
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
        if is_released(words) {
            visit(memory.published(), &|| has_progress(Self::word(memory), next));
        } else {
            visit(memory.advanced(STAGE), &|| has_progress(words.word.load(Ordering::Relaxed), next));
        }
    }
}

/// True once the poller with these words is released.
fn is_released(words: &StageWords) -> bool {
    words.word.load(Ordering::Acquire) & END != 0 && words.cold.is_released()
}
