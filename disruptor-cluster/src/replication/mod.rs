//! A stream on several machines: one node leads, and the others keep replicas and can take over.
//!
//! | module | purpose |
//! |---|---|
//! | `host`, `handle`, `status` | the application's side: its [`Host`], and its [`Replication`] |
//! | `stage` | a stream as a stage of a declared pipeline |
//! | `consumers` | what consumers have done and saved |
//! | `replica_file` | the file that names a replica's stream |
//! | `aside`, `repair` | keeps replicas that are in the way, and patches damaged ones |
//! | `task` | tasks that end with their owner |

mod aside;
pub(crate) mod consumers;
mod handle;
mod host;
pub(crate) mod repair;
pub(crate) mod replica_file;
mod stage;
mod status;
mod task;

use std::path::Path;
use std::time::Duration;

pub(crate) use aside::is_blank;
pub use aside::{move_aside, moved_aside, try_moved_aside};
pub(crate) use handle::Command;
pub use handle::Replication;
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
    /// The same as [`Quorum`](Self::Quorum).
    Async,
    /// An event is committed once it is on the disks of a majority of the
    /// [voters](Details::voters). A failover loses no committed events.
    #[default]
    Quorum,
}

/// Returns the `id` with which the replica in this directory was [started](Replication::start), or `None` if
/// there is no replica, or its file can't be read.
#[must_use]
pub fn copy_id(directory: &Path) -> Option<u64> {
    Some(replica_file::ReplicaFile::read(directory).ok()??.id)
}
