//! For how long each side of a connection waits for a sign of life from the other.

use std::time::Duration;

/// However short the grace period is, a client with a session may be silent for this long.
const MIN_CLIENT_SILENCE: Duration = Duration::from_secs(1);

/// If a client asks for a shorter silence of the server, the server uses this one, which limits the rate of
/// heartbeats.
const MIN_SERVER_SILENCE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub(super) struct Silence {
    /// For how long the client may be silent, if it has a session.
    pub(super) of_client: Option<Duration>,
    /// For how long the server may be silent.
    of_server: Duration,
}

impl Silence {
    /// Returns for how long each side of a new connection may be silent. The client has no limit yet.
    pub(super) fn asked_by(hello_millis: u32) -> Self {
        Self {
            of_client: None,
            of_server: Duration::from_millis(hello_millis.into()).max(MIN_SERVER_SILENCE),
        }
    }

    /// Sets and returns for how long a client with a session may be silent: the session's grace period,
    /// raised to `MIN_CLIENT_SILENCE`, and then limited to `read_timeout`.
    pub(super) fn set_client_limit(&mut self, grace: Duration, read_timeout: Duration) -> Duration {
        let allowed = grace.max(MIN_CLIENT_SILENCE).min(read_timeout);
        self.of_client = Some(allowed);
        allowed
    }

    /// Returns the time within which the server must send several heartbeats.
    pub(super) fn for_heartbeats(self) -> Duration {
        // Both limits count: a heartbeat ends the server's silence, and the client's response ends its own.
        self.of_server.min(self.of_client.unwrap_or(Duration::MAX))
    }

    /// Returns the argument `silence` for [`confirm`](super::leadership::confirm), which fails once it has
    /// waited `silence / 4` for a majority to confirm this leader.
    pub(super) fn for_leadership(self) -> Duration {
        // A client gives up on a silent server after `of_server`. It should get away from a leader without a
        // majority about as soon. With the doubled value, `confirm` fails after at most `of_server / 2`.
        (2 * self.of_server).min(self.of_client.unwrap_or(Duration::MAX))
    }
}
