//! A stream on several machines: one node leads, and the others keep replicas and can take over.
//!
//! The modules here are what replication by Raft and replication through NATS share.
//!
//! | module | purpose |
//! |---|---|
//! | `host`, `handle`, `status` | the application's side: its [`Host`], and its [`Replication`] |
//! | `stage` | a stream as a stage of a declared pipeline |
//! | `consumers`, `backlog` | what consumers have done and saved, and its queue on the leader |
//! | `checkpoint` | the file that names a replica's stream, and ranks a replica on NATS |
//! | `aside`, `repair` | keeps replicas that are in the way, and patches damaged ones |
//! | `task` | tasks that end with their owner |

mod aside;
pub(crate) mod backlog;
pub(crate) mod checkpoint;
pub(crate) mod consumers;
mod handle;
mod host;
pub(crate) mod repair;
mod stage;
mod status;
mod task;

use std::path::Path;
use std::time::Duration;

pub(crate) use aside::is_blank;
pub use aside::{move_aside, moved_aside, try_moved_aside};
pub use handle::Replication;
pub(crate) use handle::{Command, StatusLease};
pub use host::{Host, Readiness};
pub use stage::Replicate;
pub(crate) use status::StatusPublisher;
pub use status::{Details, Role, Status};
pub(crate) use task::Task;

/// The name of the consumer that replicates a stream. `receipt.outcome("replicate", …)` waits for it.
pub const REPLICATE: &str = "replicate";

/// How long the other replicas leave the election to a leader that reopens its replica.
pub(crate) const RETURN_TIME: Duration = Duration::from_secs(5);

/// When an event of a replicated stream is committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// On NATS, an event is committed once it is on the leader's disk, so a failover can lose the latest
    /// events. On Raft, this is the same as [`Quorum`](Self::Quorum).
    Async,
    /// An event is committed once it is in the log and on the disks of a majority of the
    /// [voters](Details::voters). A failover loses no committed events.
    #[default]
    Quorum,
}

/// Returns the `id` with which the replica in this directory was [started](Replication::start), or `None` if
/// there is no replica.
#[must_use]
pub fn copy_id(directory: &Path) -> Option<u64> {
    // Despite its name, `NatsCheckpoint` is the file `replica.json`, which replicas on Raft have too. A file
    // that can't be read counts as no replica.
    let Ok(Some(checkpoint)) = checkpoint::NatsCheckpoint::read_if_exists(directory) else { return None };
    Some(checkpoint.id)
}

/// Returns the voters that a NATS replica has stored in this directory, or none if they can't be read. This
/// works without a connection, whereas [`Details::voters`] is empty until the replica has reached NATS.
#[doc(hidden)]
#[must_use]
pub fn stored_voters(directory: &Path) -> Vec<String> {
    let Ok(Some(checkpoint)) = checkpoint::NatsCheckpoint::read_if_exists(directory) else {
        return Vec::new();
    };
    let Some(term) = checkpoint.term else { return Vec::new() };
    term.voters.names
}
