//! A node's end of its connections. Its replicas reach the other nodes through it.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};

use disruptor_engine::lock;
use futures_util::future::join_all;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::addresses::Learned;
use super::peers::Peers;
use crate::raft::formats::message::{Reply, Request, Rpc, Standing};
use crate::raft::formats::types::{DiskId, HistoryId, Key, Member};
use crate::raft::settings::RaftSettings;
use crate::raft::storage::identity::DiskIdentity;
use crate::raft::world::World;

/// Returns whether the node with this disk is a member of the cluster. It also returns true while that is
/// unknown, because this node's replica of the list of pipelines is closed or has no members yet.
pub(crate) type MayBeMember = Box<dyn Fn(DiskId) -> bool + Send + Sync>;

pub(crate) struct Endpoint {
    pub(crate) settings: RaftSettings,
    /// Where the peers reach this node.
    pub(crate) address: String,
    pub(crate) world: Arc<dyn World>,
    /// See [`World::has_few_cores`], which reads files.
    pub(crate) has_few_cores: bool,
    pub(crate) identity: Arc<DiskIdentity>,
    pub(crate) peers: Peers,
    /// The addresses of peers that this node has been connected to, but that its settings don't name.
    pub(super) learned_addresses: Mutex<Learned>,
    /// The seeds of the settings, and those that an operator has added since the start.
    pub(super) seeds: Mutex<BTreeSet<String>>,
    may_be_member: MayBeMember,
    pub(crate) runtime: Handle,
    is_closed: watch::Sender<bool>,
}

impl Endpoint {
    /// Whether the node with this disk is connected, and at the same site as this one.
    pub(crate) fn is_at_own_site(&self, disk: DiskId) -> bool {
        self.peers.connected_by_disk(disk).is_ok_and(|peer| peer.is_second_site == self.settings.second_site)
    }

    /// Fails if the node with this name is this one, or is connected.
    pub(crate) fn check_is_gone(&self, name: &str) -> io::Result<()> {
        if name == self.settings.node || self.peers.connected_by_name(name).is_some() {
            return Err(io::Error::other("it is running, so run `disruptor cluster leave` against it"));
        }
        Ok(())
    }

    /// Opens and locks the node's directory.
    pub(crate) fn open(
        settings: RaftSettings,
        world: Arc<dyn World>,
        runtime: Handle,
        may_be_member: MayBeMember,
    ) -> io::Result<Self> {
        let address = settings.peers[&settings.node].clone();
        let learned = Learned::read(&settings.directory, &address);
        Ok(Self {
            address,
            has_few_cores: world.has_few_cores(),
            identity: Arc::new(DiskIdentity::open(&settings.directory, &*world)?),
            seeds: Mutex::new(settings.seeds.iter().flatten().cloned().collect()),
            settings,
            world,
            peers: Peers::default(),
            learned_addresses: Mutex::new(learned),
            may_be_member,
            runtime,
            is_closed: watch::Sender::default(),
        })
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

    /// Ends the connections, and all other tasks that were [spawned](Self::spawn) here.
    pub(crate) fn close(&self) {
        self.is_closed.send_replace(true);
    }

    pub(crate) fn member(&self) -> Member {
        Member { disk: self.identity.id(), name: self.settings.node.clone() }
    }

    /// Asks all connected nodes for the state (`Standing`) of their replicas of the Raft group `key`. Returns
    /// the replies that arrive within the time of a leader's lease.
    ///
    /// `history` names the Raft log of the asking replica, if it has one.
    pub(crate) async fn survey(&self, key: &Key, history: Option<HistoryId>) -> Vec<Standing> {
        self.survey_with(key, history, Rpc::Survey { is_first: false }).await
    }

    /// Like [`survey`](Self::survey). The first survey of a search for a leader prompts the other replicas to
    /// look for a leader, too.
    pub(crate) async fn survey_with(
        &self,
        key: &Key,
        history: Option<HistoryId>,
        survey: Rpc,
    ) -> Vec<Standing> {
        let peers = self.peers.all();
        let request = Request::Group(key.clone(), history, survey);
        let calls =
            peers.iter().map(|peer| tokio::time::timeout(self.settings.lease, peer.link.call(&request)));
        let mut standings = Vec::new();
        for outcome in join_all(calls).await {
            if let Ok(Ok(Reply::Standing(standing))) = outcome {
                standings.push(*standing);
            }
        }
        standings
    }

    /// Returns the problem's text, followed by any known reasons why this node lacks connections.
    pub(crate) fn with_causes(&self, problem: String) -> String {
        let mut causes = Vec::from_iter(self.world.obstacle());
        causes.extend(self.peers.failures(|_| true));
        if causes.is_empty() { problem } else { format!("{problem} ({})", causes.join("; ")) }
    }

    /// Whether this is the learned address of a node that may still belong to the cluster.
    pub(super) fn has_member_at(&self, address: &str) -> bool {
        let learned = lock(&self.learned_addresses).peers.clone();
        learned.into_iter().any(|(disk, known)| known == address && (self.may_be_member)(disk))
    }

    /// After a restart, this node needs the file to find the members that aren't in its settings.
    pub(super) async fn keep_saving_learned_addresses(self: Arc<Self>) {
        let mut connected = self.peers.connected.subscribe();
        let mut stored = lock(&self.learned_addresses).clone();
        loop {
            // Forget former members, and leave out the addresses that the settings have.
            let mut learned = lock(&self.learned_addresses).clone();
            learned.peers.retain(|disk, _| (self.may_be_member)(*disk));
            for peer in self.peers.all() {
                learned.peers.insert(peer.member.disk, peer.address.clone());
            }
            let is_in_settings =
                |address: &String| self.settings.peers.values().any(|known| known == address);
            learned.peers.retain(|_, address| !is_in_settings(address));
            lock(&self.learned_addresses).clone_from(&learned);
            if learned != stored {
                let directory = self.settings.directory.clone();
                let write = move || learned.write(&directory).map(|()| learned);
                // After a failure, the next change of a connection tries again.
                if let Ok(written) = self.world.unblock(write).await {
                    stored = written;
                }
            }
            connected.changed().await.expect("the node has the sender");
        }
    }
}
