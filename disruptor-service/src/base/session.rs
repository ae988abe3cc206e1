//! What stages know of a session.

use std::borrow::Cow;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};

/// Identifies a session. It is the sequence of the entry that has opened the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Session(pub(crate) u64);

impl From<u64> for Session {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

impl From<Session> for u64 {
    fn from(session: Session) -> Self {
        session.0
    }
}

impl fmt::Display for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl JsonSchema for Session {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Session".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        u64::json_schema(generator)
    }
}

/// What the handler of [`on_session`](crate::Builder::on_session) is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SessionEvent {
    /// The session begins. Its calls come after this.
    Opened(Session),
    /// The session is over. This happens once, and no call of the session follows.
    Closed(Session, CloseReason),
}

/// Why a session was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CloseReason {
    /// The client has said that it leaves.
    Left = 0,
    /// The client had no connection for the whole grace period.
    Expired = 1,
    /// The client didn't read its messages, and they have exceeded a limit.
    Overflow = 2,
    /// The log lacks messages that the client has received, as after a restore from a backup.
    Lost = 3,
}

impl CloseReason {
    /// Returns the reason with this discriminant, which is how the log stores it. The array must be in the
    /// order of the discriminants.
    pub(crate) fn from_code(code: u32) -> Option<Self> {
        [Self::Left, Self::Expired, Self::Overflow, Self::Lost].get(code as usize).copied()
    }

    /// Returns the reason as the protocol names it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Left => "left",
            Self::Expired => "expired",
            Self::Overflow => "overflow",
            Self::Lost => "lost",
        }
    }
}
