//! Snapshots: the states of all stages at one sequence, with their timers and the stored replies.
//!
//! Retention removes the log before a snapshot, so a snapshot may become the only copy of the states. Hence:
//!
//! - Each state is loaded again before it is stored, so that no unusable snapshot replaces a usable one.
//! - Two snapshots are kept, and a new one replaces the older. A crash during the write, or damage to one
//!   snapshot, leaves the other.
//! - The hold on the log moves only after the write, and only as far as the snapshot that was kept. So
//!   either snapshot has the entries that follow it.
//!
//! | module | contents |
//! |---|---|
//! | `format`, `worker` | the bytes of a snapshot, and of one worker's part |
//! | `store` | the two notes, and the hold on the log |
//! | `clone_cost` | whether the stages may clone their states |
//!
//! `run/snapshots.rs` collects the parts, and says what a snapshot waits for.

mod clone_cost;
mod format;
mod store;
mod worker;

pub(crate) use clone_cost::{CloneCost, Measurement, Usage};
pub(crate) use format::{Recency, Sample, Saved, Snapshot};
pub(crate) use store::{NOTES, Store, read_newest_snapshot_end};
pub use store::{first_output, first_output_for};
pub(crate) use worker::{
    WorkerState, check_state, check_unshared, fingerprint, load_state, save_state, save_unchecked,
};
