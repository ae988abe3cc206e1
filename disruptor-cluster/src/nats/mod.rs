//! Replication through NATS JetStream. `docs/internals/nats.md` explains the design.
//!
//! | module | purpose |
//! |---|---|
//! | `connection` | a node's connection to the NATS servers, and the list of pipelines there |
//! | `log`, `record`, `stamp` | the replicated log in JetStream, its records, and their checksums |
//! | `checkpoint` | how records and terms change what a node still knows after a restart |
//! | `rpc` | what nodes tell each other beside the log |
//! | `election`, `voters` | the replicas' own disks as a check on JetStream |
//! | `copy`, `recent` | writes what a standby reads into its stream |
//! | `join`, `snapshot` | how a replica begins in the middle of the log |
//! | `damage`, `heal`, `salvage`, `room` | repairs damaged replicas, and makes room on a full disk |
//! | `node`, `directory` | the state of a replica's thread, and what it does to the closed stream |
//! | `standby`, `leader` | the two roles |
//! | `lease` | whether a leader's stages may act |
//! | `returns` | keeps the leader across a change of settings |
//! | `run`, `start` | opens the stream, follows, leads, and begins again when another node leads |

mod checkpoint;
mod connection;
mod copy;
mod damage;
mod directory;
mod election;
mod heal;
mod join;
mod leader;
mod lease;
mod log;
mod node;
mod recent;
mod record;
mod returns;
mod room;
mod rpc;
mod run;
mod salvage;
mod snapshot;
mod stamp;
mod standby;
mod start;
mod voters;

pub(crate) use connection::Nats;
pub(crate) use log::Log;
pub(crate) use node::ReplicaSettings;
#[cfg(feature = "_fuzzing")]
pub use record::check::check_record;
pub(crate) use start::replicate;
