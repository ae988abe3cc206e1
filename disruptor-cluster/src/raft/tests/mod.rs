//! openraft's test suite for our storage, and a seeded simulation of whole nodes.
//!
//! | module | purpose |
//! |---|---|
//! | `machines` | simulated networks and disks |
//! | `servers` | nodes on those machines, and the invariants |
//! | `simulation` | the faults |
//! | `storage` | openraft's suite |

mod machines;
mod servers;
mod simulation;
mod storage;
