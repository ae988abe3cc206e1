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
    /// A record of the log can't be read.
    #[error("a record of the replicated stream can't be read: {reason}")]
    Record {
        /// What is wrong, and what to do.
        reason: &'static str,
    },
    /// The file with a copy's place can't be used.
    #[error("cannot use {}: {reason}; free the disk, or remove the pipeline's directory to copy it again", path.display())]
    Place {
        /// The file.
        path: PathBuf,
        /// The system's error.
        reason: String,
    },
    /// The NATS servers have less of the log than this copy.
    #[error(
        "the NATS servers lack records that this copy has: they are still catching up, or have lost their \
         data; see docs/replication.md, \"When all NATS data is lost\""
    )]
    Log,
    /// The log no longer has events that this copy needs, and no leader has answered with them.
    #[error("this copy lacks events from {next} on, and no leader sends them; start a node that has them")]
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
