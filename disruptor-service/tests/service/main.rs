//! Services in one process.

mod bank;
mod calls;
mod changes;
mod checked;
mod clients;
mod connection;
mod context;
mod effects;
mod failures;
mod follow_ups;
mod recovery;
mod replay;
mod replication;
mod retries;
mod simulation;
mod standby;
mod timers;
