//! For how long each side of a connection waits for a sign of life from the other.
//!
//! A side's *silence* is the longest time for which it may send nothing. The *hello* is the client's first
//! frame.

use std::time::Duration;

use disruptor_api::wire::Extension;

/// However short the grace period is, a client with a session may be silent for this long.
const MIN_CLIENT_SILENCE: Duration = Duration::from_secs(1);

/// If a client asks for a shorter silence of the server, the server uses this one, which limits the rate of
/// heartbeats.
const MIN_SERVER_SILENCE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub(super) struct Silence {
    /// For how long the client may be silent, if it has a session.
    pub(super) of_client: Option<Duration>,
    /// For how long the server may be silent, if the hello says that.
    of_server: Option<Duration>,
}

impl Silence {
    /// Returns a new connection's limits on silence. Only the server has a limit at first, and the client
    /// asks for that limit in the `extension` of its hello. Version 1 of the protocol has no extension.
    pub(super) fn asked_by(extension: Option<Extension>) -> Self {
        let Some(extension) = extension else { return Self { of_client: None, of_server: None } };
        let asked = Duration::from_millis(extension.silence_millis.into());
        Self { of_client: None, of_server: Some(asked.max(MIN_SERVER_SILENCE)) }
    }

    /// Sets and returns for how long a client with a session may be silent: the session's grace period,
    /// raised to `MIN_CLIENT_SILENCE`, and then limited to `read_timeout`.
    pub(super) fn set_client_limit(&mut self, grace: Duration, read_timeout: Duration) -> Duration {
        let allowed = grace.max(MIN_CLIENT_SILENCE).min(read_timeout);
        self.of_client = Some(allowed);
        allowed
    }

    /// Returns the time within which the server must send several heartbeats, or `None` if none are needed.
    /// Heartbeats keep the server from being silent for longer than `of_server`. They also prompt the client
    /// to respond, which keeps the client from being silent for longer than `of_client`.
    pub(super) fn for_heartbeats(self) -> Option<Duration> {
        shorter(self.of_client, self.of_server)
    }

    /// Returns the `silence` for [`confirm`](super::leadership::confirm), which fails if it has waited for a
    /// quarter of that time for a majority to confirm this leader. Returns `None` if neither side's silence
    /// is limited, in which case the connection has no heartbeats.
    pub(super) fn for_leadership(self) -> Option<Duration> {
        // The client gives up on a server that is silent for `of_server`. A leader that is cut off should end
        // the connection about as soon. Doubling `of_server` makes `confirm` wait for at most half of it.
        let twice_of_server = self.of_server.map(|silence| 2 * silence);
        shorter(self.of_client, twice_of_server)
    }
}

/// Returns the shorter of two time limits. `None` means no limit.
fn shorter(one: Option<Duration>, other: Option<Duration>) -> Option<Duration> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (limit, None) | (None, limit) => limit,
    }
}
