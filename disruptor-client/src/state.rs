//! What a program can learn about its connection to a service.

use crate::error::Error;

/// The state of the connection to a service. [`Builder::on_state`](crate::Builder::on_state) gets each change.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ConnectionState {
    /// What the connection is doing.
    pub phase: ConnectionPhase,
    /// The URL of the server, while the client is connected.
    pub server: Option<String>,
    /// The id of the session, if there is one.
    pub session: Option<u64>,
    /// Why the last attempt, connection or session has ended.
    pub error: Option<Error>,
}

/// What a connection is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionPhase {
    /// It has no session, and connects with the next request.
    #[default]
    Idle,
    /// It is looking for a server.
    Connecting,
    /// A server has welcomed it.
    Connected,
    /// Its session is over.
    Closed,
}
