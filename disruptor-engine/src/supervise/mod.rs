//! The supervisor that runs durable agents and the stages of a server.
//!
//! A [`Supervisor`] feeds a [`Task`] from a named [`Consumer`](crate::Consumer). It keeps these rules:
//!
//! - Every event before the position is [counted](Counts), and the counts are stored with the position.
//! - A position is stored only after the task's effects are durable, and a snapshot only after its position.
//! - A stateful task resumes from its snapshot, or replays the log. The task [halts](Failure::Halt) if it
//!   can't load a snapshot or decode an event. Neither is ever skipped.
//! - Failures are retried according to a [`Retry`] policy. In-memory agents use the same policy.
//!
//! Most programs use [`Engine`](crate::Engine) instead, and need only [`Backoff`] and [`Status`] from this
//! module.

mod batch;
mod checkpoint;
mod park;
mod progress;
mod retry;
mod state;
mod status;
mod step;
mod supervisor;
mod task;
mod usage;
mod window;

pub use crate::latency::{Latency, LatencyHistogram};
pub use park::Parking;
pub use progress::Progress;
pub use retry::{Failure, Retry};
pub(crate) use retry::{catch, catch_panic};
pub use status::{AgentState, Status};
pub use step::Step;
pub use supervisor::Supervisor;
pub use task::{Plan, Report, Taken, Task};
pub(crate) use usage::ThreadFiles;
pub use usage::{ProcessUsage, ThreadUsage};

pub use crate::backoff::Backoff;
pub use crate::registry::Counts;
