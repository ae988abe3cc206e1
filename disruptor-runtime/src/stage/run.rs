//! The loop of a stage's thread.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use super::adaptive_pause::{AdaptivePause, Source};
use super::batch::{Extent, Place, batch, batch_with_gaps};
use super::hooks;
use super::silence::Silence;
use super::stopped::Stopped;
use super::waiting::wait_for_more;
use super::{Apply, At, Failed, HandlerSlot, OnError, Stage, Tail};
use crate::Sequence;
use crate::barrier::Barrier;
use crate::control::State;
use crate::failure::{Cause, Failure};
use crate::memory::{AnyMemory, Memory, StageWords, fail};
use crate::progress::{self, HALT, HOLES};
use crate::publication::Publication;
use crate::sync::Ordering;
use crate::wait;
use crate::wait::{Wait, Waiters};

/// Runs a stage, and the stages fused to it, until its stream ends, it fails, or the pipeline is halted. When
/// this function returns, their progress words have the end flag.
///
/// The stage waits for `barrier`. `F` lists the wait strategies of its waiters.
///
/// # Safety
/// Only this stage may use the word of `at`. The stage must have stayed on this thread since its handler was
/// created. Every event that `barrier` lets through must be safe for the stage's `apply` to access, until the
/// stage's progress word has advanced past that event.
pub(crate) unsafe fn run<M, B, F, A, W, X, T>(
    memory: &M,
    at: At,
    stage: &mut Stage<A, W, X>,
    tail: &mut T,
    barrier: B,
) where
    M: Memory,
    B: Barrier<M>,
    F: Waiters,
    A: Apply<M::Event>,
    W: Wait,
    X: OnError,
    T: Tail<M>,
{
    let next = progress::count(memory.stage(at.word).word.load(Ordering::Relaxed));
    let mut place = Place::begin(memory, at.word, next, std::mem::take(&mut stage.options.before));
    // SAFETY: the fused stages stay on this thread, too.
    unsafe { tail.start(memory) };
    if memory.cold().segment.is_some() {
        // Let the fused stages catch up with this stage first. If they previously ran in another process, it
        // may have died after this stage handled a batch but before they did.
        tail.follow(memory, next, true);
    }
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        // SAFETY: the stage stays on this thread from now on.
        unsafe { stage.apply.handler_slot().make() };
        stage.apply.start();
        if hooks::has_failed() {
            return Stopped::Halted;
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { events::<M, B, F, A, W, X, T>(memory, at, stage, tail, barrier, &mut place) }
    }));
    let halted = end(memory, &mut place, A::ATOMIC_BATCHES, outcome, at);
    if !halted {
        tail.follow(memory, place.next, true);
    }
    // Report that the stage has ended before calling `stop`, which runs user code and may take a long time.
    memory.left(at.word);
    stop(memory, &mut stage.apply, &place, at);
    tail.end(memory, halted);
}

// The functions from here to `stop` aren't generic over a stage's types, so they are compiled only once.

/// Calls the user's code and catches its panics.
pub(super) fn caught<T>(call: &mut dyn FnMut() -> T) -> Result<T, Box<dyn Any + Send>> {
    catch_unwind(AssertUnwindSafe(call))
}

/// Ends a stage: records its failure, if there is one, and then stores in its progress word that it has
/// ended. Returns true if it was halted.
///
/// If `atomic_batches` is true, no event of an unfinished batch counts as handled.
pub(super) fn end(
    memory: &dyn AnyMemory,
    place: &mut Place,
    atomic_batches: bool,
    outcome: Result<Stopped, Box<dyn Any + Send>>,
    at: At,
) -> bool {
    let name = at.name;
    // A stage whose hook has failed leaves its loop as if it were halted.
    let failed = |error| Ok(Stopped::Failed(Failed { sequence: place.next, count: 0, error }));
    let (halted, failure) = match hooks::take_error().map_or(outcome, failed) {
        Ok(Stopped::Drained) => (0, None),
        Ok(Stopped::Halted) => (HALT, None),
        Ok(Stopped::Failed(failed)) => {
            (0, Some(Failure::new(name, failed.sequence, Cause::Error(failed.error))))
        }
        Err(payload) => (0, Some(Failure::new(name, place.at.max(place.next), Cause::panic(payload)))),
    };
    let words = memory.words(at.word);
    if !atomic_batches {
        // Advance the stage to the event on which it stopped. `max` is needed because `at` is out of date if
        // the stage stopped between two batches.
        place.next = place.next.max(place.at);
        place.count_withheld(words);
    }
    // The failure is recorded before the end flag is stored, so that any thread that sees the flag also finds
    // the reason.
    if let Some(failure) = failure {
        fail(memory, failure);
    }
    memory.end_stage(at.word, place.next | place.gap_flag_at_end() | halted);
    halted != 0
}

