//! The version of everything that nodes send to each other, by gossip and on Raft's connections.

/// Raise this when any message between nodes changes, including those of `disruptor-server`, or when an entry
/// of a log gets a new variant.
pub(crate) const VERSION: u8 = 3;

/// Says why this node refuses one that has another version.
pub(crate) fn describe_mismatch(theirs: u8, ours: u8) -> String {
    format!(
        "its wire version is {theirs}, and this server's is {ours}; stop all servers, then start all with the \
         same release"
    )
}
