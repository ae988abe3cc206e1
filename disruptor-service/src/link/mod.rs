//! The connection between the processes of a service.
//!
//! The *main process* has the log, the feeder and the collector. A *stage process* runs some of the stages.
//! All processes share the ring. Everything else that a stage needs goes through a Unix socket, which copies
//! between the [`Ports`](crate::ports::Ports) of a stage process and those of the main process.

pub(crate) mod downlink;
pub(crate) mod message;
pub(crate) mod socket;
pub(crate) mod uplink;

use std::sync::Arc;
use std::time::Duration;

use crate::failure::{Failure, FailureKind};
use downlink::Link;

/// How often a supervisor that waits for other processes checks whether the service has been told to stop.
pub(crate) const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The part that this process has in a run with several processes.
pub(crate) enum Role {
    /// The main process, which creates the ring.
    Main { ring: String, links: Vec<Arc<Link>>, is_stopping: Box<dyn Fn() -> bool> },
    /// A stage process, which attaches to the ring.
    Stages { ring: String },
}

/// Returns the failure that ends the wait for other processes.
pub(crate) fn stopping() -> Failure {
    Failure::new(FailureKind::Process, "the service was stopped before all stages had started")
}
