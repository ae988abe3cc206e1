//! Why a server can't start or stop.

use std::io;
use std::path::PathBuf;

use disruptor_api::Problem;
use disruptor_engine::config::ConfigError;

pub(crate) type Result<T = (), E = Error> = std::result::Result<T, E>;

/// Why a server can't start, reload or stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The address is invalid, or the OS can't bind it.
    #[error("cannot listen on {address}: {error}; choose another address, such as 127.0.0.1:8080")]
    Bind {
        /// The address.
        address: String,
        /// The OS error.
        error: io::Error,
    },
    /// Other machines could reach the server, but it has no tokens.
    #[error(
        "{address} can be reached from other machines, and the server has no tokens: \
         add `server.tokens` to the configuration, or listen on 127.0.0.1"
    )]
    Open {
        /// The address.
        address: String,
    },
    /// Tokens would cross the network unencrypted.
    #[error(
        "{address} can be reached from other machines, and tokens would travel in clear text: \
         add `server.tls`, or set `server.tls_proxy = true` if a proxy or the network encrypts"
    )]
    Unencrypted {
        /// The address.
        address: String,
    },
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The certificate or its key can't be used.
    #[error("cannot use {}: {error}", path.display())]
    Tls {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        error: io::Error,
    },
    /// The directory with the pipelines can't be used.
    #[error("cannot use the directory {}: {error}", path.display())]
    Data {
        /// The directory.
        path: PathBuf,
        /// The OS error.
        error: io::Error,
    },
    /// The server can't join its cluster.
    #[error("cannot join the cluster: {0}")]
    Cluster(String),
    /// Spans can't be sent to the collector.
    #[error("cannot send traces to {collector}: {reason}; use a URL such as http://127.0.0.1:4318")]
    Traces {
        /// The collector's URL.
        collector: String,
        /// What is wrong.
        reason: String,
    },
    /// A thread can't be started, or signal handlers can't be installed.
    #[error("cannot start the server: {0}")]
    Start(io::Error),
    /// The shutdown timed out. No acknowledged event is lost.
    #[error("the server didn't stop in time: {0}")]
    Busy(String),
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        vec![problem].into()
    }
}

impl From<Vec<Problem>> for Error {
    fn from(problems: Vec<Problem>) -> Self {
        Self::Config(ConfigError { problems })
    }
}
