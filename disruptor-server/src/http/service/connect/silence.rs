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
    /// Returns the limits that a client's hello asks for. `hello` has the fields that version 2 of the
    /// protocol adds, and is `None` for an older client. The client's own limit is set later, by
    /// `allow_client`.
    pub(super) fn asked_by(hello: Option<Extension>) -> Self {
        let asked = hello.map(|hello| Duration::from_millis(hello.silence_millis.into()));
        Self { of_client: None, of_server: asked.map(|asked| asked.max(MIN_SERVER_SILENCE)) }
    }

    /// Sets and returns for how long a client with a session may be silent: the session's grace period,
    /// raised to `MIN_CLIENT_SILENCE`, and then limited to `read_timeout`.
    pub(super) fn allow_client(&mut self, grace: Duration, read_timeout: Duration) -> Duration {
        *self.of_client.insert(grace.max(MIN_CLIENT_SILENCE).min(read_timeout))
    }

    /// Returns the shorter of the two silences, within which the server must send several heartbeats. The
    /// client's silence counts too, because the client responds to heartbeats. Returns `None` if the
    /// connection needs no heartbeats.
    pub(super) fn for_heartbeats(self) -> Option<Duration> {
        [self.of_client, self.of_server].into_iter().flatten().min()
    }

    /// Returns the `silence` to pass to [`confirm`](super::leadership::confirm), which checks that a majority
    /// still follows this leader. It is the client's silence or twice the server's, whichever is shorter.
    /// Returns `None` if the connection has no heartbeats.
    pub(super) fn for_leadership(self) -> Option<Duration> {
        // `confirm` fails once the majority hasn't responded for a quarter of the returned time. With the
        // doubling, that is at most half of the server's silence. A leader that is cut off from the majority
        // then ends the connection about as soon as the client would give up on a frozen server.
        let twice_of_server = self.of_server.map(|silence| 2 * silence);
        [self.of_client, twice_of_server].into_iter().flatten().min()
    }
}
