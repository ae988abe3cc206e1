//! openraft's test suite for our storage, and a seeded simulation of whole nodes.
//!
//! | module | purpose |
//! |---|---|
//! | `machines` | simulated networks and disks |
//! | `seeded` | a process for each seed, so that it repeats exactly |
//! | `servers` | nodes on those machines, and the invariants |
//! | `simulation` | the faults |
//! | `storage` | openraft's suite |

mod machines;
mod seeded;
mod servers;
mod simulation;
mod storage;
