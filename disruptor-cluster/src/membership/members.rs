//! What the cluster knows about its nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::SystemTime;

use serde::Serialize;

/// Whether a node lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// It answers.
    Alive,
    /// It didn't answer a probe, and has time to object.
    Suspected,
    /// It didn't object in time.
    Down,
    /// It has left on its own.
    Left,
}

/// What a node does for a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// It takes events.
    Leader,
    /// It follows the leader, and can take over.
    Standby,
}

/// A pipeline that runs on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Pipeline {
    /// Its name: 1 to 200 bytes.
    pub name: String,
    /// What the node does for it.
    pub role: Role,
    /// The epoch of the leader that the node knows.
    pub epoch: u64,
    /// How many events the node is behind the leader.
    pub lag: u64,
    /// Whether the node agrees that the lead moves to spread the load: a leader would give it up, and a
    /// standby would take it.
    pub is_movable: bool,
}

impl Pipeline {
    /// Returns a pipeline in epoch 0 and without lag.
    pub fn new(name: impl Into<String>, role: Role) -> Self {
        Self { name: name.into(), role, epoch: 0, lag: 0, is_movable: false }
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

    /// Sets whether the node agrees that the lead [moves](Self::is_movable).
    #[must_use]
    pub fn movable(self, is_movable: bool) -> Self {
        Self { is_movable, ..self }
    }
}

/// A node of the cluster, as another one sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// Its name, which no other living node has.
    pub name: String,
    /// Where it takes gossip.
    pub address: SocketAddr,
    /// Whether it lives.
    pub state: State,
    /// When this node saw that state first.
    pub since: SystemTime,
    /// Where it serves HTTP, as it told in its settings.
    pub http: Option<String>,
    /// The version of its program, as it told in its settings. Empty until the node's details have arrived.
    pub version: String,
    pub(super) pipelines: Arc<BTreeMap<String, Pipeline>>,
}

impl Member {
    /// Returns its pipelines in the order of their names. A node that is down keeps those that it had.
    pub fn pipelines(&self) -> impl ExactSizeIterator<Item = &Pipeline> {
        self.pipelines.values()
    }

    /// Returns the pipeline with this name.
    pub fn pipeline(&self, name: &str) -> Option<&Pipeline> {
        self.pipelines.get(name)
    }

    /// Returns whether it takes part in the cluster. A suspected node does, until it is down.
    pub fn is_active(&self) -> bool {
        matches!(self.state, State::Alive | State::Suspected)
    }
}

/// All nodes that were known at one moment, in the order of their names. This node is one of them.
#[derive(Clone, Debug)]
pub struct Members {
    pub(super) revision: u64,
    pub(super) list: Vec<Member>,
}

impl Members {
    /// Returns the active node that leads this pipeline. If several claim to, the one in the latest epoch
    /// does.
    pub fn leader(&self, pipeline: &str) -> Option<&Member> {
        let leading = self.list.iter().filter(|member| member.is_active()).filter_map(|member| {
            let pipeline = member.pipeline(pipeline).filter(|pipeline| pipeline.role == Role::Leader)?;
            Some((pipeline.epoch, member))
        });
        leading.max_by_key(|(epoch, _)| *epoch).map(|(_, member)| member)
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
