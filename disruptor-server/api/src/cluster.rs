//! A cluster, its servers and its replicated pipelines.

use serde::{Deserialize, Serialize};

/// A cluster, as one of its servers sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ClusterDetails {
    /// The name of the responding server.
    pub node: String,
    /// The servers.
    pub members: Vec<MemberDetails>,
    /// The replicated pipelines.
    pub pipelines: Vec<ReplicatedPipeline>,
    /// The reasons why this server currently can't reach part of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// Warnings about conditions in which the cluster works, but is less safe than it should be.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A server of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct MemberDetails {
    /// The server's name.
    pub name: String,
    /// Its gossip address.
    pub address: String,
    /// The URL at which clients reach the server.
    pub url: Option<String>,
    /// Whether it is alive.
    pub state: MemberState,
    /// How long the server has been in that state, in seconds.
    pub since: u64,
    /// The server's version.
    pub version: String,
    /// Whether the server copies everything from the other site, and doesn't vote.
    pub remote_standby: bool,
    /// The names of the pipelines that the server leads.
    pub leads: Vec<String>,
    /// The number of pipelines that have a replica on this server.
    pub copies: usize,
    /// The total lag of the server's replicas, in events.
    pub lag: u64,
}

/// Whether a server is alive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MemberState {
    /// It responds.
    Alive,
    /// It has missed a probe, and still has time to respond.
    Suspected,
    /// It has stopped responding.
    Down,
    /// It was shut down, or told to leave.
    Left,
    /// A value that this version doesn't know. Servers never send it.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A replicated pipeline, as the responding server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema), schema(as = CopyDetails))]
#[non_exhaustive]
pub struct ReplicatedPipeline {
    /// The pipeline's name.
    pub name: String,
    /// The name of its leader.
    pub leader: Option<String>,
    /// The URL at which clients reach the leader.
    pub url: Option<String>,
    /// Increases with each new leader, and when a leader has to resend events.
    pub epoch: u64,
    /// The role of the responding server.
    pub role: ReplicaRole,
    /// The sequence after the last replicated event.
    pub next: i64,
    /// The lag of the responding server's replica, in events.
    pub lag: u64,
    /// All replicas, as last reported by gossip.
    pub copies: Vec<Replica>,
    /// The voting servers. Under `quorum`, an event is acknowledged once a majority of the voters has stored
    /// it.
    #[serde(default)]
    #[cfg_attr(feature = "describe", schema(required))]
    pub voters: Vec<String>,
    /// Why the pipeline isn't accepting events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// A problem that doesn't stop the pipeline from accepting events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The replica of a pipeline on one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema), schema(as = OtherCopy))]
#[non_exhaustive]
pub struct Replica {
    /// The server's name.
    pub node: String,
    /// The replica's role.
    pub role: ReplicaRole,
    /// Its lag, in events.
    pub lag: u64,
    /// Whether the server is alive.
    pub state: MemberState,
}

/// What a replica does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema), schema(as = CopyRole))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ReplicaRole {
    /// It accepts events and runs the stages.
    Leader,
    /// It follows the leader.
    Standby,
    /// A value that this version doesn't know. Servers never send it.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A server to join.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Seed {
    /// The server's address for the other servers: host and port.
    #[cfg_attr(feature = "describe", schema(example = "10.0.0.2:7946"))]
    pub seed: String,
}

/// A request to recover from the loss of a majority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LostServers {
    /// The servers that are lost for good. Every other server must respond. The default is those that have been
    /// silent for 10 s.
    pub lost: Option<Vec<String>>,
}

/// What a recovery would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The servers that count as lost. Events that only they have would be dropped.
    pub lost: Vec<String>,
    /// The server whose pipeline list would be chosen, if the list has no leader.
    pub list: Option<String>,
    /// The surviving replicas of the pipelines that have no leader.
    pub replicas: Vec<SurvivingReplica>,
    /// Whether a survivor's replica of a pipeline, or of the list, is missing here because it isn't open.
    #[serde(default)]
    pub closed: bool,
}

/// A surviving replica of a pipeline that has no leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct SurvivingReplica {
    /// The pipeline's name.
    pub pipeline: String,
    /// The server that has the replica.
    pub node: String,
    /// The sequence after the replica's last event.
    pub next: i64,
    /// Whether the pipeline would continue from this replica.
    pub chosen: bool,
}

/// What was recovered after the loss of a majority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ClusterRecovery {
    /// The server whose pipeline list was chosen, if the list had no leader.
    pub list: Option<String>,
    /// The pipelines that had no leader.
    pub pipelines: Vec<RecoveredPipeline>,
}

/// A pipeline that continues from a surviving replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct RecoveredPipeline {
    /// The pipeline's name.
    pub name: String,
    /// The server whose replica was chosen.
    pub node: String,
    /// The sequence after that replica's last event.
    pub next: i64,
}

/// A step of a rebalance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct Move {
    /// The pipeline's name.
    pub pipeline: String,
    /// What moves.
    pub kind: MoveKind,
    /// The servers that give it up.
    pub from: Vec<String>,
    /// The servers that get it.
    pub to: Vec<String>,
    /// Once a move of replicas has begun, how many events the new ones lack.
    pub lag: Option<u64>,
}

/// What a step of a rebalance moves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MoveKind {
    /// Replicas, with their data.
    #[default]
    Replica,
    /// The leadership.
    Leader,
}
