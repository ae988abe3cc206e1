//! Decides when streams go idle, and how many streams may be active at the same time.
//!
//! The numbers of active and of waking streams are limited separately.

mod alarms;

use std::io;
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::{Duration, Instant};

pub use alarms::Alarm;
use alarms::Alarms;

use crate::PublishError;
use crate::lock::lock;
use crate::memory::{Account, Use};

/// If more than this number of streams are active, a stream that rarely receives events goes idle after
/// [`CROWDED_TIMEOUT`]. Otherwise, sending one event to each of 10,000 streams would keep thousands of queues
/// in memory.
const CROWD: usize = 32;

pub(crate) const CROWDED_TIMEOUT: Duration = Duration::from_millis(25);

/// The maximum number of streams that may be waking at the same time. Further streams wait. This bounds the
/// number of threads and queues when a burst of events reaches thousands of idle streams.
const MAX_WAKING: usize = 128;

/// Used instead of [`MAX_WAKING`] while the queues use their whole share of the memory budget.
const MAX_WAKING_WITHOUT_MEMORY: usize = 4;

/// If the number of active streams stays at its maximum for this long, publishers to idle streams get an
/// error instead of waiting.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(2);

/// Lets a group of streams go idle: see [`Options::idle`](crate::Options::idle). A clone is another handle to
/// the same policy.
///
/// The policy has one thread, which wakes the idle streams when their timers or their retention are due.
#[derive(Clone, Debug)]
pub struct IdlePolicy(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    timeout: Duration,
    alarms: Alarms,
    admission: Mutex<Admission>,
}

#[derive(Debug)]
struct Admission {
    active: usize,
    /// The number of active streams that haven't [finished waking](Permit::finish_waking) yet.
    waking: usize,
    max_active: usize,
    /// The reason for `max_active`, for error messages.
    reason: String,
    /// The time at which streams started waiting for an active stream to go idle.
    full_since: Option<Instant>,
}

/// Counts a stream as active, which means not idle, until this value is dropped. For a short time at first,
/// the stream also counts as waking.
#[derive(Debug)]
pub(crate) struct Permit {
    policy: IdlePolicy,
    memory: Account,
    /// Assumed if the stream was woken less than the policy's timeout after it went idle.
    gets_events_regularly: bool,
    is_waking: bool,
}

impl IdlePolicy {
    /// Creates a policy under which a stream goes idle after `timeout` without an event. While many streams
    /// are active, the streams that rarely get events go idle sooner.
    ///
    /// # Errors
    /// Returns the OS error if the policy's thread can't be started.
    pub fn new(timeout: Duration) -> io::Result<Self> {
        let admission = Admission {
            active: 0,
            waking: 0,
            max_active: usize::MAX,
            reason: String::new(),
            full_since: None,
        };
        Ok(Self(Arc::new(Shared { timeout, alarms: Alarms::start()?, admission: Mutex::new(admission) })))
    }

    /// Limits the number of active streams. At the limit, a publisher to an idle stream waits until another
    /// stream goes idle. If no stream goes idle within two seconds, the publisher gets
    /// [`PublishError::Unavailable`] with this `reason`.
    pub fn limit_active(&self, streams: usize, reason: impl Into<String>) {
        let mut admission = lock(&self.0.admission);
        admission.max_active = streams;
        admission.reason = reason.into();
    }

    /// Returns the number of streams that aren't idle.
    #[must_use]
    pub fn active(&self) -> usize {
        lock(&self.0.admission).active
    }

    /// Wakes `waker` on the policy's thread at this time. The waker must not block.
    pub fn wake_at(&self, deadline: Instant, waker: Waker) -> Alarm {
        self.0.alarms.set(deadline, waker)
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.0.timeout
    }

