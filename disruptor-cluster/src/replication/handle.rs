//! The application's handle of a replicated stream, and the commands that it sends to the node.
//!
//! The node runs on another thread, reads the commands from a queue, and publishes its `Status` and
//! `Details`.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};

use super::{Details, Role, Status, StatusPublisher};
use crate::Error;
use crate::blocking::outside_runtime;

/// A replicated stream on this node. Dropping it stops replication immediately, without a handover.
#[derive(Debug)]
pub struct Replication {
    commands: mpsc::Sender<Command>,
    status: watch::Receiver<Status>,
    details: watch::Sender<Details>,
    runtime: Handle,
    /// Owns the runtime, and is dropped last.
    _cluster: Option<Arc<dyn Debug + Send + Sync>>,
}

/// What the node's thread is asked to do.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Command {
    /// Take over from the leader, within this time.
    Promote(Duration),
    /// Hand over, and stop within this time.
    Stop(Duration),
    /// Like `Stop`, but without a handover, because the replica is about to start again.
    Restart(Duration),
    /// Like `Stop`, and also leave the voters.
    Leave(Duration),
    /// Become the leader with this replica's history, regardless of the other replicas' histories. The value
    /// is the time of the request. It lets the request expire, because a node whose disk hangs may read it
    /// hours later.
    Resolve(tokio::time::Instant),
    /// Check the files beside the stream.
    Scrub,
}

impl Replication {
    /// Returns the handle of a node that runs on this runtime, and the node's ends of its channels.
    pub(crate) fn new(runtime: Handle) -> (Self, mpsc::Receiver<Command>, StatusPublisher) {
        let (commands, received) = mpsc::channel(16);
        let status_publisher = StatusPublisher::default();
        let this = Self {
            commands,
            status: status_publisher.status.subscribe(),
            details: status_publisher.details.clone(),
            runtime,
            _cluster: None,
        };
        (this, received, status_publisher)
    }

    /// Makes the handle keep the cluster alive, because the cluster owns the runtime.
    pub(crate) fn keeping(self, cluster: Arc<dyn Debug + Send + Sync>) -> Self {
        Self { _cluster: Some(cluster), ..self }
    }

    /// Runs `call` on the node's runtime, and waits for the result. Tokio forbids that inside another
    /// runtime, so `outside_runtime` uses a separate thread in that case.
    fn block_on<T: Send>(&self, call: impl AsyncFnOnce() -> T + Send) -> T {
        outside_runtime(|| self.runtime.block_on(call()))
    }

    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Returns the current role, without copying the status.
    #[must_use]
    pub fn role(&self) -> Role {
        self.status.borrow().role
    }

    /// Returns further details of the current status.
    #[must_use]
    pub fn details(&self) -> Details {
        self.details.borrow().clone()
    }

