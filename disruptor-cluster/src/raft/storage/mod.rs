//! The files of a node and of its replicas.

pub(super) mod catch_up;
pub(super) mod identity;
pub(super) mod log;
pub(super) mod machine;
pub(super) mod salvage;
pub(super) mod store;
pub(super) mod wal;
