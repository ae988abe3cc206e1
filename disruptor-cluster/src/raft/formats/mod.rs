//! The formats on the disk and on the wire.

pub(super) mod checkpoint;
pub(super) mod message;
pub(super) mod types;
