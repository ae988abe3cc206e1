//! The version of everything that nodes send to each other, by gossip and on Raft's connections.

/// Raise this when any message between nodes changes, including those of `disruptor-server`, or when an entry
/// of a log gets a new variant.
pub(crate) const VERSION: u8 = 6;

/// Why a node refuses one that has another version.
pub(crate) const MISMATCH: &str =
    "it has another wire version; stop all servers, then start all with the same release";
