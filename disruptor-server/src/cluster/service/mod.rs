//! This server's replica of a service. The log is replicated like any pipeline. The outputs aren't, because
//! every replica computes them, so most of this module keeps the outputs right.
//!
//! | module | purpose |
//! |---|---|
//! | `keeper` | checks the outputs against the log, and then lets the service run; start reading here |
//! | `origin`, `acceptance` | the files that say whether the outputs belong to the log |
//! | `repair` | closes the outputs, mends or replaces them, and opens them again |
//! | `backfill` | copies older outputs to a new replica |
//! | `outputs_gap` | fills a gap in damaged outputs |
//! | `stage_progress` | replicates the progress of the stages that read the outputs |
//! | `builds` | lets the leader learn each voter's build |
//! | `channels` | carries messages to the leader of another service |

mod acceptance;
mod backfill;
pub(super) mod builds;
mod channels;
mod keeper;
mod origin;
mod outputs_gap;
mod repair;
mod stage_progress;

pub(super) use channels::relay;
pub(super) use keeper::Keeper;
pub(super) use origin::forget_origin;
pub(crate) use stage_progress::export_groups;
pub(super) use stage_progress::remove_progress_notes;

type Result<T = (), E = disruptor_engine::BoxError> = std::result::Result<T, E>;
