//! The files of a node and of its replicas. Nothing here knows of connections or tasks.
//!
//! | module | purpose |
//! |---|---|
//! | `file` | small files with a checksum |
//! | `identity` | tells the node's disk from a copy of it |
//! | `wal`, `log` | a group's log: a journal, and the entries since the checkpoint in memory |
//! | `dropped` | keeps the events of entries that a leader replaces |
//! | `machine` | applies entries to the stream, and stores checkpoints |
//! | `history_mark` | keeps the history of a recovery, in case the checkpoint is damaged |
//! | `catch_up` | reads the stream for a replica that is behind, and writes what that one has fetched |
//! | `replica_directory` | where a replica's files are, whether or not they are open |
//! | `salvage`, `damage` | reads what is intact in those files, and gives up what isn't |
//! | `scrub` | checks them while they are open |
//! | `store` | opens and closes them |

pub(super) mod catch_up;
pub(super) mod damage;
pub(super) mod dropped;
pub(super) mod file;
mod history_mark;
pub(super) mod identity;
pub(super) mod log;
pub(super) mod machine;
pub(super) mod replica_directory;
pub(super) mod salvage;
mod scrub;
pub(super) mod store;
pub(super) mod wal;
