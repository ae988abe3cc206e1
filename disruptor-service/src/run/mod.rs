//! The threads of a service.
//!
//! No state in memory outlives its run, so a stage that panicked can't corrupt the next run.
//!
//! | thread | job |
//! |---|---|
//! | supervisor | starts and ends runs; on the leader, writes the service's own entries and calls |
//! | feeder | reads entries from the log into the ring; with few cores, it also runs the stages |
//! | snapshots | saves the frozen states |
//! | replay | on the leader, computes large states again for one snapshot |
//! | queries | runs queries while their stage is idle |
//! | to-NAME | on the leader, brings the messages of one channel to their receiver |
//!
//! | module | contents |
//! |---|---|
//! | `supervisor`, `failed` | one run after the other, and the wait after a failure |
//! | `recover`, `gather` | the start of a run, and its wait for other processes |
//! | `live`, `threads` | one run from its catch-up to its end |
//! | `feeder`, `pace` | the way from the log into the ring |
//! | `leader`, `couriers` | what the live leader writes by itself, and sends to other services |
//! | `snapshots`, `replayed_states` | the thread that writes snapshots |
//! | `effects`, `checks` | the positions of effects, and whether a skip would undo anything |
//! | `shared` | what the service's handles share with these threads |

pub(crate) mod checks;
pub(crate) mod couriers;
mod effects;
mod failed;
mod feeder;
#[cfg(all(feature = "processes", target_os = "linux"))]
mod gather;
mod leader;
mod live;
mod pace;
mod recover;
mod replayed_states;
pub(crate) mod shared;
mod snapshots;
mod supervisor;
mod threads;

pub(crate) use supervisor::supervise;
