//! The connections between nodes.

pub(super) mod addresses;
pub(super) mod link;
pub(super) mod network;
pub(super) mod peers;
