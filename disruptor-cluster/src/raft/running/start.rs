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
use super::node::Node;
use super::registry;
use super::respond::respond;
use crate::raft::formats::types::Key;
use crate::raft::settings::RaftSettings;
use crate::raft::storage::site::Site;
use crate::raft::world::World;
use crate::replication::{Host, Replication};

/// Returns openraft's settings, with its timers off, because with thousands of groups they would cost a core.
/// The connections detect a failed leader instead, and the module `election` then ends that leader's lease.
/// So a lease needn't expire, and lasts for 50 years.
fn config() -> Config {
    const YEAR_MILLIS: u64 = 365 * 24 * 3_600_000;
    let config = Config {
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        enable_pre_vote: Some(true),
        // These two only limit how long a heartbeat and a vote may take.
        heartbeat_interval: 1_000,
        election_timeout_min: 10_000,
        election_timeout_max: 50 * YEAR_MILLIS,
        // The stream has to be opened again after a leadership, so a restart is a new term.
        enable_leader_restore: Some(false),
        // `upkeep` decides what is purged.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // By default, each group reserves 144 KiB for statistics that nobody reads.
        log_stage_capacity: Some(1),
        ..Config::default()
    };
    config.validate().expect("the settings are constant")
}

impl Node {
    /// Starts a node on this runtime, which must have one thread. Returns its replica of the list, too.
    pub(crate) fn start(
        settings: RaftSettings,
        world: Arc<dyn World>,
        runtime: Handle,
    ) -> io::Result<(Arc<Self>, Replication)> {
        let node = Arc::new(Self::open(settings, world, runtime, config())?);
        let responding = Arc::clone(&node);
        node.endpoint.start(move |incoming| respond(Arc::clone(&responding), incoming));
        let endpoint = Arc::clone(&node.endpoint);
        node.endpoint.spawn(async move { endpoint.identity.keep_stamping(&endpoint.world).await });
        node.endpoint.spawn(Arc::clone(&node).settle_doubt());
        let directory = node.endpoint.settings.directory.join("list");
        let host = Box::new(Arc::clone(&node.registry));
        let list = node.replicate(Key::REGISTRY, &directory, registry::options(), host);
        Ok((node, list))
    }

    pub(crate) fn replicate(
        self: &Arc<Self>,
        key: Key,
        directory: &Path,
        options: Options,
        host: Box<dyn Host>,
    ) -> Replication {
        let runtime = &self.endpoint.runtime;
        let (replication, commands, status_publisher) = Replication::new(runtime.clone(), None);
        let site = Arc::new(Site::new(Arc::clone(&self.storage), key.clone(), directory.to_owned(), options));
        lock(&self.sites).insert(key, Arc::downgrade(&site));
        runtime.spawn(Group::new(Arc::clone(self), site, host, commands, status_publisher).run());
        replication
    }

    /// Waits until all groups have stopped, and then ends the connections.
    pub(crate) async fn close(&self, limit: Duration) {
        let _ = timeout(limit, self.turns.groups.subscribe().wait_for(|groups| *groups == 0)).await;
        self.endpoint.close();
    }
}
