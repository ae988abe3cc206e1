//! Snapshots: the states of all stages at one sequence, with their timers and the stored replies.

mod format;
mod store;

pub(crate) use format::{Saved, Snapshot};
pub(crate) use store::{NOTES, Store, newest_snapshot};
pub use store::{first_output, first_output_for};
