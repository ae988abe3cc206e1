//! Sequence barriers, as types: what a stage or a producer waits for.
//!
//! `After<3>` waits for the progress word of the fourth stage. `Workers<3, 2>` waits for the words of a
//! shard's two workers, and `Head` waits for the producers to publish. A pair of barriers waits for both of
//! its members, so the compiler unrolls the waits of a fan-in. Each barrier caches the last value that it
//! loaded, and reloads the word only after the reader has caught up with that value. If a poller may be
//! dropped, its downstream stages wait for `AfterPoller<3, …>`, and the producers wait for `PollerGate<3>`.

mod after_poller;

#[cfg(feature = "async")]
use std::task::Waker;
use std::time::{Duration, Instant};

use crate::Sequence;
use crate::control::State;
use crate::memory::Memory;
use crate::progress::{self, END, HALT};
use crate::publication::Publication;
use crate::signal::Signal;
#[cfg(feature = "async")]
use crate::signal::WaiterId;
use crate::sync::{Ordering, thread};

pub use after_poller::{AfterPoller, PollerGate};

/// What a stage or a producer waits for. A clone waits for the same words.
pub trait Barrier<M>: Clone + Send {
    /// True if this barrier waits directly for the producers, now or after a poller is released.
    const FIRST: bool = false;

    /// Returns the combined progress of everything that this barrier waits for, as one progress word. The
    /// reader has handled every event below `next`. With several producers, at most `most` slots are scanned
    /// for published events.
    fn poll(&mut self, memory: &M, next: Sequence, most: usize) -> i64;

    /// Like `poll`, for a reader whose last poll found no events. If `closing` is true, this also detects
    /// that another thread has closed the stream, for example by a drain.
    fn poll_slow(&mut self, memory: &M, next: Sequence, most: usize, closing: bool) -> i64;

    /// Calls `visit` for each progress word that this barrier waits for. `visit` gets the signal on which
    /// threads park for that word, and a function that tests whether the word has progress for a reader at
    /// `next`.
    fn signals(&self, memory: &M, next: Sequence, visit: &mut Visit<'_>);

    /// Parks until every progress word of this barrier has passed `next`, or until the timeout expires. To
    /// end the wait early, another thread must make `over` return true and then wake all waiters.
    fn park(&self, memory: &M, next: Sequence, limit: Option<Duration>, over: &dyn Fn() -> bool) {
        if limit == Some(Duration::ZERO) {
            // There is no time left to park, so only yield to other threads.
            return thread::yield_now();
        }
        let begun = limit.map(|_| Instant::now());
        // The reader needs every word to advance, so wait for them one after the other. The wait returns at
        // once for a word that has already advanced.
        self.signals(memory, next, &mut |signal, has_progress| {
            let left = limit.zip(begun).map(|(limit, begun)| limit.saturating_sub(begun.elapsed()));
            if left != Some(Duration::ZERO) {
                signal.park(left, || over() || has_progress());
            }
        });
    }

    /// Registers a waker with the first word that hasn't passed `next`. Returns false without registering if
    /// all words have passed it, or if `over` returns true. The caller must then poll again.
    #[cfg(feature = "async")]
    fn register(
        &self,
        memory: &M,
        next: Sequence,
        (waiter, waker): (WaiterId, &Waker),
        over: &dyn Fn() -> bool,
    ) -> bool {
        let mut registered = false;
        // One waker is enough, because all words must advance anyway. The woken task polls again and then
        // waits for the next word.
        self.signals(memory, next, &mut |signal, has_progress| {
            registered = registered || !signal.register(waiter, waker, || over() || has_progress());
        });
        registered
    }

    /// Removes all wakers that this waiter has registered.
    #[cfg(feature = "async")]
    fn unregister(&self, memory: &M, waiter: WaiterId) {
        self.signals(memory, 0, &mut |signal, _| signal.unregister(waiter));
    }
}

/// Called with each signal of a barrier, and with a test of whether its word has progress for the waiter.
pub(crate) type Visit<'a> = dyn FnMut(Signal<'_>, &dyn Fn() -> bool) + 'a;

/// Waits for the producers.
#[derive(Clone, Debug, Default)]
pub struct Head {
    /// The last word seen, if there are several producers.
    seen: i64,
}

impl<M: Memory> Barrier<M> for Head {
    const FIRST: bool = true;

