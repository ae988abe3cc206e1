//! The ways into a running service. All their calls pass the [gate](crate::calls::gate).
//!
//! | module | contents |
//! |---|---|
//! | `request` | single calls, batches and queries |
//! | `connection` | a client's numbered calls, and the messages of its session |
//! | `local_session` | a connection for a gateway in the service's own process |

pub(crate) mod connection;
pub(crate) mod local_session;
pub(crate) mod request;