    /// Allows a stream to become active, and counts it as active until the permit is dropped. `idle_since` is
    /// when the stream went idle, or `None` if the stream has never been active.
    ///
    /// Returns `Full` if too many streams are active or waking, so that the caller tries again. Returns
    /// `Unavailable` once `ADMISSION_TIMEOUT` has passed without any active stream making room.
    pub(crate) fn admit(
        &self,
        idle_since: Option<Instant>,
        memory: &Account,
    ) -> Result<Permit, PublishError> {
        let max_waking = if lacks_queue_memory(memory) { MAX_WAKING_WITHOUT_MEMORY } else { MAX_WAKING };
        let mut admission = lock(&self.0.admission);
        if admission.active >= admission.max_active {
            // All waiting streams share `full_since`. Dropping any `Permit` clears it.
            let full_since = *admission.full_since.get_or_insert_with(Instant::now);
            if full_since.elapsed() < ADMISSION_TIMEOUT {
                return Err(PublishError::Full);
            }
            return Err(PublishError::Unavailable { reason: admission.reason.clone() });
        }
        if admission.waking >= max_waking {
            return Err(PublishError::Full);
        }
        admission.active += 1;
        admission.waking += 1;
        let gets_events_regularly = idle_since.is_some_and(|since| since.elapsed() < self.0.timeout);
        Ok(Permit { policy: self.clone(), memory: memory.clone(), gets_events_regularly, is_waking: true })
    }
}

impl Permit {
    /// Records that the stream no longer counts as waking, so that another stream may wake.
    pub(crate) fn finish_waking(&mut self) {
        if std::mem::take(&mut self.is_waking) {
            lock(&self.policy.0.admission).waking -= 1;
        }
    }

    /// Returns how long the stream stays active without an event. The time is short while memory is scarce,
    /// or too many streams are active.
    pub(crate) fn timeout(&self) -> Duration {
        let timeout = self.policy.timeout();
        if lacks_queue_memory(&self.memory) || self.is_crowded() {
            timeout.min(CROWDED_TIMEOUT)
        } else {
            timeout
        }
    }

    /// Whether so many streams are active that this one should go idle early.
    fn is_crowded(&self) -> bool {
        let admission = lock(&self.policy.0.admission);
        // A stream that gets events regularly would soon wake again. So it goes idle early only when the
        // limit comes near.
        admission.active > admission.max_active / 2
            || (!self.gets_events_regularly && admission.active > CROWD)
    }
}

/// Whether the queues of active streams use their whole share of the memory budget.
fn lacks_queue_memory(memory: &Account) -> bool {
    memory.used(Use::Pipelines) >= memory.share(Use::Pipelines)
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.finish_waking();
        let mut admission = lock(&self.policy.0.admission);
        admission.active -= 1;
        // There is room for another stream, so the `ADMISSION_TIMEOUT` of the waiting streams starts over.
        admission.full_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_a_crowd_only_streams_with_regular_events_keep_the_full_timeout() {
        let timeout = Duration::from_secs(3600);
        let policy = IdlePolicy::new(timeout).expect("started");
        let admit = |idle_since| policy.admit(idle_since, &Account::default()).expect("there is no limit");
        let (rare, regular) = (admit(None), admit(Some(Instant::now())));
        assert_eq!((rare.timeout(), regular.timeout()), (timeout, timeout));
        let crowd: Vec<_> = (0..CROWD).map(|_| admit(None)).collect();
        assert_eq!((rare.timeout(), regular.timeout()), (CROWDED_TIMEOUT, timeout));
        policy.limit_active(CROWD + 2, "no more files");
        assert_eq!(regular.timeout(), CROWDED_TIMEOUT, "near the limit, every stream makes room");
        assert!(matches!(policy.admit(None, &Account::default()), Err(PublishError::Full)));
        drop(crowd);
        assert_eq!((policy.active(), rare.timeout()), (2, timeout));
    }

    #[test]
    fn only_so_many_streams_wake_at_once() {
        let policy = IdlePolicy::new(Duration::ZERO).expect("started");
        let mut waking: Vec<_> =
            std::iter::from_fn(|| policy.admit(None, &Account::default()).ok()).collect();
        assert_eq!(waking.len(), MAX_WAKING);
        waking[0].finish_waking();
        assert!(policy.admit(None, &Account::default()).is_ok());
    }
}