/// Notifies the handler that no more events will arrive.
pub(super) fn stop<E, A: Apply<E>>(memory: &dyn AnyMemory, apply: &mut A, place: &Place, at: At) {
    if apply.handler_slot().is_there() {
        call_stop(memory, &mut || apply.stop(), place, at);
    }
}

fn call_stop(memory: &dyn AnyMemory, stop: &mut dyn FnMut(), place: &Place, at: At) {
    let panic = caught(stop).err().map(Cause::panic);
    for cause in hooks::take_error().map(Cause::Error).into_iter().chain(panic) {
        fail(memory, Failure::new(at.name, place.next, cause));
    }
}

/// Handles batches until there are no more.
///
/// # Safety
/// The same as for [`run`].
#[cfg_attr(not(debug_assertions), inline(always))]
unsafe fn events<M, B, F, A, W, X, T>(
    memory: &M,
    at: At,
    stage: &mut Stage<A, W, X>,
    tail: &mut T,
    mut barrier: B,
    place: &mut Place,
) -> Stopped
where
    M: Memory,
    B: Barrier<M>,
    F: Waiters,
    A: Apply<M::Event>,
    W: Wait,
    X: OnError,
    T: Tail<M>,
{
    let atomic_batches = A::ATOMIC_BATCHES || T::ATOMIC_BATCHES;
    let most =
        stage.options.batch.unwrap_or(if atomic_batches { memory.ring() } else { default_batch(memory) });
    let words = memory.stage(at.word);
    let source = Source::of::<M::Event>(B::FIRST && M::Head::MULTI_PRODUCER);
    let mut pause = AdaptivePause::new(&stage.wait, source);
    let may_withhold = stage.may_withhold(memory, at.word);
    // Whether gaps can originate at this stage: it either sees the producers' aborted claims first, or may
    // withhold events.
    let may_report_gaps = B::FIRST && M::Head::MULTI_PRODUCER || may_withhold;
    let (limit, mut silence) =
        (if W::TIMES_OUT { stage.wait.timeout_limit() } else { None }, Silence::default());
    // The word at which the inner loop has stopped.
    let mut polled = None;
    loop {
        let mut next = place.next;
        if W::TIMES_OUT && limit.is_some() {
            timeouts(memory, (words, next), &mut stage.apply, tail, (&mut silence, limit));
            if hooks::has_failed() {
                return Stopped::Halted;
            }
        }
        let mut word = match polled.take() {
            Some(word) => word,
            None => barrier.poll(memory, next, most),
        };
        let mut at_once = progress::plainly_beyond(word & !HOLES, next);
        if !at_once {
            let Stage { apply, wait, .. } = &mut *stage;
            word = wait_for_more(memory, words, &mut barrier, wait, next, most, |timed_out| {
                if W::TIMES_OUT && limit.is_some() {
                    return timeouts(memory, (words, next), apply, tail, (&mut silence, limit));
                }
                if timed_out {
                    apply.timeout(next);
                    if !hooks::has_failed() {
                        tail.timeouts(memory, None);
                    }
                }
                None
            });
            if word & HALT != 0 {
                return Stopped::Halted;
            }
            if progress::count(word) <= next {
                return Stopped::Drained;
            }
        }
        let gaps = word & HOLES != 0;
        if gaps || place.sampler.is_some() {
            if gaps {
                place.note_gaps(memory, word, B::FIRST);
            }
            let extent = Extent::of(progress::count(word), next, most);
            place.has_sample(memory, extent.end);
            place.unmark(memory, at.word, extent.end);
            let mut advance = advancing::<M, F, T>(memory, (words, at.word), tail, may_report_gaps);
            // SAFETY: the same as for `batch` below.
            let handled = unsafe { batch_with_gaps(memory, stage, place, extent, at, None, &mut advance) };
            if let Err(stopped) = handled {
                return stopped;
            }
            place.next = extent.end;
            advance(place, gaps);
            if extent.backlog == 0 {
                let more = extent.end - next < most as i64;
                pause.after_batch(source, (next, extent.end), at_once && more, &words.counters);
            } else if memory.cold().control.state() == State::Halted {
                return Stopped::Halted;
            }
            continue;
        }
        word = progress::count(word);
        // Batches without gaps or samples have a loop of their own, which tests for neither.
        loop {
            let extent = Extent::of(word, next, most);
            if may_withhold {
                place.unmark(memory, at.word, extent.end);
            }
            // SAFETY: the barrier has let everything below the extent's end through, and the stage's own word
            // still holds `next`.
            let handled = unsafe {
                let advance = advancing::<M, F, T>(memory, (words, at.word), tail, may_report_gaps);
                batch(memory, stage, place, extent, at, advance)
            };
            if let Err(stopped) = handled {
                return stopped;
            }
            place.next = extent.end;
            advancing::<M, F, T>(memory, (words, at.word), tail, may_report_gaps)(place, false);
            if extent.backlog == 0 {
                // Don't pause after a batch of the maximum size. With several producers, the barrier stops
                // scanning at that size, so more events may be waiting even though `backlog` is 0.
                let more = extent.end - next < most as i64;
                pause.after_batch(source, (next, extent.end), at_once && more, &words.counters);
            } else if memory.cold().control.state() == State::Halted {
                // Check for a halt before handling the backlog. The barrier returns its cached word until the
                // backlog is done, so the stage could otherwise handle a whole ring of events after the halt.
                return Stopped::Halted;
            }
            if W::TIMES_OUT && limit.is_some() {
                break;
            }
            (next, at_once) = (extent.end, true);
            word = barrier.poll(memory, next, most);
            if !progress::plainly_beyond(word, next) {
                polled = Some(word);
                break;
            }
        }
    }
}

