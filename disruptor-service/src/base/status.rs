//! What a service reports about itself.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use disruptor_journal::Sequence;
use serde::{Deserialize, Serialize};

use super::failure::Failure;
use super::skip::Skip;

/// What a service is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Phase {
    /// The service has no log: it hasn't started, or it has been stopped.
    #[default]
    Detached,
    /// The service is loading a snapshot or replaying its log. Calls and queries wait.
    Recovering,
    /// The service follows a leader's log, and answers queries.
    Standby,
    /// The service answers calls and queries.
    Live,
    /// A [failure](Status::failure) has stopped the service.
    Failed,
}

/// The state of a service at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// What the service is doing.
    pub phase: Phase,
    /// True if this replica is the leader, whatever its phase.
    pub leads: bool,
    /// The stages have handled every entry below this sequence. Effects may be further behind.
    pub processed: Sequence,
    /// Every entry below this sequence is committed to the log.
    pub committed: Sequence,
    /// The sequence at which the latest recovery started to replay.
    pub recovery_from: Sequence,
    /// The sequence at which the latest recovery ends.
    pub recovery_to: Sequence,
    /// The number of recoveries that this process has started.
    pub recoveries: u64,
    /// The version that the log has been upgraded to.
    pub version: u32,
    /// The highest version that this build implements.
    pub build_version: u32,
    /// The number of pending timers.
    pub timers: usize,
    /// The number of open sessions.
    pub sessions: usize,
    /// The number of private messages that were sent to a closed session, or not acknowledged before it
    /// closed.
    pub dropped_messages: u64,
    /// The number of outputs since the start of the log.
    pub outputs: u64,
    /// The latest snapshot that this process has loaded or written.
    pub snapshot: Option<SnapshotStatus>,
    /// This replica's build.
    pub build: BuildStatus,
    /// The build of each voter of a replicated service, as far as the leader has recorded it.
    pub voters: BTreeMap<String, Option<BuildStatus>>,
    /// The number of snapshots that this process has written.
    pub snapshots: u64,
    /// Why the latest snapshot couldn't be written, or why recovery ignored a snapshot.
    pub snapshot_problem: Option<String>,
    /// What the operator has skipped, and the calls that the service has refused.
    pub skips: Vec<Skip>,
    /// How long the handlers take, for the stages that have handled a call in this process.
    pub handlers: Vec<HandlerStatus>,
    /// The progress of each effect.
    pub effects: Vec<EffectStatus>,
    /// The channels on which the service sends.
    pub channels: Vec<ChannelStatus>,
    /// Faults since the latest recovery that haven't stopped the service.
    pub warnings: Vec<Warning>,
    /// The stages that are [`Elsewhere`](crate::Elsewhere) and have no process. The recovery waits for them.
    pub missing_stages: Vec<&'static str>,
    /// The most recent death of a process that ran stages.
    pub lost_process: Option<Failure>,
    /// Why the service has stopped.
    pub failure: Option<Failure>,
}

/// Which build a replica runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BuildStatus {
    /// A hash of the executable.
    pub program: u32,
    /// The highest [version](crate::Builder::version) that it implements.
    pub version: u32,
}

/// How long a stage's handler takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HandlerStatus {
    /// The stage's name.
    pub stage: &'static str,
    /// The time for one call, as an average of recent samples.
    pub time: Duration,
}

/// How far an effect has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EffectStatus {
    /// The effect's name.
    pub stage: &'static str,
    /// The first entry that the effect hasn't finished.
    pub next: Sequence,
    /// How long the effect has had work without making progress. It is zero on a standby.
    pub stalled: Duration,
}

/// A channel to another service. Only the leader knows of a problem.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChannelStatus {
    /// The receiver's name in the declaration.
    pub target: String,
    /// Whether the messages flow.
    pub state: ChannelState,
    /// The number of messages since the start of the log.
    pub sent: u64,
    /// The number of messages that the receiver hasn't confirmed.
    pub backlog: u64,
    /// True while the backlog keeps clients from calling.
    pub is_full: bool,
    /// Why the messages don't flow.
    pub problem: Option<String>,
    /// How long they haven't.
    pub stalled: Duration,
}

/// Whether the messages of a channel flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChannelState {
    /// They do.
    Running,
    /// The receiver takes no messages now. The sender keeps trying.
    Waiting,
    /// One end has lost a part of its history, so the channel waits for
    /// [`resume_channel`](crate::Service::resume_channel).
    Halted,
}

/// A fault that hasn't stopped the service: a timer that nothing handled, a reply that wasn't stored, or a
/// large state that had to be cloned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Warning {
    /// The stage, if the fault belongs to one.
    pub stage: Option<String>,
    /// The first fault, and its fix.
    pub reason: String,
    /// How often it has occurred.
    pub count: u64,
}

/// Describes a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotStatus {
    /// The snapshot includes every entry below this sequence.
    pub next: Sequence,
    /// The time of the last entry that the snapshot includes.
    pub time: SystemTime,
    /// The size of the snapshot.
    pub bytes: usize,
    /// The longest time for which a stage paused calls, to clone its state. It is zero for a snapshot that
    /// was loaded.
    pub pause: Duration,
}
