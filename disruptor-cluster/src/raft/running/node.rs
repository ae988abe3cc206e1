//! What the groups of a node share.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use disruptor_engine::{Options, Sequence};
use futures_util::future::join_all;
use openraft::{Config, SnapshotPolicy};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use super::group::Group;
use super::lease::Returning;
use super::registry::{self, Registry};
use super::replica::Replica;
use crate::lock::lock;
use crate::raft::formats::message::{Call, Reply, Request, Standing};
use crate::raft::formats::types::{History, Key, Member};
use crate::raft::settings::RaftSettings;
use crate::raft::storage::identity::Identity;
use crate::raft::storage::store::Site;
use crate::raft::transport::addresses::Learned;
use crate::raft::transport::link::unexpected;
use crate::raft::transport::peers::Peers;
use crate::raft::world::World;
use crate::replication::{Host, Replication};

/// How long a request waits for a leader.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Idle groups look at their hosts this often in total, within the bounds for each group.
const IDLE_TURN_INTERVAL: Duration = Duration::from_millis(8);
const MIN_IDLE_INTERVAL: Duration = Duration::from_millis(100);
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(8);

pub(crate) type Relay = Arc<dyn Fn(&[u8]) -> Vec<u8> + Send + Sync>;

pub(crate) struct Node {
    pub(crate) settings: RaftSettings,
    /// Where the peers reach this node.
    pub(crate) address: String,
    pub(crate) world: Arc<dyn World>,
    /// See [`World::has_few_cores`], which reads files.
    pub(crate) has_few_cores: bool,
    pub(crate) config: Arc<Config>,
    pub(crate) identity: Identity,
    pub(crate) peers: Peers,
    pub(crate) learned: Mutex<Learned>,
    pub(crate) returning: Mutex<BTreeMap<Key, Returning>>,
    /// The number of leaves that have begun, and weren't refused.
    pub(crate) leaves: Mutex<usize>,
    pub(crate) replicas: Mutex<BTreeMap<Key, Arc<Replica>>>,
    /// Also those of replicas that aren't open.
    pub(crate) sites: Mutex<BTreeMap<Key, Weak<Site>>>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) relay: Mutex<Option<Relay>>,
    /// Each open log has a clone.
    pub(crate) open_logs: Arc<()>,
    /// The number of groups that haven't stopped.
    pub(crate) groups: watch::Sender<usize>,
    pub(crate) started: Instant,
    runtime: Handle,
    is_closed: watch::Sender<bool>,
}

/// openraft's timers stay off, because with thousands of groups they would cost a core. The connections
/// detect failures instead, and `election` then ends the lease, which therefore needs no end of its own.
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
        let address = settings.peers[&settings.node].clone();
        let learned = Learned::read(&settings.directory, &address);
        let node = Arc::new(Self {
            address,
            has_few_cores: world.has_few_cores(),
            identity: Identity::open(&settings.directory, &*world)?,
            settings,
            world,
            config: Arc::new(config()),
            peers: Peers::default(),
            learned: Mutex::new(learned.clone()),
            returning: Mutex::default(),
            leaves: Mutex::default(),
            replicas: Mutex::default(),
            sites: Mutex::default(),
            registry: Arc::default(),
            relay: Mutex::default(),
            open_logs: Arc::default(),
            groups: watch::Sender::default(),
            started: Instant::now(),
            runtime,
            is_closed: watch::Sender::default(),
        });
        node.spawn(Arc::clone(&node).keep_accepting());
        node.settings.peers.values().chain(learned.peers.values()).for_each(|it| node.add_address(it));
        node.spawn(Arc::clone(&node).keep_learning());
        let this = Arc::clone(&node);
        node.spawn(async move { this.identity.keep_stamping(&this.world).await });
        node.spawn(Arc::clone(&node).settle_doubt());
        let (directory, host) = (node.settings.directory.join("list"), Box::new(Arc::clone(&node.registry)));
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
        let (replication, commands, status_publisher) = Replication::new(self.runtime.clone(), None);
        let (node, directory, gives_up_until) = (Arc::clone(self), directory.to_owned(), Mutex::default());
        let site = Arc::new(Site { node, key: key.clone(), directory, options, gives_up_until });
        lock(&self.sites).insert(key, Arc::downgrade(&site));
        self.runtime.spawn(Group::new(site, host, commands, status_publisher).run());
        replication
    }

    /// Runs a task until the node is closed.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut is_closed = self.is_closed.subscribe();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = task => {}
                _ = is_closed.wait_for(|is_closed| *is_closed) => {}
            }
        });
    }

    /// Waits until all groups have stopped, and then ends the connections.
    pub(crate) async fn close(&self, limit: Duration) {
        let _ = tokio::time::timeout(limit, self.groups.subscribe().wait_for(|groups| *groups == 0)).await;
        self.is_closed.send_replace(true);
    }

    pub(crate) fn member(&self) -> Member {
        Member { disk: self.identity.id(), name: self.settings.node.clone() }
    }

    pub(crate) fn replica(&self, key: &Key) -> io::Result<Arc<Replica>> {
        lock(&self.replicas).get(key).cloned().ok_or_else(|| io::Error::other("the replica isn't open"))
    }

    pub(crate) fn site(&self, key: &Key) -> io::Result<Arc<Site>> {
        lock(&self.sites)
            .get(key)
            .and_then(Weak::upgrade)
            .ok_or_else(|| io::Error::other("there is no replica"))
    }

    /// Asks all connected nodes about their replicas of a group.
    pub(crate) async fn survey(&self, key: &Key, history: Option<History>, is_first: bool) -> Vec<Standing> {
        let (peers, request) =
            (self.peers.all(), Request::Group(key.clone(), history, Call::Survey { is_first }));
        let calls =
            peers.iter().map(|peer| tokio::time::timeout(self.settings.lease, peer.link.call(&request)));
        let standing = |reply| if let Ok(Ok(Reply::Standing(it))) = reply { Some(*it) } else { None };
        join_all(calls).await.into_iter().filter_map(standing).collect()
    }

    /// Returns how often an idle group looks at its host, which can't announce a change.
    pub(crate) fn idle_interval(&self) -> Duration {
        (IDLE_TURN_INTERVAL * *self.groups.borrow() as u32).clamp(MIN_IDLE_INTERVAL, MAX_IDLE_INTERVAL)
    }

    /// Repeats a call to a group's leader until one replies. The call must be harmless to repeat.
    pub(crate) async fn call_leader(&self, key: &Key, call: impl Fn() -> Call) -> io::Result<Sequence> {
        let mut last_error = io::Error::other("its leader doesn't reach a majority");
        let attempts = async {
            loop {
                match async { self.replica(key)?.call_leader(call()).await }.await {
                    Ok(Reply::Sequence(sequence)) => return sequence,
                    Ok(_) => last_error = unexpected(),
                    Err(error) => last_error = error,
                }
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(LEADER_TIMEOUT, attempts).await.or(Err(last_error))
    }
}
