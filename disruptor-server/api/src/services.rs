//! Services: replies to calls and queries, a service's status, and the requests of its operator.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_with::skip_serializing_none;

/// The response to a call or a query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Reply<T = Value> {
    /// For a call, the sequence of its input in the service's log. For a query, the sequence of the last log
    /// entry that the state includes, or -1 if the log is empty.
    pub sequence: i64,
    /// The service's reply.
    pub reply: T,
}

impl<T> Reply<T> {
    /// Creates a response.
    pub fn new(sequence: i64, reply: T) -> Self {
        Self { sequence, reply }
    }
}

/// One of the partitions of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ServicePartition {
    /// The name of the whole service.
    pub service: String,
    /// From 0 to `count - 1`.
    pub index: u32,
    /// How many partitions the service has.
    pub count: u32,
}

/// The state of a service on one server.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceStatus {
    /// What the service is doing.
    pub phase: ServicePhase,
    /// Present if this is a partition of a service.
    pub partition: Option<ServicePartition>,
    /// The service has applied every log entry below this sequence.
    pub processed: i64,
    /// Every log entry below this sequence is committed.
    pub committed: i64,
    /// The name of the pipeline that receives the service's output events.
    #[cfg_attr(feature = "describe", schema(example = "ledger-outputs"))]
    pub outputs: String,
    /// The version of the service's behaviour that the log has switched to.
    pub version: u32,
    /// The highest version that this server's program implements.
    pub build_version: u32,
    /// Identifies this server's program.
    #[cfg_attr(feature = "describe", schema(example = "3fa9c1d2"))]
    pub build: String,
    /// The build of each voter, also of absent ones, as the leader has recorded it. Absent unless the service
    /// is replicated and runs on this server.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub builds: Vec<ServiceBuild>,
    /// The number of pending timers.
    pub timers: u64,
    /// The number of clients that have a WebSocket to the service. The leader counts those that a standby
    /// relays.
    pub connections: u64,
    /// The number of open sessions.
    pub sessions: u64,
    /// The number of private messages that were sent to a closed session, or not acknowledged before it closed.
    pub dropped_messages: u64,
    /// The range of the log that the service is replaying. Absent unless the service is recovering.
    pub recovery: Option<Recovery>,
    /// The stages that run in other processes, and whose process is missing. The recovery waits for them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_stages: Vec<String>,
    /// The latest snapshot that this server has loaded or written.
    pub snapshot: Option<ServiceSnapshot>,
    /// Why the latest snapshot couldn't be written, or why the recovery ignored a snapshot.
    pub snapshot_problem: Option<String>,
    /// The sequences of the inputs that an operator has told the service to skip.
    pub skips: Vec<i64>,
    /// Why the service has stopped. Absent unless the phase is `failed`.
    pub failure: Option<ServiceFailure>,
    /// The names of the service's named queries.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub queries: Vec<String>,
    /// The progress of each stage with an effect.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub effects: Vec<ServiceEffect>,
    /// The channels on which the service sends messages to other services.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub channels: Vec<ServiceChannel>,
    /// What has gone wrong without stopping the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<ServiceWarning>,
}

/// The build that a voter of a service runs.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceBuild {
    /// The server's name.
    pub server: String,
    /// Identifies its program. Absent until the server has told the leader.
    pub build: Option<String>,
    /// The highest version that this program implements.
    pub build_version: Option<u32>,
}

/// The progress of a service's stage with an effect.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceEffect {
    /// The stage's name.
    pub stage: String,
    /// The sequence of the first log entry that the effect hasn't finished.
    pub next: i64,
    /// How long the effect has had work without making progress, in seconds. It is 0 on a standby.
    pub stalled: f64,
}

/// A channel from a service to another one. Only the sender's leader knows of a problem.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceChannel {
    /// The receiver's name in the sender's declaration.
    pub target: String,
    /// `running`; `waiting` while the receiver takes no messages; or `halted`, until an operator resumes it.
    #[cfg_attr(feature = "describe", schema(example = "running"))]
    pub state: String,
    /// The number of messages since the start of the sender's log.
    pub sent: u64,
    /// The number of messages that the receiver hasn't confirmed.
    pub backlog: u64,
    /// Whether the backlog keeps clients from calling the sender.
    pub full: bool,
    /// Why the messages don't flow.
    pub problem: Option<String>,
    /// How long they haven't, in seconds.
    pub stalled: f64,
}

/// Something that has gone wrong without stopping a service, such as a timer that nothing handled.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceWarning {
    /// The stage, if the warning concerns one stage.
    pub stage: Option<String>,
    /// What has gone wrong.
    pub reason: String,
    /// How often it has happened.
    pub count: u64,
}

/// What a service is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ServicePhase {
    /// The service isn't running, because its log or its outputs aren't open on this server.
    Detached,
    /// The service is loading a snapshot and replaying its log.
    Recovering,
    /// The service applies the leader's log and answers queries.
    Standby,
    /// The service answers calls and queries.
    Live,
    /// The service has stopped, and needs an operator.
    Failed,
    /// A value that this version doesn't know. Servers never send it.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The progress of a recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct Recovery {
    /// The sequence at which the replay started.
    pub from: i64,
    /// The sequence at which the replay ends.
    pub to: i64,
    /// The fraction of the range that has been replayed, from 0 to 1.
    pub progress: f64,
}

/// A snapshot of a service's state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceSnapshot {
    /// The snapshot includes every log entry below this sequence.
    pub sequence: i64,
    /// The size of the snapshot.
    pub bytes: u64,
    /// The time of the last log entry that the snapshot includes.
    #[cfg_attr(feature = "describe", schema(example = "2026-12-20T21:39:00Z"))]
    pub time: String,
    /// The longest time that a stage paused to clone its state, in seconds. It is 0 for a loaded snapshot.
    pub pause: f64,
}

/// Why a service has stopped, and how to get it running again.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ServiceFailure {
    /// The kind of failure: `input`, `timer`, `effect`, `diverged`, `unverified`, `snapshot`,
    /// `outputs_behind`, `log_behind`, `settings`, `version`, `storage` or `crash`. Newer servers may add
    /// kinds.
    #[cfg_attr(feature = "describe", schema(example = "input"))]
    pub kind: String,
    /// The stage that failed, if the failure concerns one stage.
    pub stage: Option<String>,
    /// The sequence of the log entry at which the service stopped, if the failure concerns one entry.
    pub sequence: Option<i64>,
    /// What went wrong.
    pub reason: String,
    /// What the operator can do about the failure.
    pub help: String,
}

/// Names one entry of a service's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AtSequence {
    /// The sequence that the service's failure names.
    #[cfg_attr(feature = "describe", schema(example = 41, minimum = 0))]
    pub sequence: i64,
}

/// Asks a service to resume a halted channel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ResumeChannel {
    /// The channel's target.
    #[cfg_attr(feature = "describe", schema(example = "wallet"))]
    pub target: String,
}

/// Asks a service to switch to another version of its behaviour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Upgrade {
    /// The new version.
    #[cfg_attr(feature = "describe", schema(example = 2))]
    pub version: u32,
}
