//! Snapshots: the states of all stages at one sequence, with their timers and the stored replies.

mod clone_cost;
mod format;
mod store;
mod worker;

pub(crate) use clone_cost::{CloneCost, Sizing, Usage};
pub(crate) use format::{Sample, Saved, Snapshot};
pub(crate) use store::{NOTES, Store, newest_snapshot};
pub use store::{first_output, first_output_for};
pub(crate) use worker::{
    WorkerState, check_state, check_unshared, fingerprint, load_state, save_state, save_unchecked,
};
