//! Ends the threads of a run. A *run* lasts from a service's recovery until it fails or stops. Its `Ports`
//! are the flags and queues that these threads share.

use std::thread::JoinHandle;
use std::time::Duration;

use super::shared::RunHandle;
use crate::ring::parts::Part;
use crate::ring::ports::Ports;

/// The threads of a run. One that has panicked has already printed its message, so nothing reports that here.
pub(super) struct Threads {
    /// Stops the stages. They get this long to finish the events in the ring, and are then halted.
    pub(super) stages: Box<dyn FnOnce(Duration)>,
    /// The thread that reads the log into the ring. `None` if one of the ring's threads does that.
    pub(super) feeder: Option<JoinHandle<()>>,
    pub(super) snapshots: Option<JoinHandle<()>>,
}

impl Threads {
    /// Ends the snapshots' thread, and waits for it, so that another run can store snapshots. A snapshot that
    /// still lacks the part of some stage is abandoned.
    pub(super) fn stop_snapshots(&mut self, ports: &Ports) {
        // Stages send their parts of a snapshot to that thread, and `End` tells it to exit.
        ports.contribute(Part::End);
        join(self.snapshots.take());
    }

    /// Stops all threads of a run. The stages get `timeout` to finish the events in the ring.
    pub(super) fn stop(self, handle: &RunHandle, timeout: Duration) {
        let ports = &handle.ports;
        // The flag ends the threads' waiting loops, and the request makes the feeder stop reading the log.
        ports.is_stopping.set(true);
        handle.ask(|requests| requests.stop = true);
        let stop_stages = self.stages;
        stop_stages(timeout);

        // A stage that is stuck may still be running. This flag keeps an effect from handling further calls,
        // because another run may begin now.
        ports.has_ended.set(true);
        end_waits(ports);
        join(self.snapshots);
        join(self.feeder);
    }
}

/// Wakes the threads that wait for snapshots, queries or channels, so that they notice the end of the run,
/// and fails the queries that are still queued.
fn end_waits(ports: &Ports) {
    ports.contribute(Part::End);
    ports.queries.wake();
    ports.channels.changed.notify(usize::MAX);
    // A worker's desk is where queries wait for its state.
    for port in &ports.workers {
        port.desk.close();
    }
}

fn join(thread: Option<JoinHandle<()>>) {
    if let Some(thread) = thread {
        drop(thread.join());
    }
}
