//! Whether a stream takes events.
//!
//! | state | next states, besides `Closed` |
//! |---|---|
//! | `Waking`, in which a stream begins | `Open`, `Unavailable`, or `Idle` if the stream starts idle |
//! | `Open` | `Suspending` after a time without events, `Unavailable` if the journal fails |
//! | `Suspending` | `Idle`, or `Unavailable` if the journal fails |
//! | `Idle` | `Waking`, for a publisher, a timer or retention |
//! | `Unavailable` | `Open`, once the journal is reopened |
//! | `Closed` | none |

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use disruptor_journal::Suspended;

use super::queue::Queue;
use crate::Alarm;

/// Whether the stream takes events.
pub(crate) enum State {
    Open(Arc<Queue>),
    /// The queue takes no more events, because the stream is going idle.
    Suspending(Arc<Queue>),
    Idle(Box<Idle>),
    /// The stream's threads are starting.
    Waking,
    /// The journal has failed, with this error.
    Unavailable(String),
    Closed,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open(queue) => f.debug_tuple("Open").field(&queue.base).finish(),
            Self::Suspending(_) => f.write_str("Suspending"),
            Self::Idle(_) => f.write_str("Idle"),
            Self::Waking => f.write_str("Waking"),
            Self::Unavailable(reason) => f.debug_tuple("Unavailable").field(reason).finish(),
            Self::Closed => f.write_str("Closed"),
        }
    }
}

/// The state of an idle stream.
pub(crate) struct Idle {
    pub(super) journal: Suspended,
    /// The epoch of the last queue. Going idle loses no event, so the next queue has the same epoch.
    pub(super) epoch: usize,
    pub(super) since: Instant,
    /// False if the stream has been idle since it was opened.
    pub(super) was_active: bool,
    /// Whether the stream must wake to try again to save the ids of removed events.
    pub(super) has_unsaved_ids: bool,
    pub(super) alarm: Option<Alarm>,
}
