//! The state of a group's task during one run, and what that task waits for.
//!
//! A *group* is the Raft group of one stream, and its task drives this node's replica. A *run* lasts from the
//! opening of the replica's files to their closing. In each *turn*, the task wakes up and polls its *host*,
//! the application that uses the stream. A *job* is blocking work on another thread. *Wishes* are an
//! operator's pending requests. To *resolve* is to restart the group with this replica as its only voter, in
//! a new Raft log, or *history*, that replaces those of the other replicas.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::lock;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::{Group, Next};
use crate::raft::formats::types::{DiskId, ReplicaId, Types, next_index};
use crate::raft::running::node::Node;
use crate::raft::running::replica::{Order, Replica};
use crate::raft::storage::store::{Repair, Store};
use crate::replication::Task;

/// For how long a group counts as active.
const ACTIVE_TIME: Duration = Duration::from_millis(300);

pub(super) struct Run<'a> {
    node: &'a Node,
    pub(super) store: &'a Store,
    pub(super) replica: Arc<Replica>,
    orders: mpsc::UnboundedReceiver<Order>,
    disk: watch::Receiver<DiskId>,
    metrics: WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    /// Whether the run has begun a history of its own.
    pub(super) has_resolved: bool,
    pub(super) is_restored: bool,
    /// Since when the host has had a problem.
    pub(super) host_problem: Option<Instant>,
    /// Why the stream refuses events. The stream outlasts a leadership in which it hasn't served.
    pub(super) refusal: Option<String>,
    /// The index after the log's last entry at the last turn.
    known_end: u64,
    active_until: Instant,
    resolving: Option<Task>,
    /// Waits until the stream's damage can be repaired.
    pub(super) healing: Option<Task>,
    tasks: Vec<Task>,
}

/// Takes the replica out of service when the run ends, even if a panic of the host ends it.
impl Drop for Run<'_> {
    fn drop(&mut self) {
        self.node.replicas.remove(&self.replica);
        // `None` tells the other tasks that the run is ending.
        self.replica.is_serving.send_replace(None);
        // From here on, the state machine refuses entries.
        self.replica.machine.state().is_closed = true;
        // Let the stream close without waiting for its uncommitted events.
        self.replica.machine.stream.detach();
    }
}

impl<'a> Run<'a> {
    /// Makes the replica known to its node, until the run is dropped.
    pub(super) fn new(
        node: &'a Node,
        store: &'a Store,
        replica: Arc<Replica>,
        orders: mpsc::UnboundedReceiver<Order>,
        disk: watch::Receiver<DiskId>,
    ) -> Self {
        node.replicas.insert(Arc::clone(&replica));
        Self {
            node,
            store,
            metrics: replica.raft.server_metrics(),
            replica,
            orders,
            disk,
            has_resolved: false,
            is_restored: false,
            host_problem: None,
            refusal: None,
            known_end: 0,
            active_until: Instant::now() + ACTIVE_TIME,
            resolving: None,
            healing: None,
            tasks: Vec::new(),
        }
    }

    /// Runs a task until the run ends.
    pub(super) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.push(Task(tokio::spawn(task)));
    }

    /// Whether the stream matches the applied Raft entries: at least one is applied, no catch-up is
    /// unfinished, and the stream's committed events end exactly where the applied ones do. A *catch-up*
    /// copies the leader's data in place of entries. `installing` and `is_partial` both show an unfinished
    /// one.
    fn is_whole(&self) -> bool {
        let state = self.store.machine.state();
        state.applied.last.is_some()
            && state.installing.is_none()
            && !state.is_partial
            && state.applied.next == self.store.stream.committed()
    }

    /// Makes the stream refuse events for this reason, or accept them again if it is `None`.
    ///
    /// A job that reads the stream holds the lock `source` while it waits for the disk. This function then
    /// does nothing instead of blocking, so the caller must repeat the call in every turn.
    pub(super) fn refuse_events(&mut self, reason: Option<String>) {
        if reason != self.refusal
            && let Ok(source) = self.replica.machine.source.try_lock()
        {
            // `source` is `None` once the stream is closed.
            if let Some(source) = &*source {
                source.refuse_events(reason.clone());
            }
            self.refusal = reason;
        }
    }

    /// Makes the group's loop run at the active rate, instead of the idle one, for the next `ACTIVE_TIME`.
    pub(super) fn hurry(&mut self) {
        self.active_until = Instant::now() + ACTIVE_TIME;
    }

    /// Calls [`hurry`](Self::hurry) if the log's end has changed since the last turn.
    fn hurry_if_log_changed(&mut self) {
        let end = next_index(self.store.machine.log.state().last());
        if end != self.known_end {
            self.known_end = end;
            self.hurry();
        }
    }

    /// Whether the run has begun, or `hurry` was called, within [`ACTIVE_TIME`].
    fn is_active(&self) -> bool {
        Instant::now() < self.active_until
    }

    /// Returns how the run ends after openraft has stopped. Usually, the result is openraft's error.
    fn failure(&self) -> io::Result<Next> {
        // A catch-up sets `restart_at` if the leader's oldest event comes after this stream's end. The
        // replica can't fill that gap, so it moves its stream aside, and opens an empty one that begins at
        // `first`.
        if let Some(first) = self.replica.machine.state().restart_at {
            return Ok(Next::Open(Repair::Restart(first)));
        }
        let cause = self.replica.raft.metrics().borrow_watched().running_state.clone().err();
        Err(io::Error::other(
            cause.map_or("Raft has stopped".to_owned(), |cause| format!("replication has failed {cause}")),
        ))
    }
}

