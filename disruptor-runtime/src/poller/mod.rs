//! Stages that one of the user's threads drives.

mod config;
mod poll;
#[cfg(feature = "async")]
mod polling;
mod rests;
mod several;
mod take;
mod view;
#[cfg(not(feature = "async"))]
mod without_async;

use std::fmt;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

pub use config::{
    NoPollers, PolledConfig, polled, polled_by, polled_field, polled_shared_by, polled_shared_field,
};
pub use poll::{Poll, PollError, Polled};
#[cfg(feature = "async")]
pub use polling::Polling;
pub use take::Take;
pub use view::{View, WholeEvent};

use crate::Sequence;
use crate::barrier::Barrier;
use crate::control::{EndCause, State};
use crate::error::{Closed, Why};
use crate::failure::BoxError;
use crate::memory::Memory;
use crate::progress::{self, END, HALT, HOLES};
use crate::publication::Publication;
use crate::self_publish::{mark_driver, mark_stage};
use crate::stage::Place;
use crate::sync::{Arc, Ordering, thread_mark};
use crate::wait::{self, Idle, Wait, Wake, next_poll};

/// A stage that runs when you call [`poll`](Self::poll). Like any stage, it gates the producers or its
/// downstream stages.
///
/// A poller only reads events. Its position advances only past the events that the closure has handled. If
/// the closure stops, fails or panics in the middle of a batch, the next poll delivers the rest of the batch.
///
/// The [`OnDrop`] in the poller's declaration determines what happens when the poller is dropped. Until then,
/// the pipeline waits for the poller, even if no thread polls it. Neither a join nor a drain polls it for
/// you. A poller can't delay a halt.
///
/// A declaration has one poller for each stage with the option `poll`, and
/// [`spawn_with_pollers`](crate::Pipeline::spawn_with_pollers) returns them. For a builder's pollers, see
/// [`dynamic::Poller`](crate::dynamic::Poller). `B` is the barrier that it waits for, `W` its wait strategy,
/// and `V` the part of an event that it reads.
pub struct Poller<M: Memory, B: Barrier<M>, W, V> {
    memory: Arc<M>,
    word: usize,
    barrier: B,
    place: Place,
    wait: W,
    wake: Wake,
    view: V,
    on_drop: OnDrop,
    ended: Option<Closed>,
    /// The most events for which the shortest path needn't look for samples: none if there are samples.
    plain: i64,
}

/// The type-erased closure of a poll.
type Handle<'h, Part> = dyn FnMut(&Part, Sequence, bool) -> Result<ControlFlow<()>, BoxError> + 'h;

/// What a pipeline does when one of its pollers is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDrop {
    /// The pipeline continues without the poller, which no longer gates any stage or producer. The poller's
    /// downstream stages wait for its upstream stages instead. They also receive the events that the poller
    /// hasn't handled.
    Release,
    /// The pipeline ends as it does when a stage fails, and accepts no more events. Upstream stages handle
    /// every published event. Downstream stages handle only the events that the poller has handled.
    End,
}

impl<M: Memory, B: Barrier<M>, W: Wait, V: View<M::Event>> Poller<M, B, W, V> {
    /// Creates a poller that resumes at the position in its progress word.
    ///
    /// # Safety
    /// No other code may write to the word. For each event that `barrier` lets through, the part that `view`
    /// selects must be safe to read until the word has advanced past that event.
    pub(crate) unsafe fn new(
        memory: Arc<M>,
        word: usize,
        barrier: B,
        (wait, wake): (W, Wake),
        view: V,
        on_drop: OnDrop,
    ) -> Self {
        memory.cold().control.end.enter();
        mark_driver(memory.stage(word), thread_mark());
        // Relaxed: no other thread writes to the word now, and all earlier writes happened before this poller
        // took ownership of it.
        let next = progress::count(memory.stage(word).word.load(Ordering::Relaxed));
        let place = Place::begin(&*memory, word, next, memory.cold().control.stage_list.before(word));
        let plain = if place.sampler.is_some() { 0 } else { progress::FLAGS / 2 };
        Self { memory, word, barrier, place, wait, wake, view, on_drop, ended: None, plain }
    }

