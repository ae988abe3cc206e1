//! Replication by Raft. openraft elects, commits and changes the voters. This module stores and transports.
//!
//! Each stream is a Raft group, and so is the list of pipelines. One thread runs all groups and connections of
//! a node, and never waits for a disk. `docs/internals/raft.md` explains the design.
//!
//! | module | purpose |
//! |---|---|
//! | `types`, `message` | the formats on the disk and on the wire |
//! | `wal`, `log` | a group's log: a journal, and the entries since the checkpoint in memory |
//! | `machine`, `catch_up` | applies entries to the stream, and fetches what the log no longer has |
//! | `checkpoint`, `store` | what a replica knows after a restart, and how its files are opened |
//! | `heal`, `salvage` | repairs damaged files, and reads what is intact for another replica |
//! | `world`, `tls`, `link`, `peers`, `addresses` | sockets, and the connections between nodes |
//! | `identity` | tells a disk from a copy of it |
//! | `network`, `respond` | the calls between replicas |
//! | `group`, `replica`, `follower`, `leader`, `proposals`, `upkeep` | a replica's life |
//! | `election`, `founding`, `voters`, `recovery` | when to ask openraft for an election or for other voters |
//! | `lease` | whether a leader's stages may act, and its return after a change of settings |
//! | `rivals` | notices a second history with a leader |
//! | `registry` | the list of pipelines |
//! | `node`, `embedded`, `settings` | what the groups share, and its blocking interface |

mod formats;
mod running;
mod settings;
mod storage;
#[cfg(test)]
mod tests;
mod transport;
mod world;

pub(crate) use formats::types::Key;
pub(crate) use running::embedded::Embedded;
pub use running::recovery::{Recovered, RecoveryPlan, Survivor};
pub use settings::RaftSettings;
