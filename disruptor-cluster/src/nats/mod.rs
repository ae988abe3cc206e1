//! Replication through NATS.

pub(crate) mod connection;
mod copy;
mod election;
mod heal;
mod join;
mod leader;
mod log;
pub(crate) mod node;
mod recent;
pub(crate) mod record;
mod room;
pub(crate) mod rpc;
mod salvage;
pub(crate) mod snapshot;
pub(crate) mod stamp;
mod standby;
mod voters;