    /// Creates a poller that this process can't use. `why` is called with the poller's name.
    pub(crate) fn unavailable(
        memory: Arc<M>,
        word: usize,
        barrier: B,
        (wait, wake): (W, Wake),
        view: V,
        (on_drop, why): (OnDrop, fn(&'static str) -> Why),
    ) -> Self {
        let ended = Some(Closed::new(why(memory.cold().control.stage_list.name_of(word))));
        Self { memory, word, barrier, place: Place::default(), wait, wake, view, on_drop, ended, plain: 0 }
    }

    /// Handles the available events as one batch, without waiting. Calls `handle` with each event, its
    /// sequence, and a flag that is true for the last event.
    ///
    /// # Errors
    /// [`PollError::Failed`] if `handle` fails; [`PollError::Closed`] if no more events will arrive.
    ///
    /// # Panics
    /// Only if `handle` panics. The event at which it panicked is redelivered.
    pub fn poll<R: Polled>(
        &mut self,
        handle: impl FnMut(&V::Part, Sequence, bool) -> R,
    ) -> Result<Poll, PollError> {
        let most = self.memory.ring();
        self.poll_most(most, handle)
    }

    /// Like [`poll`](Self::poll), but waits for up to `limit` if there are no events yet. It uses the
    /// poller's wait strategy: the option `wait`, or [`Stage::wait`](crate::dynamic::Stage::wait) for a
    /// builder. A strategy that sleeps may overshoot `limit` by one sleep interval.
    ///
    /// # Errors
    /// The same as [`poll`](Self::poll). A timeout is not an error: the result is [`Poll::Idle`] or
    /// [`Poll::Gated`].
    ///
    /// # Panics
    /// The same as [`poll`](Self::poll).
    pub fn poll_within<R: Polled>(
        &mut self,
        limit: Duration,
        handle: impl FnMut(&V::Part, Sequence, bool) -> R,
    ) -> Result<Poll, PollError> {
        let most = self.memory.ring();
        self.poll_most_within(limit, most, handle)
    }

    /// Returns a handle whose polls handle at most `events` events each.
    pub fn take(&mut self, events: usize) -> Take<'_, M, B, W, V> {
        // Cap the limit at the ring size. A poll never finds more events than that, and adding a larger
        // number to a sequence could overflow.
        let most = events.min(self.memory.ring());
        Take::new(self, most)
    }

    /// Passes a later event to `handle`, without moving the poller. Returns `None` unless that event is
    /// available.
    #[doc(hidden)]
    pub fn peek<R>(&mut self, sequence: Sequence, handle: impl FnOnce(&V::Part) -> R) -> Option<R>
    where
        B: Clone,
    {
        let (next, ring) = (self.place.next, self.memory.ring());
        let (mut end, mut gaps) = self.available(ring).ok().flatten()?;
        // A barrier looks further only when its stage arrives at the end that it knows. So a copy goes ahead.
        let mut ahead = self.barrier.clone();
        while end <= sequence {
            let word = ahead.poll_slow(&*self.memory, end, ring, false);
            if word & HALT != 0 || progress::count(word) <= end {
                return None;
            }
            if word & HOLES != 0 {
                gaps = true;
                self.place.note_gaps(&*self.memory, word, B::FIRST);
            }
            end = progress::count(word);
        }
        if sequence < next || gaps && self.place.is_gap(&*self.memory, sequence) {
            return None;
        }
        let commit = Commit::begin(self, next, gaps);
        let slot = commit.poller.memory.slot(sequence as usize);
        // SAFETY: as in `handle`. The barrier has let the event through, and the poller's own word holds `next`.
        Some(handle(unsafe { &*commit.poller.view.part(slot) }))
    }

    fn poll_most<R: Polled>(
        &mut self,
        most: usize,
        mut handle: impl FnMut(&V::Part, Sequence, bool) -> R,
    ) -> Result<Poll, PollError> {
        if most > 0 && self.ended.is_none() {
            let (memory, next) = (&*self.memory, self.place.next);
            let word = self.barrier.poll(memory, next, most);
            let is_plain = progress::plainly_within(word, next, self.plain)
                || progress::plainly_beyond(word, next) && !self.place.has_sample(memory, word);
            // Check for a halt separately. The barrier may have returned a word that it cached before the
            // halt.
            if is_plain && memory.cold().control.state() != State::Halted {
                let end = word.min(next.saturating_add(most as i64));
                return self.handle(end, false, handle).map(Poll::Handled);
            }
        }
        self.poll_rare_cases(most, &mut |part, sequence, last| handle(part, sequence, last).into_flow())
    }

    /// Handles the rare cases: no events are available, they contain gaps or samples, or the stream has
    /// ended.
    #[inline(never)]
    fn poll_rare_cases(&mut self, most: usize, handle: &mut Handle<'_, V::Part>) -> Result<Poll, PollError> {
        match self.available(most)? {
            Some((end, gaps)) if self.place.has_sample(&*self.memory, end) => {
                self.handle_sampled(end, gaps, handle)
            }
            Some((end, gaps)) => self.handle(end, gaps, handle).map(Poll::Handled),
            None if self.memory.head().claimed() > self.place.next => Ok(Poll::Gated),
            None => Ok(Poll::Idle),
        }
    }

    /// Handles the events up to `end`, and times the sampled ones.
    fn handle_sampled(
        &mut self,
        end: Sequence,
        gaps: bool,
        handle: &mut Handle<'_, V::Part>,
    ) -> Result<Poll, PollError> {
        let mut sampler = self.place.sampler.take().expect("it has found a sample");
        let mut sampled = sampler.first_in(self.place.next..end);
        let timed: &mut Handle<'_, V::Part> = &mut |part, sequence, last| {
            if sampled.is_some_and(|sampled| sampled < sequence) {
                sampled = sampler.first_in(sequence..end);
            }
            let timing = if sampled == Some(sequence) { sampler.begin(sequence) } else { None };
            let flow = handle(part, sequence, last)?;
            timing.into_iter().for_each(|timing| sampler.end(timing));
            Ok(flow)
        };
        // The poller stays usable after a panic, so it must get its sampler back.
        let handled = catch_unwind(AssertUnwindSafe(|| self.handle(end, gaps, timed)));
        self.place.sampler = Some(sampler);
        handled.unwrap_or_else(|payload| resume_unwind(payload)).map(Poll::Handled)
    }

