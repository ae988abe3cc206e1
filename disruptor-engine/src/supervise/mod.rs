//! What runs durable agents and the stages of a server.

mod retry;

pub use crate::backoff::Backoff;
pub use retry::Failure;
