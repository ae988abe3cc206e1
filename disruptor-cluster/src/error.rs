//! The errors of replication.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

/// Why a stream can't be replicated now.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// NATS refuses a request, or doesn't answer.
    #[error(
        "cannot {action}: {reason}; see that nats-server runs with JetStream, and that this node reaches it"
    )]
    Nats {
        /// What the node tried to do.
        action: &'static str,
        /// The client's error.
        reason: String,
    },
    /// NATS refuses this node or its request, until somebody changes a setting.
    #[error("cannot {action}: {reason}; {remedy}")]
    Refused {
        /// What the node tried to do.
        action: &'static str,
        /// What NATS says.
        reason: String,
        /// What to change.
        remedy: &'static str,
    },
    /// JetStream or the account has no room for another stream.
    #[error(
        "cannot {action}: NATS has no room ({reason}). It reserves `keep` for each pipeline, even an empty \
         one: lower `server.cluster.keep`, delete a pipeline, or raise `max_file_store` of nats-server or \
         the limits of the account"
    )]
    NoRoom {
        /// What the node tried to do.
        action: &'static str,
        /// What NATS says.
        reason: String,
    },
    /// The log is missing, and the list of pipelines doesn't want it back.
    #[error("the pipeline `{pipeline}` was deleted, or another one has its name now")]
    Deleted {
        /// The name of the pipeline.
        pipeline: String,
    },
    /// A record of the log can't be read.
    #[error("a record of the replicated stream can't be read: {reason}")]
    Record {
        /// What is wrong, and what to do.
        reason: &'static str,
    },
    /// The file with a copy's place can't be used.
    #[error("cannot use {}: {reason}; free the disk, or move the pipeline's directory away to replicate it again", path.display())]
    Place {
        /// The file.
        path: PathBuf,
        /// The system's error.
        reason: String,
    },
    /// The log in NATS doesn't continue this replica's history.
    #[error(
        "the log in NATS was lost, rolled back or forked; the servers rebuild it from their replicas, see \
         docs/operating/replication.md, \"When all NATS data is lost\""
    )]
    Log,
    /// Too few replicas answer to acknowledge events, or to tell which has the longest history.
    #[error(
        "too few replicas answer; see that the servers {} run and reach NATS. If they are lost for good, \
         run `disruptor cluster resolve {pipeline}` on the server with the most events",
        missing.join(", ")
    )]
    NoQuorum {
        /// The name of the pipeline.
        pipeline: String,
        /// The nodes that don't answer.
        missing: Vec<String>,
    },
    /// Two replicas have acknowledged different events under the same sequence.
    #[error(
        "the replicas on `{}` and `{}` have different acknowledged events from sequence {from} on; run \
         `disruptor cluster resolve {pipeline}` on the server whose events are to stay",
        nodes[0], nodes[1]
    )]
    Diverged {
        /// The name of the pipeline.
        pipeline: String,
        /// The two nodes.
        nodes: [String; 2],
        /// The first sequence that differs.
        from: disruptor_engine::Sequence,
    },
    /// This node can't run the pipeline now, so it doesn't lead.
    #[error("this server can't run the pipeline: {reason}")]
    Unfit {
        /// What the stream or its [host](crate::replication::Host::problem) reports.
        reason: String,
    },
    /// The log no longer has events that this copy needs, and no leader has answered with them.
    #[error("this replica lacks events from {next} on, and no leader sends them; start a node that has them")]
    Gap {
        /// The first event that is missing.
        next: disruptor_engine::Sequence,
    },
    /// A consumer's saved state is too large for the log.
    #[error(
        "the state of consumer `{consumer}` isn't copied: it has {bytes} bytes; set `keep` to at least \
         four times that"
    )]
    State {
        /// The consumer's name.
        consumer: String,
        /// The size of its state.
        bytes: u64,
    },
    /// The node doesn't lead after this time.
    #[error("this node doesn't lead after {limit:?}: {reason}")]
    Promotion {
        /// The time that was allowed.
        limit: Duration,
        /// What it did instead.
        reason: String,
    },
    /// The stream can't be used.
    #[error(transparent)]
    Stream(#[from] disruptor_engine::Error),
    /// The events of the stream can't be read.
    #[error(transparent)]
    Read(#[from] disruptor_engine::ConsumeError),
    /// The copy can't be written.
    #[error("cannot write the copy: {0}")]
    Write(#[from] disruptor_engine::PublishError),
    /// A setting is wrong.
    #[error("`{setting}` can't be `{value}`: {remedy}")]
    Setting {
        /// The name of the setting.
        setting: &'static str,
        /// Its value.
        value: String,
        /// What to write instead.
        remedy: &'static str,
    },
    /// The system can't start a thread.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
}

impl Error {
    pub(crate) fn nats(action: &'static str, error: impl Display) -> Self {
        Self::Nats { action, reason: error.to_string() }
    }
}
