//! The errors of replication.

use std::time::Duration;

/// Why a stream can't be replicated now.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The node can't do this now.
    #[error("cannot {action}: {reason}")]
    Unavailable {
        /// What the node tried to do.
        action: &'static str,
        /// What is wrong, and what to do.
        reason: String,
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
