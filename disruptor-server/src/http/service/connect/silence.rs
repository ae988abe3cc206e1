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
    /// Returns for how long each side of a new connection may be silent. The client has no limit yet.
    ///
    /// The client asks for the server's limit in `extension`, a part of its first frame. Version 1 of the
    /// protocol has no extension, and so no limit.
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
    pub(super) fn for_heartbeats(self) -> Option<Duration> {
        // Both limits count: a heartbeat ends the server's silence, and the client's response ends its own.
        shorter(self.of_client, self.of_server)
    }

    /// Returns the argument `silence` for [`confirm`](super::leadership::confirm), or `None` if neither side
    /// has a limit. `confirm` fails once it has waited `silence / 4` for a majority to confirm this leader.
    pub(super) fn for_leadership(self) -> Option<Duration> {
        // A client gives up on a silent server after `of_server`. It should get away from a leader without a
        // majority about as soon. With the doubled value, `confirm` fails after at most `of_server / 2`.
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
