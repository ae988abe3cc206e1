//! Why a node can't start, join or register.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Why a node can't start, join a cluster or register a pipeline.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The name has invalid characters, or the wrong length.
    #[error("`{name}` can't be a node's name: use 1 to 100 ASCII letters, digits, `-`, `_` and `.`")]
    Name {
        /// The name.
        name: String,
    },
    /// A setting has an invalid value.
    #[error("the setting `{setting}` can't be {value}: {remedy}")]
    Setting {
        /// The method of [`Settings`](super::Settings) that sets it.
        setting: &'static str,
        /// The value.
        value: String,
        /// What to change.
        remedy: &'static str,
    },
    /// The secret is short enough to be guessed.
    #[error(
        "a secret of {length} bytes is too short: use at least 16, such as the output of \
         `openssl rand -base64 32`"
    )]
    Secret {
        /// Its length without white space around it.
        length: usize,
    },
    /// The address is reachable from other machines, but there is no secret, so anyone could impersonate a
    /// node.
    #[error(
        "{address} is reachable from other machines, so gossip needs a secret: set the same secret on all \
         nodes, or use 127.0.0.1"
    )]
    Unprotected {
        /// The address.
        address: SocketAddr,
    },
    /// The socket can't be bound, or its thread can't be started.
    #[error("cannot listen on {address}: {error}; choose another address, or stop the process that uses it")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The OS error.
        error: Arc<io::Error>,
    },
    /// The seed isn't a valid address, or its name doesn't resolve.
    #[error("cannot find the seed `{seed}`: {reason}; write it as `host:port`, and check the name")]
    Seed {
        /// The seed.
        seed: String,
        /// The resolver's error.
        reason: String,
    },
    /// The seed doesn't respond. Nodes ignore packets that they can't decrypt.
    #[error(
        "no response from {address} in {} ms: check that a node is running there, that both nodes have the \
         same secret, and that UDP is allowed in both directions",
        waited.as_millis()
    )]
    NoAnswer {
        /// The seed's address.
        address: SocketAddr,
        /// How long this node waited.
        waited: Duration,
    },
    /// A live node already has this name. This node stays out of the cluster until the other one leaves.
    #[error("the node at {address} is already called `{name}`: rename this node, or stop the other node")]
    NameTaken {
        /// The name.
        name: String,
        /// The address of the other node.
        address: SocketAddr,
    },
    /// The two nodes run incompatible releases.
    #[error("the node at {address} is refused: {}", crate::wire::MISMATCH)]
    Format {
        /// The address of the other node.
        address: SocketAddr,
        /// Its wire version.
        theirs: u8,
        /// This node's wire version.
        ours: u8,
    },
    /// The two nodes have different packet sizes. A node rejects packets that exceed its own setting.
    #[error(
        "the node at {address} uses packets of {theirs} bytes, but this node uses {ours}: set the same \
         `packet_size` on all nodes"
    )]
    PacketSize {
        /// The address of the other node.
        address: SocketAddr,
        /// Its setting.
        theirs: usize,
        /// This node's setting.
        ours: usize,
    },
    /// The name doesn't fit into a packet.
    #[error("a pipeline's name of {length} bytes can't be registered: use 1 to 200")]
    PipelineName {
        /// Its length in bytes.
        length: usize,
    },
    /// The node has too many pipelines.
    #[error(
        "`{name}` can't be registered: the node already has {limit} pipelines; spread them over more nodes"
    )]
    TooMany {
        /// The pipeline's name.
        name: String,
        /// The maximum number of pipelines on a node.
        limit: usize,
    },
}
