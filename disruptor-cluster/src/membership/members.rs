//! What the cluster knows about its nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// A node's liveness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// It responds to probes.
    Alive,
    /// It missed a probe, and still has time to refute the suspicion.
    Suspected,
    /// It didn't refute the suspicion in time.
    Down,
    /// It left gracefully.
    Left,
}

/// A node's role in a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// It accepts events.
    Leader,
    /// It follows the leader, and can take over.
    Standby,
}

/// A pipeline that runs on a node.
// Gossip carries these fields and the variants of `Role` in order: a change needs a new wire version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pipeline {
    /// Its name: 1 to 200 bytes.
    pub name: String,
    /// The node's role in it.
    pub role: Role,
    /// The latest leader epoch that the node knows of.
    pub epoch: u64,
    /// How many events the node is behind the leader.
    pub lag: u64,
}

impl Pipeline {
    /// Returns a pipeline with epoch 0 and a lag of 0.
    pub fn new(name: impl Into<String>, role: Role) -> Self {
        Self { name: name.into(), role, epoch: 0, lag: 0 }
    }

    /// Sets the leader's epoch.
    #[must_use]
    pub fn epoch(self, epoch: u64) -> Self {
        Self { epoch, ..self }
    }

    /// Sets how many events the node is behind the leader.
    #[must_use]
    pub fn lag(self, events: u64) -> Self {
        Self { lag: events, ..self }
    }
}

/// A node of the cluster, as another one sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// Its name, which is unique among live nodes.
    pub name: String,
    /// Its gossip address.
    pub address: SocketAddr,
    /// Its liveness.
    pub state: State,
    /// When this node first saw it in that state.
    pub since: SystemTime,
    /// The HTTP address that it advertises.
    pub http: Option<String>,
    /// The software version that it advertises. Empty until the node's details have arrived.
    pub version: String,
    pub(super) pipelines: Arc<BTreeMap<String, Pipeline>>,
}

impl Member {
    /// Returns its pipelines, sorted by name. A node that is down keeps its last known pipelines.
    pub fn pipelines(&self) -> impl ExactSizeIterator<Item = &Pipeline> {
        self.pipelines.values()
    }

    /// Returns the pipeline with this name.
    pub fn pipeline(&self, name: &str) -> Option<&Pipeline> {
        self.pipelines.get(name)
    }

    /// Returns whether it is alive or only suspected.
    pub fn is_active(&self) -> bool {
        matches!(self.state, State::Alive | State::Suspected)
    }
}

/// A snapshot of all known nodes, including this one, sorted by name.
#[derive(Clone, Debug)]
pub struct Members {
    pub(super) revision: u64,
    pub(super) list: Vec<Member>,
}

impl Members {
    /// Returns the active node that leads this pipeline. If several nodes claim leadership, the node with the
    /// latest epoch wins.
    pub fn leader(&self, pipeline: &str) -> Option<&Member> {
        let active = self.list.iter().filter(|member| member.is_active());
        let claims = active.filter_map(|member| {
            let replica = member.pipeline(pipeline)?;
            if replica.role == Role::Leader { Some((replica.epoch, member)) } else { None }
        });
        let (_, leader) = claims.max_by_key(|(epoch, _)| *epoch)?;
        Some(leader)
    }

    /// Returns the node with this name.
    pub fn named(&self, name: &str) -> Option<&Member> {
        self.list.iter().find(|member| member.name == name)
    }
}

impl Deref for Members {
    type Target = [Member];

    fn deref(&self) -> &[Member] {
        &self.list
    }
}
