//! This server's replica of a service, and the service's outputs.

mod acceptance;
pub(super) mod backfill;
pub(super) mod channels;
mod keeper;
pub(super) mod outputs_gap;
mod stage_progress;

pub(super) use keeper::Keeper;
pub(crate) use stage_progress::export_groups;
