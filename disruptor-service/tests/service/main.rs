//! Services in one process.

mod bank;
mod builds;
mod calls;
mod changes;
mod channels;
mod clients;
mod codec;
mod connection;
mod context;
mod contract;
mod effects;
mod failures;
mod follow_ups;
mod large_states;
mod recovery;
mod refusals;
mod replay;
mod replication;
mod retention;
mod retries;
mod sessions;
mod simulation;
mod standby;
mod timers;
mod upgrades;
mod voters;
