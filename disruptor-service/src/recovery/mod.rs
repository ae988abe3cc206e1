//! Decides whether a build may run on the stored data. [`survey`] reads that data, and [`judge`] returns a
//! [`Plan`](crate::ring::plan::Plan) or a refusal. A start, a standby, a replay and the simulator all use
//! these two functions, so they agree.
//!
//! Neither writes anything, so a build that is refused leaves the manifest as it was. The changes that
//! a build makes to the manifest apply from the end of the log on, and only a leader knows where that is. So
//! a standby plans them without a sequence, and needs a new plan when it learns one.
//!
//! | module | contents |
//! |---|---|
//! | `survey` | reads the stored data, and decides nothing |
//! | `judge` | chooses the snapshot and the manifest, and does no I/O |
//! | `routes` | notices a build that computes other shard keys |
//! | `watch` | notices that a plan is outdated, and records the manifest |
//!
//! `run/recover.rs` starts a run from the plan, and `run/live/catch_up.rs` ends its recovery.

mod judge;
mod partitions;
mod routes;
mod survey;
pub(crate) mod watch;

pub(crate) use judge::{check_dropped_effects, judge};
pub(crate) use routes::{recent_inputs, sample};
pub(crate) use survey::{Survey, survey};
