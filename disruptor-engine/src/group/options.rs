//! The settings of a consumer group, its status, and its errors.

use std::time::Duration;

use disruptor_runtime::Sequence;

use crate::{ConsumeError, Error};

/// The longest `ack_wait`, and the longest delay of a returned event.
const MAX_WAIT: Duration = Duration::from_secs(7 * 24 * 3600);

const MAX_ATTEMPTS: u32 = 1_000_000_000;
const MAX_PENDING_EVENTS: u32 = 100_000;

/// The settings of a [`Group`](crate::Group).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupOptions {
    /// How long a worker has to acknowledge an event. The default is 30 seconds.
    pub ack_wait: Duration,
    /// How often an event may fail before it becomes a dead letter. The default is 5.
    pub attempts: u32,
    /// The maximum number of events that are with workers, are waiting for a retry, or are queued behind an
    /// event with the same key. The default is 10,000.
    pub max_pending: u32,
    /// The named consumer that must have handled an event before the group receives the event.
    pub after: Option<String>,
}

impl Default for GroupOptions {
    fn default() -> Self {
        Self { ack_wait: Duration::from_secs(30), attempts: 5, max_pending: 10_000, after: None }
    }
}

impl GroupOptions {
    /// Sets [`ack_wait`](Self#structfield.ack_wait).
    #[must_use]
    pub fn ack_wait(self, ack_wait: Duration) -> Self {
        Self { ack_wait, ..self }
    }

    /// Sets [`attempts`](Self#structfield.attempts).
    #[must_use]
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts, ..self }
    }

    /// Sets [`max_pending`](Self#structfield.max_pending).
    #[must_use]
    pub fn max_pending(self, max_pending: u32) -> Self {
        Self { max_pending, ..self }
    }

    /// Sets [`after`](Self#structfield.after).
    #[must_use]
    pub fn after(self, consumer: impl Into<String>) -> Self {
        Self { after: Some(consumer.into()), ..self }
    }

    pub(super) fn check(&self) -> Result<(), GroupError> {
        check_ack_wait(self.ack_wait)?;
        if !(1..=MAX_ATTEMPTS).contains(&self.attempts) {
            return Err(GroupError::invalid("`attempts` is out of range: choose from 1 to 1000000000"));
        }
        if !(1..=MAX_PENDING_EVENTS).contains(&self.max_pending) {
            return Err(GroupError::invalid("`max_pending` is out of range: choose from 1 to 100000"));
        }
        Ok(())
    }
}

pub(super) fn check_ack_wait(ack_wait: Duration) -> Result<(), GroupError> {
    if !(Duration::from_millis(1)..=MAX_WAIT).contains(&ack_wait) {
        return Err(GroupError::invalid("`ack_wait` is out of range: choose from 1 ms to 7 days"));
    }
    Ok(())
}

pub(super) fn check_delay(delay: Duration) -> Result<(), GroupError> {
    if delay > MAX_WAIT {
        return Err(GroupError::invalid("`delay` is too long: choose at most 7 days"));
    }
    Ok(())
}

/// What has happened to a group's events since the group was created. After a rewind, events count again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupCounts {
    /// Events that workers acknowledged.
    pub acknowledged: u64,
    /// Deliveries of events that had been delivered before.
    pub redeliveries: u64,
    /// Events that became dead letters.
    pub dead: u64,
    /// Events that the group's upstream stages or filters withheld.
    pub filtered: u64,
    /// Events that a rewind jumped over.
    pub skipped: u64,
    /// Events that were no longer in the stream when the group needed them.
    pub expired: u64,
}

/// The state of a [`Group`](crate::Group).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupInfo {
    /// The group's name.
    pub name: String,
    /// The group's settings.
    pub options: GroupOptions,
    /// The group has finished every event below this sequence.
    pub position: Sequence,
    /// The number of committed events that the group hasn't finished.
    pub lag: u64,
    /// The number of events that are with workers.
    pub pending: u64,
    /// The part of the lag that is waiting for a worker or for room in the group, and not for the upstream
    /// consumer or for a delay.
    pub waiting: u64,
    /// Whether new events can't be delivered, because the group has [as many](GroupOptions::max_pending)
    /// unfinished events as it may have, and none of them is available.
    pub is_blocked: bool,
    /// The number of workers that are waiting for events.
    pub waiting_workers: u64,
    /// The outcomes so far.
    pub counts: GroupCounts,
    /// Why the group can't deliver events.
    pub problem: Option<String>,
}

/// Why an operation on a consumer group failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// The stream has no such group.
    #[error("there is no group `{}`: create it first", name.escape_debug())]
    Unknown {
        /// The name.
        name: String,
    },
    /// A name or a setting is invalid. Nothing was changed.
    #[error("{reason}")]
    Invalid {
        /// What is wrong, and what to change.
        reason: String,
    },
    /// The consumer that the group follows doesn't exist.
    #[error("the group follows the stage `{after}`, which doesn't exist: change the group's `after`")]
    NoUpstream {
        /// The name of that consumer.
        after: String,
    },
    /// The stream is a standby replica.
    #[error("this stream is a standby: use the group on the leader")]
    Standby,
    /// The stream was closed.
    #[error("the stream is closed: open it again to use its groups")]
    Closed,
    /// The change is stored here, but the replicas haven't confirmed it.
    #[error("the replicas haven't confirmed the change, so a failover may undo it: repeat the call")]
    Unconfirmed,
    /// An event or the group's state can't be read or written.
    #[error(transparent)]
    Stream(#[from] ConsumeError),
}

impl GroupError {
    pub(super) fn invalid(reason: impl Into<String>) -> Self {
        Self::Invalid { reason: reason.into() }
    }
}

impl From<Error> for GroupError {
    fn from(error: Error) -> Self {
        match error {
            // `Fenced` means that the stream was closed, and its directory may have another owner by now.
            Error::Fenced => Self::Closed,
            error => Self::Stream(error.into()),
        }
    }
}
