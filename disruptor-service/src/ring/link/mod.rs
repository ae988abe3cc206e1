//! The connection between the processes of a service.
//!
//! All processes share the ring. Everything else that a stage needs is sent over a Unix socket, which keeps
//! the [`Ports`](crate::ring::ports::Ports) of a stage process in sync with the main process's ports.
//!
//! | module | contents |
//! |---|---|
//! | `message`, `socket` | what is sent, and how the processes find each other |
//! | `downlink` | the main process's end |
//! | `uplink` | a stage process's end |
//! | `lease` | how the effects of a stage process renew the leader's lease |

pub(crate) mod downlink;
mod lease;
pub(crate) mod message;
pub(crate) mod socket;
pub(crate) mod uplink;

use std::sync::Arc;
use std::time::Duration;

use downlink::Link;

use crate::base::failure::{Failure, FailureKind};

/// While a supervisor waits for other processes, it checks for a stop request at this interval.
pub(crate) const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// This process's role in a run with several processes.
pub(crate) enum Role {
    /// The main process, which owns the log, creates the ring, and runs the feeder and the collector.
    Main { ring: String, links: Vec<Arc<Link>>, is_stopping: Box<dyn Fn() -> bool> },
    /// A stage process, which attaches to the ring, and only runs some of the stages.
    Stages { ring: String },
}

/// Returns the failure to report if the service is told to stop while it waits for other processes to start.
pub(crate) fn stopping() -> Failure {
    Failure::new(FailureKind::Process, "the service was stopped before all stages had started")
}
