//! What only the leader knows of the sessions: who is connected, and when each session must close.

use std::collections::BTreeSet;

use crate::base::session::{CloseReason, Session};

/// What the leader knows of a session's client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Presence {
    /// This replica doesn't lead, or the session is closed.
    #[default]
    Unknown,
    /// The number identifies the connection.
    Connected(u64),
    /// The client is disconnected. The session stays open for a grace period, and expires at this time.
    Absent(u64),
    /// No connection may attach, because the closing entry may be in the log already.
    Closing(CloseReason),
}

impl Presence {
    /// Whether this replica leads, and the session is neither closing nor closed.
    pub(super) fn is_active(self) -> bool {
        matches!(self, Self::Connected(_) | Self::Absent(_))
    }

    /// Returns the time at which the session must close, which is normally the end of its grace period. If
    /// the leader has already decided to close it, this returns 0, so that it is due at once. Returns `None`
    /// if the session has no deadline.
    pub(super) fn deadline(self) -> Option<u64> {
        match self {
            Self::Absent(deadline) => Some(deadline),
            Self::Closing(_) => Some(0),
            Self::Unknown | Self::Connected(_) => None,
        }
    }
}

/// What only the leader keeps.
#[derive(Clone, Debug, Default)]
pub(super) struct Leader {
    pub(super) grace_nanos: u64,
    pub(super) connections: u64,
    /// A session stays here until its closing entry is applied, so a lost entry is written again.
    pub(super) deadlines: BTreeSet<(u64, Session)>,
    /// The sessions with acknowledgements that the standbys don't know.
    pub(super) sessions_with_unlogged_acks: BTreeSet<Session>,
}
