//! Stages that are fused to the previous stage: they run on its thread, and handle each batch right after it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use super::batch::{Extent, Place, batch, batch_with_gaps};
use super::hooks;
use super::run::{advancing, caught, end, stop};
use super::silence::Silence;
use super::stopped::Stopped;
use super::{Apply, At, HandlerSlot, OnError, Slot, Stage, Tail};
use crate::Sequence;
use crate::memory::Memory;
use crate::panics::drop_quietly;
use crate::progress;
use crate::sync::Ordering;
use crate::wait::Waiters;

/// A fused stage, and the stages fused to it. `F` lists the wait strategies of its waiters.
pub struct Fused<A, W, X, H, F, T> {
    at: At,
    stage: Stage<A, W, X>,
    place: Place,
    silence: Silence,
    over: bool,
    slot: Slot<H>,
    waiters: std::marker::PhantomData<fn() -> F>,
    tail: T,
}

impl<A, W, X, H, F, T> Fused<A, W, X, H, F, T> {
    /// Creates a fused stage. The stages in `tail` run after it, on the same thread.
    ///
    /// # Safety
    /// Every upstream of this stage must have passed an event by the time the previous stage on the thread
    /// has passed it. This holds if the upstream runs earlier on the same thread, or if the thread's first
    /// stage waits for it, directly or indirectly.
    pub(crate) unsafe fn new(at: At, stage: Stage<A, W, X>, slot: Slot<H>, tail: T) -> Self {
        let waiters = std::marker::PhantomData;
        Self {
            at,
            stage,
            place: Place::default(),
            silence: Silence::default(),
            over: false,
            slot,
            waiters,
            tail,
        }
    }

    /// Ends the stage, unless it has ended.
    fn finish<M: Memory>(&mut self, memory: &M, outcome: Result<Stopped, Box<dyn std::any::Any + Send>>)
    where
        A: Apply<M::Event>,
    {
        if !std::mem::replace(&mut self.over, true) {
            end(memory, &mut self.place, A::ATOMIC_BATCHES, outcome, self.at);
            stop(memory, &mut self.stage.apply, &self.place, self.at);
        }
    }
}

// SAFETY: handles only events from its own position up to `to`, which the previous stage has passed. The
// caller of `Fused::new` guarantees that everything else the stage must wait for has passed them, too.
unsafe impl<M, A, W, X, F, T> Tail<M> for Fused<A, W, X, <A::HandlerSlot as HandlerSlot>::Back, F, T>
where
    M: Memory,
    A: Apply<M::Event>,
    W: Send,
    X: OnError + Send,
    F: Waiters,
    T: Tail<M>,
{
    const ATOMIC_BATCHES: bool = A::ATOMIC_BATCHES || T::ATOMIC_BATCHES;

    unsafe fn start(&mut self, memory: &M) {
        // Relaxed: the parent thread stored this word before it started this thread.
        let first = memory.stage(self.at.word).word.load(Ordering::Relaxed);
        let before = std::mem::take(&mut self.stage.options.before);
        self.place = Place::begin(memory, self.at.word, progress::count(first), before);
        let started = caught(&mut || {
            // SAFETY: the caller upholds the same contract.
            unsafe { self.stage.apply.handler_slot().make() };
            self.stage.may_withhold(memory, self.at.word);
            self.stage.apply.start();
        });
        if started.is_err() || hooks::has_failed() {
            self.finish(memory, started.map(|()| Stopped::Halted));
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { self.tail.start(memory) };
    }

    #[inline]
    fn follow(&mut self, memory: &M, to: Sequence, gaps: bool) {
        if !self.over && self.place.next < to {
            let Self { at, stage, place, tail, .. } = self;
            let (at, may_withhold) = (*at, stage.may_withhold(memory, at.word));
            let words = (memory.stage(at.word), at.word);
            if may_withhold {
                place.unmark(memory, at.word, to);
            }
            let handled = catch_unwind(AssertUnwindSafe(|| {
                let extent = Extent { end: to, backlog: 0 };
                // SAFETY: the previous stage has passed everything below `to`, and this stage's own word
                // still holds `place.next`.
                unsafe {
                    let mut advance = advancing::<M, F, T>(memory, words, tail, may_withhold);
                    if gaps || place.has_sample(memory, to) {
                        if gaps {
                            place.note_gaps(memory, to, false);
                        }
                        batch_with_gaps(memory, stage, place, extent, at, None, &mut advance)?;
                    } else {
                        batch(memory, stage, place, extent, at, advance)?;
                    }
                }
                place.next = to;
                advancing::<M, F, T>(memory, words, tail, may_withhold)(place, gaps);
                Ok(())
            }));
            match handled {
                Ok(Ok(())) => return,
                Ok(Err(stopped)) => self.finish(memory, Ok(stopped)),
                Err(payload) => self.finish(memory, Err(payload)),
            }
        }
        // This stage has ended. Let the stages that are fused after it catch up to its final position.
        self.tail.follow(memory, self.place.next, true);
    }

    fn timeouts(&mut self, memory: &M, limit: Option<Duration>) -> Option<Instant> {
        if !self.over && self.silence.is_due(memory.stage(self.at.word), limit) {
            let next = self.place.next;
            let result = caught(&mut || self.stage.apply.timeout(next));
            if result.is_err() || hooks::has_failed() {
                self.finish(memory, result.map(|()| Stopped::Halted));
            }
        }
        let later = self.tail.timeouts(memory, limit);
        if self.over { later } else { self.silence.earliest(later) }
    }

    fn end(&mut self, memory: &M, halted: bool) {
        self.finish(memory, Ok(if halted { Stopped::Halted } else { Stopped::Drained }));
        self.tail.end(memory, halted);
    }

    fn give_back(self) {
        let Stage { apply, wait, on_error, .. } = self.stage;
        self.slot.put(apply.into_handler_slot().give_back());
        self.tail.give_back();
        drop_quietly(wait);
        drop_quietly(on_error);
    }

    fn words(&self, words: &mut Vec<usize>) {
        words.push(self.at.word);
        self.tail.words(words);
    }

    fn elsewhere(&mut self, words: &mut Vec<usize>) {
        if self.stage.apply.is_elsewhere() {
            words.push(self.at.word);
        }
        self.tail.elsewhere(words);
    }
}
