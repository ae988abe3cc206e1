//! What a stage does while it has nothing to handle.
//!
//! The polling loop is inlined into the stage's loop, so that new events reach the handler without a function
//! return in between. Rare cases are in separate functions.

use std::time::{Duration, Instant};

use super::hooks;
use crate::Sequence;
use crate::barrier::{Barrier, has_progress};
use crate::control::State;
use crate::memory::{Memory, StageWords};
use crate::prefetch::prefetch_to_read;
use crate::progress::{self, FLAGS, HALT};
use crate::wait::{self, Idle, Wait, next_poll};

/// Every fourth poll of a waiting stage is a full poll, which also reads the pipeline's state to detect a
/// drain or a halt. The other polls read only the progress words, so that the stage sees new events as soon
/// as possible.
const FULL_POLL_INTERVAL: u32 = 4;

/// The number of short polls at the start of a wait. In a busy stream, most waits end during these polls.
/// Under loom the number is 0, so that the full poll comes before any yield. After a yield, loom stops
/// returning stale values, and the models must test that a full poll copes with them.
const FIRST_SHORT_POLLS: u32 = if cfg!(disruptor_loom) { 0 } else { FULL_POLL_INTERVAL - 1 };

/// Waits until the event at `next` is available, or until no more events will arrive. Returns the progress
/// word that ended the wait.
///
/// Calls `timeouts` with true if the strategy reports a timeout, and with false at the start and before each
/// park. The park ends no later than at the time that it returns. If a hook fails, the wait ends as in a
/// halt.
#[cfg_attr(not(debug_assertions), inline(always))]
pub(super) fn wait_for_more<M, B, W>(
    memory: &M,
    words: &StageWords,
    barrier: &mut B,
    wait: &mut W,
    next: Sequence,
    most: usize,
    mut timeouts: impl FnMut(bool) -> Option<Instant>,
) -> i64
where
    M: Memory,
    B: Barrier<M>,
    W: Wait,
{
    words.counters.wait();
    if W::TIMES_OUT {
        timeouts(false);
        if hooks::has_failed() {
            return HALT;
        }
    }
    let mut polls: u32 = 0;
    // The number of short polls before the next full one.
    let mut until_full_poll = FIRST_SHORT_POLLS;
    let word = loop {
        if until_full_poll == 0 {
            if let Some(word) = poll_slow(memory, barrier, next, most) {
                break word;
            }
            until_full_poll = FULL_POLL_INTERVAL;
        }
        until_full_poll -= 1;
        match wait.idle(polls) {
            Idle::Look => {}
            Idle::Park(mut limit) => {
                if W::TIMES_OUT
                    && let Some(due) = timeouts(false)
                {
                    limit = Some(shortened(limit, due));
                }
                if W::TIMES_OUT && hooks::has_failed() {
                    return HALT;
                }
                if park(memory, words, wait, barrier, next, limit) {
                    words.counters.waited(polls);
                    polls = 0;
                }
                until_full_poll = 0;
            }
            Idle::Timeout => {
                timeouts(true);
                if hooks::has_failed() {
                    return HALT;
                }
                until_full_poll = 0;
            }
        }
        polls = next_poll(polls);
        if B::FIRST {
            // Prefetch the next slot, so that its cache line and the cursor's are transferred in parallel,
            // not one after the other.
            prefetch_to_read(memory.slot(next as usize).cast());
        }
        let word = barrier.poll(memory, next, most);
        if progress::plainly_beyond(word, next) {
            // The event is still in the writer's cache. Start fetching it now, while the stage sets up the
            // batch.
            prefetch_to_read(memory.slot(next as usize).cast());
            // If the pipeline was halted during the wait, stop without handling the new events.
            break if memory.cold().control.state() == State::Halted { word | HALT } else { word };
        }
        if word >= FLAGS {
            until_full_poll = 0;
        }
    };
    if progress::count(word) > next {
        words.counters.waited(polls);
    }
    word
}

/// Does a full poll, which also detects that another thread has drained or halted the pipeline. Returns the
/// progress word if the stage must act on it.
#[cold]
#[inline(never)]
fn poll_slow<M: Memory, B: Barrier<M>>(
    memory: &M,
    barrier: &mut B,
    next: Sequence,
    most: usize,
) -> Option<i64> {
    // Read the state before the progress words. If the state shows a close, the poll then sees every event
    // that was published before that close.
    let state = memory.cold().control.state();
    let word = barrier.poll_slow(memory, next, most, state != State::Open);
    if state == State::Halted {
        return Some(word | HALT);
    }
    has_progress(word, next).then_some(word)
}

fn shortened(limit: Option<Duration>, due: Instant) -> Duration {
    due.saturating_duration_since(Instant::now()).min(limit.unwrap_or(Duration::MAX))
}

#[cold]
#[inline(never)]
fn park<M: Memory, B: Barrier<M>, W: Wait>(
    memory: &M,
    words: &StageWords,
    wait: &W,
    barrier: &B,
    next: Sequence,
    limit: Option<Duration>,
) -> bool {
    words.counters.park();
    wait::park(wait, memory, (barrier, next), limit, &|| false)
}
