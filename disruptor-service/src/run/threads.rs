//! Ends the threads of a run.

use std::thread::JoinHandle;
use std::time::Duration;

use super::shared::RunHandle;
use crate::ring::parts::Part;
use crate::ring::ports::Ports;

/// The threads of a run. One that has panicked has already printed its message, so nothing reports that here.
pub(super) struct Threads {
    /// Stops the stages. They get this long to finish the events in the ring, and are then halted.
    pub(super) stop_stages: Box<dyn FnOnce(Duration)>,
    /// The thread that reads the log into the ring. `None` if one of the ring's threads does that.
    pub(super) feeder: Option<JoinHandle<()>>,
    pub(super) snapshots: Option<JoinHandle<()>>,
}

impl Threads {
    /// Ends the snapshots' thread, and waits for it, so that another run can store snapshots. A snapshot that
    /// still lacks the part of some stage is abandoned.
    pub(super) fn stop_snapshots(&mut self, ports: &Ports) {
        ports.send_snapshot_part(Part::StopThread);
        join(self.snapshots.take());
    }

    /// Stops all threads of a run. The stages get `timeout` to finish the events in the ring.
    pub(super) fn stop(self, handle: &RunHandle, timeout: Duration) {
        let ports = &handle.ports;
        ports.is_stopping.set(true);
        handle.ask_feeder(|requests| requests.stop = true);
        (self.stop_stages)(timeout);

        // An effect that is stuck in its handler may still be running. When the handler returns, `has_ended`
        // tells the effect to stop, because the next run handles the remaining calls.
        ports.has_ended.set(true);
        // Wake the waiting threads, so that they notice the end of the run, and fail the queued
        // queries.
        ports.send_snapshot_part(Part::StopThread);
        ports.query_thread.wake();
        ports.channels.changed.notify(usize::MAX);
        for port in &ports.workers {
            port.query_desk.close();
        }
        join(self.snapshots);
        join(self.feeder);
    }
}

fn join(thread: Option<JoinHandle<()>>) {
    if let Some(thread) = thread {
        drop(thread.join());
    }
}
