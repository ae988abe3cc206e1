//! What the groups of a node share.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};

use disruptor_engine::lock;
use openraft::Config;
use tokio::runtime::Handle;

use super::list::ListHost;
use super::replica::Replica;
use super::returns::ReturningLeaders;
use super::turns::Turns;
use crate::raft::formats::types::Key;
use crate::raft::settings::RaftSettings;
use crate::raft::storage::replica_directory::{ReplicaDirectory, Storage};
use crate::raft::storage::wal::OpenLogs;
use crate::raft::transport::endpoint::Endpoint;
use crate::raft::world::World;

pub(crate) type Responder = Arc<dyn Fn(&[u8]) -> Vec<u8> + Send + Sync>;

pub(crate) struct Node {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) turns: Arc<Turns>,
    pub(crate) config: Arc<Config>,
    pub(crate) returning_leaders: ReturningLeaders,
    /// The number of this node's attempts to leave the cluster that have begun, and weren't refused.
    pub(crate) leave_attempts: Mutex<usize>,
    pub(crate) replicas: Arc<Replicas>,
    /// Where each replica is stored, including the replicas that aren't open.
    pub(crate) replica_directories: Mutex<BTreeMap<Key, Weak<ReplicaDirectory>>>,
    pub(super) list: Arc<ListHost>,
    pub(crate) responder: Mutex<Option<Responder>>,
    /// Set once this node knows that the other site hasn't taken over.
    pub(super) may_elect: AtomicBool,
}

/// The replicas that are open.
#[derive(Default)]
pub(crate) struct Replicas(Mutex<BTreeMap<Key, Arc<Replica>>>);

impl Replicas {
    fn get(&self, key: &Key) -> Option<Arc<Replica>> {
        lock(&self.0).get(key).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Replica>> {
        lock(&self.0).values().cloned().collect()
    }

    pub(crate) fn insert(&self, replica: Arc<Replica>) {
        lock(&self.0).insert(replica.key.clone(), replica);
    }

    /// Removes a replica. If it was opened again meanwhile, the newer value under the same key stays.
    pub(crate) fn remove(&self, replica: &Arc<Replica>) {
        let mut all = lock(&self.0);
        if all.get(&replica.key).is_some_and(|it| Arc::ptr_eq(it, replica)) {
            all.remove(&replica.key);
        }
    }
}

impl Node {
    /// Opens the node's directory, and starts no task.
    pub(super) fn open(
        settings: RaftSettings,
        world: Arc<dyn World>,
        runtime: Handle,
        config: Config,
    ) -> io::Result<Self> {
        let replicas = Arc::<Replicas>::default();
        let open_replicas = Arc::clone(&replicas);
        // The endpoint holds the connections to other nodes. It asks `may_be_member` whether to keep a node's
        // address, and to keep dialling it.
        let may_be_member = Box::new(move |disk| {
            // The cluster's members are those of the Raft group that replicates the list of pipelines. They
            // are unknown while this node's replica of the list is closed, or has no members yet.
            let Some(list) = open_replicas.get(&Key::LIST) else { return true };
            let members = list.members().all;
            members.is_empty() || members.values().any(|member| member.disk == disk)
        });
        let endpoint = Endpoint::open(settings, Arc::clone(&world), runtime, may_be_member)?;
        let open_logs = Arc::new(OpenLogs::within_limits_of_os());
        let storage = Storage { world, identity: Arc::clone(&endpoint.identity), open_logs };
        Ok(Self {
            endpoint: Arc::new(endpoint),
            storage: Arc::new(storage),
            turns: Arc::new(Turns::new()),
            config: Arc::new(config),
            returning_leaders: ReturningLeaders::default(),
            leave_attempts: Mutex::default(),
            replicas,
            replica_directories: Mutex::default(),
            list: Arc::default(),
            responder: Mutex::default(),
            may_elect: AtomicBool::new(false),
        })
    }

    pub(crate) fn replica(&self, key: &Key) -> io::Result<Arc<Replica>> {
        self.replicas.get(key).ok_or_else(|| io::Error::other("the replica isn't open"))
    }

    /// Returns where this node stores its replica of a group, whether or not the replica is open.
    pub(crate) fn replica_directory(&self, key: &Key) -> io::Result<Arc<ReplicaDirectory>> {
        lock(&self.replica_directories)
            .get(key)
            .and_then(Weak::upgrade)
            .ok_or_else(|| io::Error::other("there is no replica"))
    }

    /// Returns the id of the cluster, once this node has joined one.
    pub(crate) fn cluster_id(&self) -> Option<u64> {
        Some(self.replica(&Key::LIST).ok()?.history()?.cluster)
    }
}