    /// Returns [`Details::is_available`] without copying the other details.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.details.borrow().is_available
    }

    /// Makes this replica's history authoritative, and makes this node the leader and only voter. Other
    /// replicas move conflicting events aside. Use this when too many replicas are permanently lost, or when
    /// the replicas have diverged. The call returns immediately, and the node keeps trying
    /// for 15 s.
    pub fn ask_to_resolve(&self) {
        // Set the flag here, so that `is_resolving` is true as soon as this call returns. The node clears it
        // when the attempt ends. If the command can't be queued, there is no attempt, so clear it again.
        self.details.send_modify(|details| details.is_resolving = true);
        if self.commands.try_send(Command::Resolve(tokio::time::Instant::now())).is_err() {
            self.details.send_modify(|details| details.is_resolving = false);
        }
    }

    /// Makes the replica check and repair the files that it keeps beside the stream. A
    /// [`Scrub`](disruptor_engine::Scrub) checks the stream itself. The call returns immediately, and
    /// [`Details::scrubbed_at`] shows its success.
    pub fn scrub(&self) {
        // Skip the scrub if other commands are waiting. A later call of `scrub` makes up for it.
        if self.commands.capacity() == self.commands.max_capacity() {
            let _ = self.commands.try_send(Command::Scrub);
        }
    }

    /// Whether the node is still trying to [resolve](Self::ask_to_resolve). The attempt succeeded if the node
    /// is the leader afterwards.
    #[must_use]
    pub fn is_resolving(&self) -> bool {
        self.details.borrow().is_resolving
    }

    /// Waits until the status satisfies `check`, for at most `limit`. Returns the last status in both cases.
    pub fn wait(&self, limit: Duration, check: impl FnMut(&Status) -> bool + Send) -> Status {
        let mut changes = self.status.clone();
        self.block_on(async || drop(tokio::time::timeout(limit, changes.wait_for(check)).await));
        self.status()
    }

    /// Begins a [promotion](Self::promote), and returns at once. The [status](Self::status) shows the result.
    pub fn ask_to_lead(&self, limit: Duration) {
        // Do nothing if this node already leads. A queued command might be read only after a later handover,
        // and would then make the node take back the leadership.
        if self.status.borrow().role == Role::Leader {
            return;
        }
        // Ignore a failure to send:
        // - If the queue is full, it already has a command to lead or to stop. (`Scrub` commands can't fill
        //   it, because `scrub` sends only to an empty queue.)
        // - If the node's thread has exited, the node can't lead anyway.
        let _ = self.commands.try_send(Command::Promote(limit));
    }

    /// Makes this node the leader. The current leader finishes the events that it has accepted, and then
    /// hands over.
    ///
    /// # Errors
    /// Returns [`Error::Promotion`] if this node doesn't lead after `limit`.
    pub fn promote(&self, limit: Duration) -> Result<(), Error> {
        self.ask_to_lead(limit);
        self.wait(limit, |status| status.role == Role::Leader).promoted(limit)
    }

    /// Stops replication. A leader first finishes the events that it has accepted, and hands over to another
    /// node. Returns false on timeout.
    #[must_use]
    pub fn stop(self, limit: Duration) -> bool {
        self.send_and_wait_until_stopped(Command::Stop(limit), limit)
    }

    /// Like [`stop`](Self::stop), for a replica that you [start](Self::start) again at once with other
    /// options. A leader doesn't hand over to another node: the others wait up to 5 s for its return.
    #[must_use]
    pub fn stop_for_restart(self, limit: Duration) -> bool {
        self.send_and_wait_until_stopped(Command::Restart(limit), limit)
    }

    /// Like [`stop`](Self::stop), but permanent: this node is removed from the [voters](Details::voters).
    /// Returns false unless it is removed and stops within `limit`.
    #[must_use]
    pub fn leave(self, limit: Duration) -> bool {
        let start = Instant::now();
        let has_stopped = self.send_and_wait_until_stopped(Command::Leave(limit), limit);
        // `has_stopped` alone doesn't prove the removal: a replica that can't be removed keeps trying until
        // `limit`, and then stops too. Only a stop before `limit` shows that it was removed.
        has_stopped && start.elapsed() < limit
    }

    /// Sends a command that stops the node, and returns whether it has stopped within a second after `limit`.
    fn send_and_wait_until_stopped(self, command: Command, limit: Duration) -> bool {
        let mut status = self.status.clone();
        let stopped = async {
            // A thread that has exited needs no command.
            let _ = self.commands.send(command).await;
            // The node drops the status's sender when it stops.
            while status.changed().await.is_ok() {}
        };
        // The node itself may work until `limit`, and needs a moment to exit after that.
        let max_wait = limit.saturating_add(Duration::from_secs(1));
        self.block_on(async || tokio::time::timeout(max_wait, stopped).await.is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_can_be_stopped_without_a_limit() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("built");
        for stop in [Replication::stop, Replication::stop_for_restart, Replication::leave] {
            let (replication, commands, status_publisher) = Replication::new(runtime.handle().clone());
            drop(commands);
            drop(status_publisher);
            assert!(stop(replication, Duration::MAX));
        }
    }
}
