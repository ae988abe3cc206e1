//! Lets a supervisor give up its thread while its stream is idle.
//!
//! Parking doesn't block the thread: `run_until_idle` returns `Poll::Pending`, and a waker is woken when
//! there may be work. `Step::Idle` says only that this supervisor has nothing to do, and not that its stream
//! is idle.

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
    unfinished_wait: Option<Step>,
    wake_ups: Option<(EventListener, Option<Alarm>)>,
    /// The last position that was seen while the stream was idle, and when it was first seen.
    stall: Option<Stall>,
}

#[derive(Clone, Copy, Debug)]
struct Stall {
    position: Sequence,
    since: Instant,
}

/// The wait between two steps of a supervisor.
#[derive(Clone, Copy)]
struct Wait {
    /// What the last step has returned: `Step::Idle` or `Step::Backoff`.
    step: Step,
    deadline: Option<Instant>,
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
            keeps_thread_until += MIN_THREAD_TIME;
        }
        loop {
            // If `try_park` has saved a wait, resume that wait before taking another step.
            let step = parking.unfinished_wait.take().unwrap_or_else(|| self.step());
            let wait = match step {
                Step::Busy => continue,
                Step::Done => return Poll::Ready(()),
                Step::Idle(deadline) => {
                    self.go_live_if_taking_events();
                    Wait { step, deadline }
                }
                Step::Backoff(until) => Wait { step, deadline: Some(until) },
            };
            let core = &self.consumer.core;
            let has_gone_idle = core.signal.wait(wait.deadline, || {
                if self.is_interrupted(wait) { Some(false) } else { core.is_idle().then_some(true) }
            });
            if has_gone_idle != Some(true) {
                continue;
            }
            // The stream has become idle. Wait on this thread until parking is allowed, and then try to park.
            let parks_at = self.earliest_park_time(parking, &policy).max(keeps_thread_until);
            let ends_at = wait.deadline.map_or(parks_at, |deadline| deadline.min(parks_at));
            self.consumer.core.signal.wait_until(Some(ends_at), || self.is_interrupted(wait));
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

    /// Prepares the supervisor to give up its thread for the rest of `wait`. Returns true if `waker` will be
    /// woken at the stream's next change, or at `wait.deadline`. Returns false if the supervisor must keep
    /// its thread.
    fn try_park(&mut self, wait: Wait, parking: &mut Parking, policy: &IdlePolicy, waker: &Waker) -> bool {
        let mut listener = self.consumer.core.signal.listen();
        // Check after registering the listener, so that a change that happened just before isn't missed.
        if self.is_interrupted(wait) || wait.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return false;
        }
        // The wait isn't over. Save it, even if this returns false below, so that `run_until_idle` resumes
        // it. Otherwise the next step would run at once, and cut a backoff short.
        parking.unfinished_wait = Some(wait.step);
        if !self.consumer.core.is_idle() {
            return false;
        }
        // Polling the listener registers `waker`.
        if Pin::new(&mut listener).poll(&mut Context::from_waker(waker)).is_ready() {
            return false;
        }
        let alarm = wait.deadline.map(|deadline| policy.wake_at(deadline, waker.clone()));
        // Dropping `listener` or `alarm` cancels its wake-up, so keep both until the supervisor runs again.
        parking.wake_ups = Some((listener, alarm));
        self.consumer.release();
        true
    }

    /// Returns the earliest time at which the supervisor may park.
    ///
    /// If the supervisor has handled all committed events, it may park now. Otherwise it is waiting for an
    /// upstream consumer or a retry, and may soon have work again. So it parks only after its position has
    /// stood still for a while.
    fn earliest_park_time(&self, parking: &mut Parking, policy: &IdlePolicy) -> Instant {
        let now = Instant::now();
        let position = self.handled.position;
        if position >= self.consumer.core.signal.committed() {
            return now;
        }
        parking.stall.take_if(|stall| stall.position != position);
        let stall = parking.stall.get_or_insert(Stall { position, since: now });
        stall.since + policy.timeout().min(MAX_BACKLOG_WAIT)
    }
}
