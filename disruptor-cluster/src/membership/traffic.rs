//! Counts of packets.

use serde::Serialize;

/// How many packets a node has sent, received and rejected since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Traffic {
    /// Packets that were sent.
    pub sent: u64,
    /// The bytes in them.
    pub sent_bytes: u64,
    /// Packets that the OS failed to send.
    pub unsent: u64,
    /// Packets that were accepted.
    pub received: u64,
    /// The bytes in them.
    pub received_bytes: u64,
    /// Packets that none of this node's secrets can decrypt, and packets from other programs.
    pub unreadable: u64,
    /// Packets in a format that this node doesn't read.
    pub other_format: u64,
    /// Duplicate packets, and packets addressed to an earlier process at this address.
    pub outdated: u64,
    /// Packets with invalid content.
    pub malformed: u64,
}

/// Why a packet was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refused {
    #[error("none of the configured secrets decrypts the packet")]
    Unreadable,
    #[error("the packet has an unsupported format")]
    OtherFormat,
    #[error("the packet is a duplicate, or is for another process")]
    Outdated,
    #[error("the packet is truncated, or holds an unknown value")]
    Malformed,
}

impl From<bytes::TryGetError> for Refused {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Malformed
    }
}

impl Traffic {
    /// Counts a packet that was rejected for this reason.
    pub(super) fn count_refused(&mut self, reason: Refused) {
        let count = match reason {
            Refused::Unreadable => &mut self.unreadable,
            Refused::OtherFormat => &mut self.other_format,
            Refused::Outdated => &mut self.outdated,
            Refused::Malformed => &mut self.malformed,
        };
        *count += 1;
    }
}
