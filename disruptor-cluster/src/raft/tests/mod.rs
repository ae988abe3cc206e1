//! openraft's test suite for our storage, and a seeded simulation of whole nodes.
//!
//! | module | purpose |
//! |---|---|
//! | `copies` | a majority returns on copies that lack the last events |
//! | `from_nats` | replicas that a cluster on NATS wrote |
//! | `greetings` | which refusals make a node take a new id |
//! | `large` | the largest entries leave the thread of all groups free for pings |
//! | `machines` | simulated networks and disks |
//! | `seeded` | a process for each seed, so that it repeats exactly |
//! | `seeds` | nodes without peers found one cluster |
//! | `servers` | nodes on those machines, and the invariants |
//! | `simulation` | the faults |
//! | `storage` | openraft's suite, and a replica's files |

mod copies;
mod from_nats;
mod greetings;
mod large;
mod machines;
mod seeded;
mod seeds;
mod servers;
mod simulation;
mod storage;
