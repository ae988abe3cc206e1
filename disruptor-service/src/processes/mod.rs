//! Runs the stages of a service in several processes. [`link`](crate::ring::link) connects the processes.
//!
//! Every run has a new ring and new connections. If any process dies, the run ends in all processes, and the
//! next run starts from the last snapshot. So no state ever has to be repaired.
//!
//! | module | contents |
//! |---|---|
//! | `ring` | starts the stages on a ring in shared memory |
//! | `stage_process` | a process that only runs stages |
//! | `query` | queries that can be sent to such a process |

mod query;
mod ring;
mod stage_process;

pub use query::Query;
pub use ring::{NotShareable, Starter};
