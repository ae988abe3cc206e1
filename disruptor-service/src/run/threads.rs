//! Ends the threads of a run.

use std::thread::JoinHandle;
use std::time::Duration;

use super::shared::RunHandle;
use crate::ring::parts::Part;
use crate::ring::ports::Ports;

/// The threads of a run. One that has panicked has already printed its message, so nothing reports that here.
pub(super) struct Threads {
    /// Lets the stages finish their slots for this long, and then halts them.
    pub(super) stages: Box<dyn FnOnce(Duration)>,
    /// `None` if it is one of the ring's threads.
    pub(super) feeder: Option<JoinHandle<()>>,
    pub(super) snapshots: Option<JoinHandle<()>>,
}

impl Threads {
    /// Ends the snapshots' thread, and waits for it, so that another run can store snapshots. A snapshot that
    /// still lacks the part of some stage is abandoned.
    pub(super) fn stop_snapshots(&mut self, ports: &Ports) {
        ports.contribute(Part::End);
        join(self.snapshots.take());
    }

    /// Stops all threads of a run. The stages get `timeout` to finish their slots.
    pub(super) fn stop(self, handle: &RunHandle, timeout: Duration) {
        let ports = &handle.ports;
        ports.is_stopping.set(true);
        handle.ask(|requests| requests.stop = true);
        let stop_stages = self.stages;
        stop_stages(timeout);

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
    for port in &ports.workers {
        port.desk.close();
    }
}

fn join(thread: Option<JoinHandle<()>>) {
    if let Some(thread) = thread {
        drop(thread.join());
    }
}
