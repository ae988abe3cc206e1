//! The errors of replication.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

/// Why a stream can't be replicated now.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// NATS rejected a request, or didn't respond.
    #[error(
        "cannot {action}: {reason}; check that nats-server is reachable and has JetStream enabled. If JetStream \
         doesn't recover from lost writes, empty the stores of all NATS servers"
    )]
    Nats {
        /// What the node tried to do.
        action: &'static str,
        /// The client's error.
        reason: String,
    },
    /// NATS rejects this node or its request, and will keep doing so until a setting is changed.
    #[error("cannot {action}: {reason}; {remedy}")]
    Refused {
        /// What the node tried to do.
        action: &'static str,
        /// The error from NATS.
        reason: String,
        /// What to change.
        remedy: &'static str,
    },
    /// A node that replicates by Raft can't do this now.
    #[error("cannot {action}: {reason}")]
    Unavailable {
        /// What the node tried to do.
        action: &'static str,
        /// What is wrong, and what to do.
        reason: String,
    },
    /// JetStream or the account has no room for another stream.
    #[error(
        "cannot {action}: NATS is out of storage ({reason}). It reserves `keep` bytes for each pipeline, \
         even an empty one: lower `server.cluster.keep`, delete a pipeline, or raise `max_file_store` of \
         nats-server or the limits of the account"
    )]
    NoRoom {
        /// What the node tried to do.
        action: &'static str,
        /// The error from NATS.
        reason: String,
    },
    /// The log is missing, and won't be recreated because the pipeline was deleted or replaced.
    #[error("the pipeline `{pipeline}` was deleted, or replaced by another pipeline with the same name")]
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
    /// The replica's checkpoint file can't be read or written.
    #[error(
        "cannot use {}: {reason}; free up disk space, or move the pipeline's directory away so that the \
         server fetches a new replica",
        path.display()
    )]
    Place {
        /// The file.
        path: PathBuf,
        /// The OS error.
        reason: String,
    },
    /// The log in NATS doesn't continue this replica's history.
    #[error(
        "the log in NATS was lost, rolled back or forked; the servers will rebuild it from their replicas. \
         See docs/operating/nats.md, \"When all NATS data is lost\""
    )]
    Log,
    /// Too few replicas are responding, so events can't be acknowledged or the replica with the longest
    /// history can't be determined.
    #[error(
        "too few replicas respond; check that the servers {} are running, can reach NATS, and have their \
         data and free disk space. If they are permanently lost, run `disruptor cluster resolve {pipeline}` \
         on the server with the most events",
        missing.join(", ")
    )]
    NoQuorum {
        /// The name of the pipeline.
        pipeline: String,
        /// The nodes that don't respond.
        missing: Vec<String>,
    },
    /// Two replicas have acknowledged different events under the same sequence.
    #[error(
        "the replicas on `{}` and `{}` have different acknowledged events from sequence {from} on; run \
         `disruptor cluster resolve {pipeline}` on the server whose events you want to keep",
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
    /// The log no longer has events that this replica needs, and no leader has sent them.
    #[error(
        "this replica lacks events from {next} on, and there is no leader to send them; start a server that \
         has these events"
    )]
    Gap {
        /// The first event that is missing.
        next: disruptor_engine::Sequence,
    },
    /// A consumer's saved state is too large for the log.
    #[error(
        "the snapshot of {} isn't replicated, because its {bytes} bytes exceed a quarter of `keep`; set \
         `server.cluster.keep` to at least {} MiB on all servers",
        describe_owner(consumer),
        bytes.div_ceil(1 << 18)
    )]
    State {
        /// The consumer's name.
        consumer: String,
        /// The size of its state.
        bytes: u64,
    },
    /// The node didn't become the leader in time.
    #[error("this node didn't become the leader within {limit:?}: {reason}")]
    Promotion {
        /// The timeout.
        limit: Duration,
        /// The state that the node was in instead.
        reason: String,
    },
    /// The stream can't be used.
    #[error(transparent)]
    Stream(#[from] disruptor_engine::Error),
    /// The events of the stream can't be read.
    #[error(transparent)]
    Read(#[from] disruptor_engine::ConsumeError),
    /// The replica can't be written.
    #[error("cannot write the replica: {0}")]
    Write(#[from] disruptor_engine::PublishError),
    /// A setting is wrong.
    #[error("`{setting}` can't be `{value}`: {remedy}")]
    Setting {
        /// The name of the setting.
        setting: &'static str,
        /// Its value.
        value: String,
        /// A hint that describes a valid value.
        remedy: &'static str,
    },
    /// The OS can't start a thread.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
}

/// A service stores its snapshots as the saved states of consumers with this prefix.
pub(crate) const SNAPSHOT_NOTE_PREFIX: &str = "_note-snapshot-";

/// Names the owner of a saved state, for an error message. A service's snapshot is stored under an internal
/// consumer name that users don't know, so its owner is called "the service".
fn describe_owner(consumer: &str) -> String {
    let is_service = consumer.starts_with(SNAPSHOT_NOTE_PREFIX);
    if is_service { "the service".to_owned() } else { format!("consumer `{consumer}`") }
}

impl Error {
    pub(crate) fn nats(action: &'static str, error: impl Display) -> Self {
        Self::Nats { action, reason: error.to_string() }
    }
}
