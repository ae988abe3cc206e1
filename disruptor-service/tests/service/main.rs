//! Services in one process.

mod bank;
mod calls;
mod context;
mod effects;
mod failures;
mod recovery;
mod replay;
mod simulation;
mod standby;
