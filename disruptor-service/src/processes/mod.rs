//! Runs the stages of a service in several processes.
//!
//! The *main process* has the log, the feeder and the collector. A *stage process* runs some of the stages.
//! All processes share the ring. Everything else that a stage needs goes through a Unix socket, which copies
//! between the [`Ports`](crate::ports::Ports) of a stage process and those of the main process.
//!
//! Every run has a new ring and new connections. If any process dies, the run ends in all processes, and the
//! next run starts from the last snapshot. So no state ever has to be repaired.
//!
//! | module | job |
//! |---|---|
//! | `socket`, `message` | the socket in the service's directory, and what is sent through it |
//! | `gather`, `link` | in the main process: waits for the stage processes, and exchanges messages with them |
//! | `stage_process`, `uplink` | in a stage process: joins each run, and exchanges messages with the main process |
//! | `ring` | starts the pipeline on the shared ring |
//! | `query` | queries that can be sent to another process |

mod gather;
mod link;
mod message;
mod query;
mod ring;
mod socket;
mod stage_process;
mod uplink;

use std::sync::{Arc, OnceLock};

use crate::ports::Ports;
use link::Link;
use uplink::Uplink;

pub(crate) use gather::{Role, gather};
pub(crate) use query::Queries;
pub use query::Query;
pub use ring::{NotShareable, Starter};

/// The other processes of a run.
#[derive(Default)]
pub(crate) struct Peers {
    /// In the main process: a link for each stage process.
    links: OnceLock<Vec<Arc<Link>>>,
    /// In a stage process: the link to the main process.
    uplink: OnceLock<Uplink>,
}

impl Peers {
    fn links(&self) -> &[Arc<Link>] {
        self.links.get().map_or(&[], Vec::as_slice)
    }

    /// Adds everything to `ports` that the stage processes have sent so far.
    pub(crate) fn receive(&self, ports: &Ports) {
        self.links().iter().for_each(|link| link.receive(ports));
    }

    /// In a stage process, sends what the stages have added to `ports`. A stage calls this before it passes
    /// its slots on, so the main process can receive a slot's outputs by the time that it sees the slot.
    #[inline]
    pub(crate) fn send(&self, ports: &Ports) -> disruptor_pipeline::HandlerResult {
        self.uplink.get().map_or(Ok(()), |uplink| uplink.send_changes(ports))
    }

    /// Returns true in a stage process.
    pub(crate) fn has_main_process(&self) -> bool {
        self.uplink.get().is_some()
    }

    /// Returns true if a stage process runs this stage.
    pub(crate) fn runs(&self, stage: usize) -> bool {
        self.links().iter().any(|link| link.stages.contains(&stage))
    }
}

/// Returns true if a ring has stopped because a process died.
pub(crate) fn is_death(failure: &disruptor_pipeline::Failure) -> bool {
    disruptor_ipc::Died::of(failure).is_some()
}
