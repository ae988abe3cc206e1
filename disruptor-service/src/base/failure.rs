//! Why a service has stopped.

use std::fmt;

use disruptor_journal::Sequence;
use serde::{Deserialize, Serialize};

/// Why a service has stopped. The message includes the fix.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// What went wrong.
    pub kind: FailureKind,
    /// The stage that failed, if the failure belongs to a stage.
    pub stage: Option<String>,
    /// The log's sequence at which the service stopped, if the failure belongs to a sequence.
    pub sequence: Option<Sequence>,
    /// The error or the panic message.
    pub reason: String,
    /// True if a client's call has emitted an output that can't be stored. The leader skips such a call by
    /// itself, unless the stored data shows that an earlier run has handled it.
    pub(crate) is_refusal: bool,
    /// True if the stored data shows that an earlier run has handled the input, or may have.
    pub(crate) is_answered: bool,
    /// True if the run has ended because its log was closed.
    pub(crate) is_log_closed: bool,
}

/// The kinds of [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum FailureKind {
    /// An input can't be decoded, or a stage failed while it handled the input.
    Input,
    /// A stage failed while it handled the timer with this id.
    Timer(u64),
    /// A stage with an effect failed. The input has already changed the state.
    Effect,
    /// The replies, outputs or state differ from those that the leader recorded in the log.
    Diverged,
    /// Another build may have answered the last calls, and their results are recorded nowhere within reach.
    Unverified,
    /// This build can't load the snapshot, or the log no longer has the entries that follow a usable
    /// snapshot.
    Snapshot,
    /// Some outputs are missing from the output stream. They can't be recomputed, because retention has
    /// removed their inputs.
    OutputsBehind,
    /// The outputs or a snapshot refer to entries beyond the end of the log, so part of the log is missing.
    LogBehind,
    /// The builder's settings or this build's stages don't match the stored data.
    Settings,
    /// A newer build wrote the data.
    Version,
    /// A file can't be read or written, or a thread can't start. The service retries by itself.
    Storage,
    /// A [replay](crate::Replay) can't read the entries that it needs.
    Unreadable,
    /// A process that runs stages has died. The service recovers as soon as every stage has a process again.
    Process,
    /// The process ended during several recoveries in a row, and the [isolation](crate::Isolation) couldn't
    /// trace those crashes to an input.
    Crash,
}

impl FailureKind {
    /// Whether the operator continues by accepting this build's results, and not by a skip.
    pub(crate) fn is_about_results(self) -> bool {
        matches!(self, Self::Diverged | Self::Unverified)
    }
}

impl Failure {
    /// For a call whose result this build can't compare with the answer that it may have had.
    pub(crate) fn unverified(sequence: Sequence) -> Self {
        let reason =
            "another build may have answered the last calls, and their results weren't recorded here";
        Self::new(FailureKind::Unverified, reason).at(sequence)
    }

    pub(crate) fn new(kind: FailureKind, reason: impl fmt::Display) -> Self {
        Self {
            kind,
            stage: None,
            sequence: None,
            reason: reason.to_string(),
            is_refusal: false,
            is_answered: false,
            is_log_closed: false,
        }
    }

    pub(crate) fn storage(reason: impl fmt::Display) -> Self {
        Self::new(FailureKind::Storage, reason)
    }

    pub(crate) fn log_closed() -> Self {
        Self { is_log_closed: true, ..Self::storage("the log was closed") }
    }

    /// For an entry that a newer build has written.
    pub(crate) fn unknown_entry(sequence: Sequence) -> Self {
        Self::new(FailureKind::Version, "the entry has an unknown format").at(sequence)
    }

    pub(crate) fn no_thread(error: impl fmt::Display) -> Self {
        Self::storage(format!("cannot start a thread: {error}"))
    }

    pub(crate) fn at(self, sequence: Sequence) -> Self {
        Self { sequence: Some(sequence), ..self }
    }

    pub(crate) fn in_stage(self, stage: &str) -> Self {
        Self { stage: Some(stage.to_owned()), ..self }
    }

    /// Returns true if the operator can [skip](crate::Service::skip) the cause of this failure.
    #[must_use]
    pub fn can_be_skipped(&self) -> bool {
        // A skip names a sequence. An input that was answered can't be skipped, because its caller may rely
        // on that reply.
        matches!(self.kind, FailureKind::Input | FailureKind::Timer(_) | FailureKind::Effect)
            && self.sequence.is_some()
            && !self.is_answered
    }

    /// Returns true if the service has stopped because its log was closed, as it is in a handover.
    #[doc(hidden)]
    #[must_use]
    pub fn is_log_closed(&self) -> bool {
        self.is_log_closed
    }

    /// Returns a hint that tells the operator how to fix the failure.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self.kind {
            FailureKind::Input if self.is_answered => {
                "deploy a build that handles this call, which another build may have answered"
            }
            FailureKind::Input | FailureKind::Timer(_) => "deploy a fix, or skip that sequence",
            FailureKind::Effect => "fix the cause and restart the service, or skip that sequence",
            FailureKind::Diverged => {
                "run the build that wrote the log and make its stages deterministic, or accept the divergence"
            }
            FailureKind::Unverified => {
                "start the server that led last, or run the previous build once, or accept a divergence"
            }
            FailureKind::Snapshot => {
                "run a build that can load the snapshot, or replay a complete log with `ignore_snapshots`"
            }
            FailureKind::OutputsBehind => {
                "restore the output stream from a backup, or move its directory aside to start a new stream"
            }
            FailureKind::LogBehind => {
                "restore the complete log, or restore the log and the outputs from the same backup"
            }
            FailureKind::Settings => "correct the program, and start it again",
            FailureKind::Version => "run a newer build",
            FailureKind::Storage => "the service retries automatically",
            FailureKind::Unreadable => "check the directory and the sequence",
            FailureKind::Crash => "fix the cause, and restart the service",
            FailureKind::Process => "the service recovers when that process has been restarted",
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.stage {
            Some(stage) => write!(f, "stage `{stage}` stopped the service")?,
            None if self.kind == FailureKind::Unreadable => f.write_str("the replay can't start")?,
            None => f.write_str("the service stopped")?,
        }
        if let Some(sequence) = self.sequence {
            write!(f, " at sequence {sequence}")?;
        }
        if let FailureKind::Timer(id) = self.kind {
            write!(f, ", in timer {id}")?;
        }
        write!(f, ": {}; {}", self.reason, self.hint())
    }
}

impl std::error::Error for Failure {}

/// Why a run ends before it is told to stop.
#[derive(Clone, Debug)]
pub(crate) enum RunError {
    /// The run's plan is outdated. The supervisor starts the next run without reporting anything.
    Replan,
    Failed(Failure),
}

impl RunError {
    pub(crate) fn failure(&self) -> Option<&Failure> {
        match self {
            Self::Replan => None,
            Self::Failed(failure) => Some(failure),
        }
    }
}

impl From<Failure> for RunError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}