    #[inline(always)]
    fn poll(&mut self, memory: &M, next: Sequence, most: usize) -> i64 {
        if !M::Head::MULTI_PRODUCER {
            return memory.head().poll(next, most);
        }
        // Reuse the cached word while it still has unhandled events. That happens if the reader stopped in
        // the middle of a published batch. Scanning the stamps again would give the same result, but is
        // slower.
        if !progress::plainly_beyond(self.seen, next) {
            self.seen = memory.head().poll(next, most);
        }
        self.seen
    }

    fn poll_slow(&mut self, memory: &M, next: Sequence, most: usize, closing: bool) -> i64 {
        memory.head().poll_slow(next, most, closing)
    }

    fn signals(&self, memory: &M, next: Sequence, visit: &mut Visit<'_>) {
        visit(memory.published(), &|| {
            // After a close, the stream of a single producer has either events or its end. Only the reader's
            // own poll may choose the end, because it then handles no later event.
            let closing = memory.cold().control.state() != State::Open;
            (closing && !M::Head::MULTI_PRODUCER)
                || has_progress(memory.head().poll_slow(next, 1, closing), next)
        });
    }
}

/// Waits for a stage.
#[derive(Clone, Debug, Default)]
pub struct After<const STAGE: usize> {
    seen: i64,
}

impl<M: Memory, const STAGE: usize> Barrier<M> for After<STAGE> {
    #[inline(always)]
    fn poll(&mut self, memory: &M, next: Sequence, _: usize) -> i64 {
        if !progress::plainly_beyond(self.seen, next) {
            // Acquire: pairs with the Release store in the upstream stage's loop. A reader that sees the
            // count also sees that stage's writes to the events.
            self.seen = memory.stage(STAGE).word.load(Ordering::Acquire);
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
        visit(memory.advanced(STAGE), &|| has_progress(words.word.load(Ordering::Relaxed), next));
    }
}

/// Waits for all workers of a shard. They use `COUNT` consecutive words, starting at index `FIRST`.
#[derive(Clone, Debug)]
pub struct Workers<const FIRST: usize, const COUNT: usize> {
    seen: [i64; COUNT],
}

impl<const FIRST: usize, const COUNT: usize> Default for Workers<FIRST, COUNT> {
    fn default() -> Self {
        Self { seen: [0; COUNT] }
    }
}

impl<M: Memory, const FIRST: usize, const COUNT: usize> Barrier<M> for Workers<FIRST, COUNT> {
    #[inline(always)]
    fn poll(&mut self, memory: &M, next: Sequence, _: usize) -> i64 {
        for (worker, seen) in self.seen.iter_mut().enumerate() {
            if !progress::plainly_beyond(*seen, next) {
                // Acquire: as in `After`.
                *seen = memory.stage(FIRST + worker).word.load(Ordering::Acquire);
            }
        }
        self.seen.into_iter().reduce(progress::join).unwrap_or_default()
    }

    fn poll_slow(&mut self, memory: &M, next: Sequence, most: usize, _: bool) -> i64 {
        self.poll(memory, next, most)
    }

    fn signals(&self, memory: &M, next: Sequence, visit: &mut Visit<'_>) {
        // Relaxed: the fences in `Signal::park` and `notify` order the load, and the barrier then loads the
        // word again with Acquire.
        for worker in 0..COUNT {
            let words = memory.stage(FIRST + worker);
            visit(memory.advanced(FIRST + worker), &|| {
                has_progress(words.word.load(Ordering::Relaxed), next)
            });
        }
    }
}

impl<M, A: Barrier<M>, B: Barrier<M>> Barrier<M> for (A, B) {
    const FIRST: bool = A::FIRST || B::FIRST;

    #[inline(always)]
    fn poll(&mut self, memory: &M, next: Sequence, most: usize) -> i64 {
        progress::join(self.0.poll(memory, next, most), self.1.poll(memory, next, most))
    }

    fn poll_slow(&mut self, memory: &M, next: Sequence, most: usize, closing: bool) -> i64 {
        let first = self.0.poll_slow(memory, next, most, closing);
        progress::join(first, self.1.poll_slow(memory, next, most, closing))
    }

    fn signals(&self, memory: &M, next: Sequence, visit: &mut Visit<'_>) {
        self.0.signals(memory, next, visit);
        self.1.signals(memory, next, visit);
    }
}

/// True if this word has progress for a reader at `next`: more events, an end or a halt.
pub(crate) fn has_progress(word: i64, next: Sequence) -> bool {
    progress::count(word) > next || word & (END | HALT) != 0
}
