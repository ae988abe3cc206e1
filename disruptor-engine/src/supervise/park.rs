//! Lets a supervisor give up its thread while its stream is idle.
//!
//! To *park* is to return `Poll::Pending` from `run_until_idle`, after arranging for a waker to be woken when
//! there may be work. It doesn't block the thread, as `thread::park` does. Two things can be idle:
//! `Step::Idle` means that this supervisor has nothing to do, while an idle stream has been unused for so
//! long that it has dropped its queue and its threads.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;
use event_listener::EventListener;

use super::{Step, Supervisor, Task};
use crate::{Alarm, IdlePolicy};

/// After a supervisor is woken, it keeps its thread for at least this long. Otherwise, a new thread would be
/// spawned for every batch that another consumer handles.
const MIN_THREAD_TIME: Duration = Duration::from_millis(10);

/// How long a supervisor with a backlog keeps its thread while it waits for an upstream consumer or a retry.
const MAX_BACKLOG_WAIT: Duration = Duration::from_millis(500);

/// The state that a supervisor keeps between calls to [`run_until_idle`](Supervisor::run_until_idle).
#[derive(Debug, Default)]
pub struct Parking {
    /// The wait that the supervisor was in when it parked.
    step: Option<Step>,
    wake_ups: Option<(EventListener, Option<Alarm>)>,
    /// The last position that was seen while the stream was idle, and when it was first seen.
    stalled_at: Option<(Sequence, Instant)>,
}

/// The wait between two steps of a supervisor.
#[derive(Clone, Copy)]
struct Wait {
    /// What the last step has returned: `Step::Idle` or `Step::Backoff`.
    step: Step,
    deadline: Option<Instant>,
}

impl Wait {
    fn has_expired(self) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= Instant::now())
    }
}

/// Why a supervisor has stopped waiting for its stream to become idle.
#[derive(PartialEq, Eq)]
enum Ending {
    Interrupted,
    StreamIsIdle,
}

impl<T: Task> Supervisor<T> {
    /// Like [`run`](Self::run), but returns [`Poll::Pending`] instead of waiting while the stream is
    /// [idle](crate::Options::idle). Call it again, on any thread, after `waker` has been woken.
    ///
    /// The waker may be called by the thread that writes the journal, so the waker must not block or use the
    /// stream.
    pub fn run_until_idle(&mut self, parking: &mut Parking, waker: &Waker) -> Poll<()> {
        let Some(policy) = self.consumer.core.options.idle_policy().cloned() else {
            // The stream never becomes idle, so the supervisor keeps its thread to the end.
            self.run();
            return Poll::Ready(());
        };
        let mut keeps_thread_until = Instant::now();
        if parking.wake_ups.take().is_some() {
            // The supervisor has just been woken, so it keeps this thread for a moment before it parks again.
            keeps_thread_until += MIN_THREAD_TIME;
        }
        loop {
            // If `try_park` has saved an unfinished wait, go on with it. Otherwise take the next step.
            let step = parking.step.take().unwrap_or_else(|| self.step());
            let wait = match step {
                Step::Busy => continue,
                Step::Done => return Poll::Ready(()),
                Step::Idle(deadline) => {
                    // Ask the stream to keep new batches in memory, if the task can take events.
                    self.go_live();
                    Wait { step, deadline }
                }
                Step::Backoff(until) => Wait { step, deadline: Some(until) },
            };
            // Wait on this thread for as long as the stream is active. If the wait ends before the stream is
            // idle, take the next step.
            if self.wait_for_idle_stream(wait) != Some(Ending::StreamIsIdle) {
                continue;
            }
            // The stream is idle. Keep waiting on this thread until `parks_at`, and then park. If the wait
            // has ended by then, `try_park` returns false, and the loop takes the next step.
            let parks_at = self.parks_at(parking, &policy).max(keeps_thread_until);
            self.wait_on_thread(wait, parks_at);
            if self.try_park(wait, parking, &policy, waker) {
                return Poll::Pending;
            }
        }
    }

    /// Whether something other than its deadline has ended the wait. A backoff ends early only for a stop. An
    /// idle wait also ends when there is work.
    fn is_interrupted(&self, wait: Wait) -> bool {
        if matches!(wait.step, Step::Backoff(_)) { self.stopper.is_stopped() } else { self.has_work() }
    }

    /// Waits on this thread until the wait is interrupted, or the stream is idle. Returns which of them has
    /// happened, or `None` if the wait's deadline passes first.
    fn wait_for_idle_stream(&self, wait: Wait) -> Option<Ending> {
        let core = &self.consumer.core;
        core.signal.wait(wait.deadline, || {
            if self.is_interrupted(wait) {
                Some(Ending::Interrupted)
            } else if core.is_idle() {
                Some(Ending::StreamIsIdle)
            } else {
                None
            }
        })
    }

    /// Waits on this thread until the wait is over, but at most until `limit`.
    fn wait_on_thread(&self, wait: Wait, limit: Instant) {
        let ends_at = wait.deadline.map_or(limit, |deadline| deadline.min(limit));
        self.consumer.core.signal.wait_until(Some(ends_at), || self.is_interrupted(wait));
    }

    /// Arranges that `waker` is woken at the stream's next change, or at the wait's deadline. Returns false
    /// if the supervisor must keep its thread after all.
    fn try_park(&mut self, wait: Wait, parking: &mut Parking, policy: &IdlePolicy, waker: &Waker) -> bool {
        let mut listener = self.consumer.core.signal.listen();
        // Check after registering the listener, so that a change that happened just before isn't missed.
        if self.is_interrupted(wait) || wait.has_expired() {
            return false;
        }
        // Save the unfinished wait, so that `run_until_idle` goes on with it, whether or not parking succeeds
        // below. Otherwise it would take the next step at once, and cut a backoff short.
        parking.step = Some(wait.step);
        if !self.consumer.core.is_idle() {
            return false;
        }
        // Polling the listener registers `waker`.
        let has_stream_changed = Pin::new(&mut listener).poll(&mut Context::from_waker(waker)).is_ready();
        if has_stream_changed {
            return false;
        }
        let alarm = wait.deadline.map(|deadline| policy.wake_at(deadline, waker.clone()));
        // Keep both until the supervisor runs again, because dropping them cancels the wake-ups.
        parking.wake_ups = Some((listener, alarm));
        // Close the consumer's files, and free the events that it has finished reading.
        self.consumer.release();
        true
    }

    /// Returns the earliest time at which the supervisor parks. Without a backlog, that is now. With a
    /// backlog, it waits for an upstream consumer or a retry, and that wait may end soon. So it parks only
    /// after its position has stood still for a while.
    fn parks_at(&self, parking: &mut Parking, policy: &IdlePolicy) -> Instant {
        let now = Instant::now();
        let position = self.handled.position;
        if position >= self.consumer.core.signal.committed() {
            return now;
        }
        let stalled_since = match parking.stalled_at {
            Some((last_position, since)) if last_position == position => since,
            _ => now,
        };
        parking.stalled_at = Some((position, stalled_since));
        stalled_since + policy.timeout().min(MAX_BACKLOG_WAIT)
    }
}