    fn poll_most_within<R: Polled>(
        &mut self,
        limit: Duration,
        most: usize,
        mut handle: impl FnMut(&V::Part, Sequence, bool) -> R,
    ) -> Result<Poll, PollError> {
        let begun = Instant::now();
        let mut polls: u32 = 0;
        loop {
            // Read the clock before polling, so that the call times out only if a poll after the deadline
            // found nothing.
            let left = limit.saturating_sub(begun.elapsed());
            match self.poll_most(most, &mut handle)? {
                handled @ Poll::Handled(_) => return Ok(handled),
                nothing if left.is_zero() || most == 0 => return Ok(nothing),
                _ => {}
            }
            if self.idle(polls, left) {
                polls = 0;
            }
            polls = next_poll(polls);
        }
    }

    /// Applies the wait strategy once, after a poll that found nothing. Returns true if the strategy must
    /// restart from its first phase, because the poller was dozing and has been woken.
    fn idle(&mut self, polls: u32, left: Duration) -> bool {
        let Idle::Park(park) = self.wait.idle(polls) else { return false };
        let limit = park.map_or(left, |park| park.min(left));
        wait::park(&self.wait, &*self.memory, (&self.barrier, self.place.next), Some(limit), &|| false)
    }

    /// Returns the end of the available events, if there are any, and whether there may be gaps before it.
    fn available(&mut self, most: usize) -> Result<Option<(Sequence, bool)>, Closed> {
        if let Some(closed) = &self.ended {
            return Err(closed.clone());
        }
        if most == 0 {
            return Ok(None);
        }
        let (memory, next) = (&*self.memory, self.place.next);
        // Read the state before the progress words. If the state shows a close, the poll then sees every
        // event that was published before that close.
        let state = memory.cold().control.state();
        let word = self.barrier.poll_slow(memory, next, most, state != State::Open);
        if word & HALT != 0 || state == State::Halted {
            return Err(self.end(HALT));
        }
        if progress::count(word) <= next {
            return if word & END != 0 { Err(self.end(0)) } else { Ok(None) };
        }
        let gaps = word & HOLES != 0;
        if gaps {
            self.place.note_gaps(memory, word, B::FIRST);
        }
        Ok(Some((progress::count(word).min(next.saturating_add(most as i64)), gaps)))
    }

    /// Marks the poller as ended in its progress word, together with these flags. Returns the reason why it
    /// ended.
    #[cold]
    fn end(&mut self, flags: i64) -> Closed {
        self.memory.end_stage(self.word, self.place.next | self.place.gap_flag_at_end() | flags);
        let closed = self.memory.cold().control.closed();
        let closed = self.ended.insert(closed).clone();
        self.memory.leave();
        closed
    }

