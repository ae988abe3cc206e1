//! Runs the agents of an in-memory engine. For speed, they have their own loop directly on the ring.

mod feed;
mod overtaking;
mod supervisor;

pub(super) use feed::{End, Setup, handle_messages};
pub(super) use overtaking::Overtaking;
pub(super) use supervisor::run;
