//! Replication by Raft. openraft elects, commits and changes the voters. This module stores and transports.
//!
//! Each stream is a Raft group, and so is the list of pipelines. One thread runs all groups and connections
//! of a node, and never waits for a disk. `docs/internals/raft.md` explains the design.
//!
//! The folders are layers. Each uses only those above it in this table.
//!
//! | layer | purpose |
//! |---|---|
//! | `formats` | the data on the disk and on the wire |
//! | `decisions` | when to stand, found, change the voters or give up data; without I/O |
//! | `world` | the machine's sockets and threads, which the simulation replaces |
//! | `storage` | the files of a node and of its replicas, as openraft's log and state machine |
//! | `transport` | the connections between nodes, as openraft's network |
//! | `running` | the node, and the tasks of its replicas, which carry out the decisions |

mod decisions;
mod formats;
mod running;
mod settings;
mod storage;
#[cfg(test)]
mod tests;
mod transport;
mod world;

pub use decisions::resolution::Resolution;
pub use running::cluster::Cluster;
pub use running::reads::Turn;
pub use running::recovery::{Recovered, RecoveryPlan, Survivor};
pub use settings::RaftSettings;