/// Calls the handlers of this thread whose timeouts are due. Returns when the next one is.
fn timeouts<M: Memory, A: Apply<M::Event>, T: Tail<M>>(
    memory: &M,
    (words, next): (&StageWords, Sequence),
    apply: &mut A,
    tail: &mut T,
    (silence, limit): (&mut Silence, Option<Duration>),
) -> Option<Instant> {
    if silence.is_due(words, limit) {
        apply.timeout(next);
        if hooks::has_failed() {
            return None;
        }
    }
    silence.earliest(tail.timeouts(memory, limit))
}

/// Returns the default batch limit for threads on which no handler receives `end_of_batch`. Limiting the
/// batch keeps downstream stages from waiting long, and lets them read the events while these are still in
/// cache. With several producers, it also keeps the scan of the stamps close in time to the reads of the
/// slots.
fn default_batch<M: Memory>(memory: &M) -> usize {
    // Batch sizes from 256 to a whole ring were measured. This size was the fastest for rings of 8,192 and
    // 65,536 slots, with events of 8 to 32 bytes (docs/internals/hot-path.md).
    const MAX_EVENTS: usize = 2048;
    const MAX_BYTES: usize = 64 << 10;
    const MIN_EVENTS: usize = 64;
    (MAX_BYTES / size_of::<M::Event>().max(1)).clamp(MIN_EVENTS, MAX_EVENTS).min(memory.ring())
}

/// Returns a closure that advances a stage: it stores the stage's progress in its word, wakes its waiters,
/// and runs the stages fused to it. Its second argument is true if there may be gaps in the events that the
/// stage has just handled.
///
/// All callers get the closure from this function so that it has a single type. The functions that take the
/// closure are then compiled only once per stage.
#[cfg_attr(not(debug_assertions), inline(always))]
pub(super) fn advancing<'a, M: Memory, F: Waiters, T: Tail<M>>(
    memory: &'a M,
    (words, word): (&'a StageWords, usize),
    tail: &'a mut T,
    may_report_gaps: bool,
) -> impl FnMut(&mut Place, bool) + use<'a, M, F, T> {
    #[cfg_attr(not(debug_assertions), inline(always))]
    move |place, gaps| {
        let gaps = place.gap_flag(gaps, may_report_gaps);
        if may_report_gaps {
            place.count_withheld(words);
        }
        // Release: pairs with the Acquire loads of downstream stages and of the producers. They see what the
        // stage did to the events, and which it has withheld.
        words.word.store(place.next | gaps, Ordering::Release);
        wait::wake::<F>(&words.cold.advanced, memory.wakes(), || memory.wake_after(word));
        tail.follow(memory, place.next, gaps != 0);
    }
}
