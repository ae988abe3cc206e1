//! Starts the thread of a replicated stream.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::connection::Nats;
use super::node::{Node, ReplicaSettings};
use crate::Error;
use crate::replication::{Host, Replication, StatusLease};

/// A node's status expires after this time, or after three leases if that is longer. A working node renews
/// its status five times in each lease.
const MIN_STATUS_LIFETIME: Duration = Duration::from_secs(5);

/// Starts the thread that replicates a stream, and returns its handle. `owner` is the `Cluster` that owns the
/// connection. The thread keeps `owner` alive until the replica's files are closed.
pub(crate) fn replicate(
    nats: &Arc<Nats>,
    owner: Arc<dyn Debug + Send + Sync>,
    replica: ReplicaSettings,
    host: Box<dyn Host>,
) -> Result<Replication, Error> {
    let runtime = nats.runtime().clone();
    // The thread sets `renewed` whenever it updates the replica's status. If `renewed` gets older than
    // `lifetime`, the thread must be blocked, and the returned handle treats the status as stale.
    let renewed = Arc::new(Mutex::new(Instant::now()));
    let leader_lease = nats.settings().lease;
    let lifetime = MIN_STATUS_LIFETIME.max(leader_lease * 3);
    let status_lease = StatusLease { renewed: Arc::clone(&renewed), lifetime };
    let (replication, commands, status_publisher) = Replication::new(runtime.clone(), Some(status_lease));
    let thread = std::thread::Builder::new().name(format!("replicate-{}", replica.name));
    let node = Node::new(nats, replica, host, commands, status_publisher, renewed);
    let run = move || {
        runtime.block_on(node.run());
        drop(owner);
    };
    thread.spawn(run).map_err(Error::Thread)?;
    Ok(replication)
}
