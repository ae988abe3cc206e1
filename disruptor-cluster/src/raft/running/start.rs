//! Starts a node, and its groups.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::{Options, lock};
use openraft::{Config, SnapshotPolicy};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::group::Group;
use super::list;
use super::node::Node;
use super::respond::respond;
use crate::raft::formats::types::Key;
use crate::raft::settings::RaftSettings;
use crate::raft::storage::replica_directory::ReplicaDirectory;
use crate::raft::world::World;
use crate::replication::{Host, Replication};

/// Returns openraft's settings.
fn config() -> Config {
    const YEAR_MILLIS: u64 = 365 * 24 * 3_600_000;
    let config = Config {
        // With thousands of groups, openraft's timers would cost a core. The connections between the nodes
        // detect a failed leader instead.
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        enable_pre_vote: Some(true),
        // With the timers off, `heartbeat_interval` only limits how long a heartbeat may take, and
        // `election_timeout_min` how long a vote may take.
        heartbeat_interval: 1_000,
        election_timeout_min: 10_000,
        // This is the leader's lease, during which a follower grants no votes. It must never expire by
        // itself. The module `election` ends the lease when the leader fails.
        election_timeout_max: 50 * YEAR_MILLIS,
        // The stream has to be opened again after each leadership. So a restarted leader can't resume its old
        // term, and must win a new one.
        enable_leader_restore: Some(false),
        // openraft takes no snapshots and purges no log entries by itself. The module `upkeep` decides that.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // By default, each group reserves 144 KiB for statistics that nobody reads.
        log_stage_capacity: Some(1),
        ..Config::default()
    };
    config.validate().expect("the settings are constant")
}

impl Node {
    /// Starts a node on this runtime, which must have one thread. Also starts and returns the node's replica
    /// of the list of pipelines.
    pub(crate) fn start(
        settings: RaftSettings,
        world: Arc<dyn World>,
        runtime: Handle,
    ) -> io::Result<(Arc<Self>, Replication)> {
        let node = Arc::new(Self::open(settings, world, runtime, config())?);
        node.check_site()?;
        let responding = Arc::clone(&node);
        node.endpoint.start(move |incoming| respond(Arc::clone(&responding), incoming));
        let endpoint = Arc::clone(&node.endpoint);
        // A restored or cloned disk may have forgotten votes, so it must not vote under the original's id.
        // Keep writing a rising number to the disk. Peers recognise such a copy by its outdated number.
        node.endpoint.spawn(async move { endpoint.identity.keep_stamping(&endpoint.world).await });
        // If the data directory has turned out to be a copy, decide whether this node keeps its votes.
        node.endpoint.spawn(Arc::clone(&node).settle_doubt());
        // A node of a cluster with one site needs nobody's word.
        if !node.endpoint.settings.directory.join(super::sites::TWO_SITES).try_exists()? {
            node.allow_elections();
        }
        let directory = node.endpoint.settings.directory.join("list");
        let host = Box::new(Arc::clone(&node.list));
        let list = node.replicate(Key::LIST, &directory, list::options(), host);
        Ok((node, list))
    }

    /// Starts a task that runs this node's replica of the group `key`, and returns the handle that controls
    /// it. `host` is the application that uses the replicated stream.
    pub(crate) fn replicate(
        self: &Arc<Self>,
        key: Key,
        directory: &Path,
        options: Options,
        host: Box<dyn Host>,
    ) -> Replication {
        let runtime = &self.endpoint.runtime;
        let (replication, commands, status_publisher) = Replication::new(runtime.clone());
        // A recovery of the cluster finds the replicas through `replica_directories`, even those that aren't
        // open.
        let replica_directory = Arc::new(ReplicaDirectory::new(
            Arc::clone(&self.storage),
            key.clone(),
            directory.to_owned(),
            options,
        ));
        lock(&self.replica_directories).insert(key, Arc::downgrade(&replica_directory));
        runtime
            .spawn(Group::new(Arc::clone(self), replica_directory, host, commands, status_publisher).run());
        replication
    }

    /// Waits up to `limit` until all groups have stopped, and then ends the connections.
    pub(crate) async fn close(&self, limit: Duration) {
        let _ = timeout(limit, self.turns.running_groups.subscribe().wait_for(|count| *count == 0)).await;
        self.endpoint.close();
    }
}