/// Why a group's task has woken up.
pub(super) enum Woken {
    Turn,
    HandOver(ReplicaId),
    End(io::Result<Next>),
}

impl Group {
    /// Calls `Host::restored`, once in each run, as soon as the stream has the notes and states that belong
    /// to its events.
    pub(super) async fn report_restored(&mut self, run: &mut Run<'_>, has_caught_up: bool) {
        if run.is_restored || !self.host_has_stream || !run.is_whole() {
            return;
        }
        // After a crash, a consumer's saved state can include events that aren't committed again yet. Wait
        // for those events, but only until the replica has caught up with the leader.
        if !has_caught_up && run.store.machine.stream.has_state_ahead() {
            return;
        }
        self.with_host(|host| host.restored()).await;
        run.is_restored = true;
        run.hurry();
    }

    /// Acts on what an operator has asked for.
    fn pursue_wishes(&mut self, run: &mut Run<'_>) {
        self.forget_expired_wishes();
        self.start_or_cancel_resolve(run);
        if self.wishes.scrub {
            self.wishes.scrub = false;
            self.begin_scrub(Arc::clone(&run.replica));
        }
    }

    /// Forgets a request to promote or to resolve once its deadline has passed.
    fn forget_expired_wishes(&mut self) {
        self.wishes.promote.take_if(|deadline| Instant::now() >= *deadline);
        self.wishes.resolve.take_if(|deadline| Instant::now() >= *deadline);
    }

    /// Starts the task for a requested resolve, which makes this replica the only voter of a new history.
    /// Cancels the task once the request is gone.
    fn start_or_cancel_resolve(&self, run: &mut Run<'_>) {
        if self.wishes.resolve.is_none() {
            // Dropping the task cancels it.
            run.resolving = None;
            return;
        }
        if run.resolving.is_some() || run.has_resolved {
            return;
        }
        let replica = Arc::clone(&run.replica);
        let node = Arc::clone(&self.node);
        // The error is dropped. If the resolve fails, the status shows that this node doesn't lead.
        run.resolving = Some(Task(tokio::spawn(async move { drop(replica.resolve(&node).await) })));
    }

    /// Starts a job that checks and repairs the files that the replica keeps beside the stream, such as its
    /// checkpoint.
    fn begin_scrub(&self, replica: Arc<Replica>) {
        let details = self.status_publisher.details.clone();
        let site = Arc::clone(&self.site);
        let host = Arc::clone(&self.host);
        self.node.endpoint.world.run(Box::new(move || {
            let mut report = |repair: String| {
                details.send_modify(|details| details.add_repair(&repair));
                lock(&host).log(&repair);
            };
            let began = std::time::Instant::now();
            let is_log_damaged = site.scrub(&replica.machine, &mut report);
            match is_log_damaged {
                // Only opening the replica repairs Raft's log. That needs no special `Repair`.
                Ok(true) => replica.order(Order::Reopen(Repair::Nothing)),
                Ok(false) => details.send_modify(|details| {
                    // Keep the later time, because checks can overlap, and an earlier one may end last.
                    details.scrubbed_at = details.scrubbed_at.max(Some(began));
                    details.scrub_failure = None;
                }),
                Err(error) => details.send_modify(|details| details.scrub_failure = Some(error.to_string())),
            }
        }));
    }

    /// Acts on the operator's wishes, and then waits for the next turn, an order to hand over, or something
    /// that ends the run. The turns are frequent while the group is active, and rare while it is idle.
    pub(super) async fn wait(&mut self, run: &mut Run<'_>) -> Woken {
        self.pursue_wishes(run);
        run.hurry_if_log_changed();
        let is_active = run.is_active();
        let turns = &run.node.turns;
        // The node counts this group as active during the wait. The more groups are active, the longer
        // `active_interval` is.
        let _active = is_active.then(|| turns.count_as_active());
        let interval = if is_active { turns.active_interval() } else { turns.idle_interval() };
        let turn = turns.next(interval);
        tokio::select! {
            biased;
            // Read no more commands once a stop is requested. The channel may be closed by then, and `recv`
            // would always be ready.
            command = self.commands.recv(), if self.wishes.stop.is_none() => {
                self.handle_command(command);
                Woken::Turn
            }
            Some(order) = run.orders.recv() => match order {
                Order::Reopen(repair) => Woken::End(Ok(Next::Open(repair))),
                Order::HandOver(to) => Woken::HandOver(to),
            },
            // The disk has turned out to be a copy, and has taken a new id.
            _ = run.disk.changed() => Woken::End(Ok(Next::Open(Repair::Nothing))),
            changed = run.metrics.changed() => match changed {
                Ok(()) => Woken::Turn,
                // openraft has stopped.
                Err(_) => Woken::End(run.failure()),
            },
            // Activity in the log wakes an idle group. An active one has its next turn soon anyway.
            () = run.store.machine.log.activity().group.notified(), if !is_active => {
                run.hurry();
                Woken::Turn
            }
            () = sleep_until(turn) => Woken::Turn,
        }
    }
}
