//! Lets a supervisor give up its thread while its stream is idle.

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
    moved: Option<(Sequence, Instant)>,
}

impl<T: Task> Supervisor<T> {
    /// Like [`run`](Self::run), but returns [`Poll::Pending`] instead of waiting while the stream is
    /// [idle](crate::Options::idle). Call it again, on any thread, after `waker` has been woken.
    ///
    /// The waker may be called by the thread that writes the journal, so the waker must not block or use the
    /// stream.
    pub fn run_until_idle(&mut self, parking: &mut Parking, waker: &Waker) -> Poll<()> {
        let Some(policy) = self.consumer.core.options.idle_policy().cloned() else {
            self.run();
            return Poll::Ready(());
        };
        let mut keeps_thread_until = Instant::now();
        if parking.wake_ups.take().is_some() {
            // The supervisor has just been woken, so it keeps this thread for a moment before it parks again.
            keeps_thread_until += MIN_THREAD_TIME;
        }
        loop {
            let step = parking.step.take().unwrap_or_else(|| self.step());
            let (deadline, is_backoff) = match step {
                Step::Busy => continue,
                Step::Done => return Poll::Ready(()),
                Step::Idle(deadline) => (deadline, false),
                Step::Backoff(until) => (Some(until), true),
            };
            if !is_backoff {
                self.go_live();
            }
            let must_step = || if is_backoff { self.stopper.is_stopped() } else { self.has_work() };
            let is_due = || deadline.is_some_and(|deadline| deadline <= Instant::now());
            let is_stream_idle = self.wait_for_idle_stream(deadline, must_step);
            if !is_stream_idle {
                continue;
            }
            // Keep waiting on this thread until the supervisor may park.
            let core = &self.consumer.core;
            let parks_at = self.parks_at(parking, &policy).max(keeps_thread_until);
            let wait_ends_at = deadline.map_or(parks_at, |it| it.min(parks_at));
            core.signal.wait_until(Some(wait_ends_at), must_step);
            let mut listener = core.signal.listen();
            // Check again after registering the listener, so that a change that happened just before isn't
            // missed.
            if must_step() || is_due() {
                continue;
            }
            // The step's wait isn't over, so it continues in the next iteration or after the wake-up.
            parking.step = Some(step);
            // Polling the listener registers `waker`, which the stream's next change then wakes.
            if core.is_idle() && Pin::new(&mut listener).poll(&mut Context::from_waker(waker)).is_pending() {
                let alarm = deadline.map(|it| policy.wake_at(it, waker.clone()));
                parking.wake_ups = Some((listener, alarm));
                self.consumer.release();
                return Poll::Pending;
            }
        }
    }

    /// Waits on this thread until the stream is idle. Returns false if `must_step` holds or the deadline
    /// passes first.
    fn wait_for_idle_stream(&self, deadline: Option<Instant>, must_step: impl Fn() -> bool) -> bool {
        let core = &self.consumer.core;
        // `Some` ends the wait with that result.
        let check = || {
            if must_step() {
                return Some(false);
            }
            if core.is_idle() { Some(true) } else { None }
        };
        core.signal.wait(deadline, check).unwrap_or(false)
    }

    /// Returns the time at which the supervisor may park. A supervisor with a backlog keeps its thread until
    /// it has made no progress for a while, because the next event or retry may be imminent.
    fn parks_at(&self, parking: &mut Parking, policy: &IdlePolicy) -> Instant {
        let now = Instant::now();
        let position = self.handled.position;
        if position >= self.consumer.core.signal.committed() {
            return now;
        }
        let stalled_since = match parking.moved {
            Some((last_position, since)) if last_position == position => since,
            _ => now,
        };
        parking.moved = Some((position, stalled_since));
        stalled_since + policy.timeout().min(MAX_BACKLOG_WAIT)
    }
}
