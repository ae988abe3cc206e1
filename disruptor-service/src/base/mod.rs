//! What all other folders share. Nothing here depends on the rest of the crate.
//!
//! | module | contents |
//! |---|---|
//! | `declaration` | the traits that `disruptor!` implements for a service |
//! | `failure`, `error` | why a service has stopped, and why a call or a command has failed |
//! | `status`, `skip` | what a service reports about itself |
//! | `identity`, `session` | who has made a call, and in which session |
//! | `slot`, `stamp` | the events of the ring, and an entry's sequence and time |
//! | `allowance` | a table's part of the memory budget |
//! | `sync`, `relaxed` | locks, wake-ups, panics and clocks; values that guard no other data |

pub(crate) mod allowance;
pub(crate) mod declaration;
pub(crate) mod error;
pub(crate) mod failure;
pub(crate) mod identity;
pub(crate) mod partition;
pub(crate) mod relaxed;
pub(crate) mod session;
pub(crate) mod skip;
pub(crate) mod slot;
pub(crate) mod stamp;
pub(crate) mod status;
pub(crate) mod sync;
