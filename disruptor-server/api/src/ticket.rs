//! Credentials for browsers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A short-lived credential with which a browser reads the events of one pipeline, or uses one service.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Ticket {
    /// The value of the query parameter `ticket`. It needs no escaping in a URL.
    pub ticket: String,
    /// The time after which the ticket opens no more connections. Open connections continue.
    #[cfg_attr(feature = "describe", schema(example = "2026-12-20T21:39:00Z"))]
    pub expires: String,
}

/// Omits the ticket itself, so that it doesn't end up in a log.
impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket").field("expires", &self.expires).finish_non_exhaustive()
    }
}