    /// Handles the events up to `end`. `gaps` is true if there may be gaps among them.
    #[inline(always)]
    fn handle<R: Polled>(
        &mut self,
        end: Sequence,
        gaps: bool,
        mut handle: impl FnMut(&V::Part, Sequence, bool) -> R,
    ) -> Result<usize, PollError> {
        let begun = self.place.next;
        let is_event =
            |poller: &Self, sequence: Sequence| !gaps || !poller.place.is_gap(&*poller.memory, sequence);
        let Some(last) = (begun..end).rev().find(|&sequence| is_event(self, sequence)) else {
            drop(Commit::begin(self, end, gaps));
            return Ok(0);
        };
        let mut handled = 0;
        let mut commit = Commit::begin(self, begun, gaps);
        // Don't use `..=` here. An inclusive range needs an extra check per iteration, which costs more than
        // a trivial handler does.
        for sequence in begun..last + 1 {
            if is_event(commit.poller, sequence) {
                let slot = commit.poller.memory.slot(sequence as usize);
                // SAFETY: the barrier has let the event through, and the poller's own word still holds
                // `begun`. No thread therefore writes to the part that the poller is declared to read. If
                // other threads read that part at the same time, it is `Sync`. The closure can't keep the
                // reference.
                let flow = handle(unsafe { &*commit.poller.view.part(slot) }, sequence, sequence == last);
                match flow.into_flow() {
                    Err(error) => {
                        drop(commit);
                        let poller = self.name();
                        return Err(PollError::Failed { poller, sequence, error });
                    }
                    Ok(flow) => {
                        handled += 1;
                        commit.done = sequence + 1;
                        if flow.is_break() {
                            return Ok(handled);
                        }
                    }
                }
            }
        }
        commit.done = end;
        Ok(handled)
    }
}

impl<M: Memory, B: Barrier<M>, W, V> Poller<M, B, W, V> {
    /// Returns the sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.place.next
    }

    /// Returns the poller's name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.memory.cold().control.stage_list.name_of(self.word)
    }
}

/// A guard that advances the poller past the events that its closure has handled, even if the closure failed
/// or panicked. While the guard exists, this thread is marked as the stage's thread.
struct Commit<'a, M: Memory, B: Barrier<M>, W, V> {
    poller: &'a mut Poller<M, B, W, V>,
    done: Sequence,
    thread: usize,
    /// There may be gaps among the handled events.
    gaps: bool,
}

impl<'a, M: Memory, B: Barrier<M>, W, V> Commit<'a, M, B, W, V> {
    #[inline(always)]
    fn begin(poller: &'a mut Poller<M, B, W, V>, done: Sequence, gaps: bool) -> Self {
        let thread = thread_mark();
        mark_stage(poller.memory.stage(poller.word), thread);
        Self { poller, done, thread, gaps }
    }
}

impl<M: Memory, B: Barrier<M>, W, V> Drop for Commit<'_, M, B, W, V> {
    // Always inlined, so that `done` stays in a register while events are handled.
    #[inline(always)]
    fn drop(&mut self) {
        let Poller { memory, word, place, wake, .. } = &mut *self.poller;
        let words = memory.stage(*word);
        mark_driver(words, self.thread);
        if self.done > place.next {
            place.next = self.done;
            let gaps = place.gap_flag(self.gaps, B::FIRST && M::Head::MULTI_PRODUCER);
            // Release: pairs with the Acquire loads of downstream stages and of the producers. The poller no
            // longer uses the events.
            words.word.store(place.next | gaps, Ordering::Release);
            wake.call(&words.cold.advanced, || memory.wake_after(*word));
        }
    }
}

impl<M: Memory, B: Barrier<M>, W, V> Drop for Poller<M, B, W, V> {
    fn drop(&mut self) {
        if self.ended.is_some() {
            return;
        }
        if self.memory.segment().is_some() && !self.memory.cold().control.has_joined() {
            // This process never joined the pipeline, and another process may own the poller. Leave the
            // poller's progress word unchanged.
            return self.memory.leave();
        }
        let (memory, end) = (&*self.memory, self.place.next | self.place.gap_flag_at_end());
        match self.on_drop {
            OnDrop::End => {
                memory.cold().control.end_by(EndCause::Poller(self.name()));
                memory.close();
                memory.end_stage(self.word, end);
            }
            OnDrop::Release => memory.release(self.word, end),
        }
        memory.leave();
    }
}

impl<M: Memory, B: Barrier<M>, W, V> fmt::Debug for Poller<M, B, W, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Poller")
            .field("name", &self.name())
            .field("next", &self.place.next)
            .finish_non_exhaustive()
    }
}
