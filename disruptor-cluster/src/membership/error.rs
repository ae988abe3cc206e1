//! Why a node can't start, join or register.

use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// Why a node can't start, join a cluster or register a pipeline.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The name has other characters, or the wrong length.
    #[error("`{name}` can't be a node's name: use 1 to 100 ASCII letters, digits, `-`, `_` and `.`")]
    Name {
        /// The name.
        name: String,
    },
    /// A setting has a value that doesn't work.
    #[error("the setting `{setting}` can't be {value}: {remedy}")]
    Setting {
        /// The method of [`Settings`](super::Settings) that sets it.
        setting: &'static str,
        /// The value.
        value: String,
        /// What to change.
        remedy: &'static str,
    },
    /// The secret is so short that somebody can guess it.
    #[error(
        "a secret of {length} bytes is too short: use at least 16, such as the output of \
         `openssl rand -base64 32`"
    )]
    Secret {
        /// Its length without white space around it.
        length: usize,
    },
    /// Without a secret, anybody who reaches the address could speak for the cluster.
    #[error(
        "{address} is reachable from other machines, which needs a secret: set the same one on all nodes, \
         or use 127.0.0.1"
    )]
    Unprotected {
        /// The address.
        address: SocketAddr,
    },
    /// The system refuses the socket or its thread.
    #[error("cannot listen on {address}: {error}; choose another address, or end the program that uses it")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        error: Arc<io::Error>,
    },
    /// The seed isn't an address, or its name isn't known.
    #[error("cannot find the seed `{seed}`: {reason}; write it as `host:port`, and check the name")]
    Seed {
        /// The seed.
        seed: String,
        /// What the system says.
        reason: String,
    },
    /// The seed is silent. Nodes don't answer packets that they can't read.
    #[error(
        "no answer from {address} in {} ms: start a node there, use the same secret on both, and let UDP \
         through in both directions",
        waited.as_millis()
    )]
    NoAnswer {
        /// The seed's address.
        address: SocketAddr,
        /// How long this node waited.
        waited: Duration,
    },
    /// A living node has this name. It keeps it, and this node stays out of the cluster until that one
    /// leaves.
    #[error("the node at {address} is already called `{name}`: give this one another name, or stop that one")]
    NameTaken {
        /// The name.
        name: String,
        /// The address of the other node.
        address: SocketAddr,
    },
    /// The releases of the two nodes are too far apart.
    #[error(
        "the node at {address} reads the packet formats {} to {}, and this one reads {} to {}: upgrade the \
         older one, release by release",
        theirs.start(), theirs.end(), ours.start(), ours.end()
    )]
    Format {
        /// The address of the other node.
        address: SocketAddr,
        /// The formats that it reads.
        theirs: RangeInclusive<u8>,
        /// The formats that this node reads.
        ours: RangeInclusive<u8>,
    },
    /// Nodes refuse packets that are larger than their own setting.
    #[error(
        "the node at {address} has packets of {theirs} bytes, and this one has {ours}: set the same \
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
        /// The largest number of pipelines on a node.
        limit: usize,
    },
}
