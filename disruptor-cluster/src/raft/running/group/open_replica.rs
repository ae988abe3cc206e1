//! The state of a group's task during one run, and what that task waits for.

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
use crate::raft::running::replica::{Order, Phase, Replica};
use crate::raft::storage::store::{Repair, Store};
use crate::replication::Task;

/// For how long a group counts as active after it has started, or something has happened in it.
const ACTIVE_TIME: Duration = Duration::from_millis(300);

/// A replica during one run, which lasts from the opening of its files to their closing.
pub(super) struct OpenReplica<'a> {
    node: &'a Node,
    pub(super) store: &'a Store,
    pub(super) replica: Arc<Replica>,
    orders: mpsc::UnboundedReceiver<Order>,
    disk_id: watch::Receiver<DiskId>,
    metrics: WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    /// Set if the run has begun a history of its own, until the replica serves. Meanwhile, a pending request
    /// to resolve begins no second history.
    pub(super) has_new_history: bool,
    /// Whether the host was told that the replica has the data that goes with its events, such as the
    /// consumers' saved states. Until then, the replica counts as catching up.
    pub(super) is_restored: bool,
    pub(super) host_problem_since: Option<Instant>,
    /// Why the stream refuses events. The stream outlasts a leadership in which it hasn't served.
    pub(super) refusal: Option<String>,
    /// The index after the log's last entry at the last turn.
    last_seen_log_end: u64,
    active_until: Instant,
    resolve_task: Option<Task>,
    /// Waits until the stream's damage can be repaired.
    pub(super) cure_search: Option<Task>,
    tasks: Vec<Task>,
}

/// Takes the replica out of service when the run ends, even if a panic of the host ends it.
impl Drop for OpenReplica<'_> {
    fn drop(&mut self) {
        self.node.replicas.remove(&self.replica);
        self.replica.phase.send_replace(Phase::Closing);
        // From here on, the state machine refuses entries.
        self.replica.machine.state().is_closed = true;
        // Let the stream close without waiting for its uncommitted events.
        self.replica.machine.stream.detach();
    }
}

impl<'a> OpenReplica<'a> {
    /// Makes the replica known to its node, until the run is dropped.
    pub(super) fn new(
        node: &'a Node,
        store: &'a Store,
        replica: Arc<Replica>,
        orders: mpsc::UnboundedReceiver<Order>,
        disk_id: watch::Receiver<DiskId>,
    ) -> Self {
        node.replicas.insert(Arc::clone(&replica));
        Self {
            node,
            store,
            metrics: replica.raft.server_metrics(),
            replica,
            orders,
            disk_id,
            has_new_history: false,
            is_restored: false,
            host_problem_since: None,
            refusal: None,
            last_seen_log_end: 0,
            active_until: Instant::now() + ACTIVE_TIME,
            resolve_task: None,
            cure_search: None,
            tasks: Vec::new(),
        }
    }

    /// Runs a task until the run ends.
    pub(super) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.push(Task(tokio::spawn(task)));
    }

    /// Whether the stream's committed events are exactly the events of the applied Raft entries. Returns
    /// false before the first entry is applied, and during an unfinished copy of the leader's stream.
    fn stream_matches_applied_entries(&self) -> bool {
        let state = self.store.machine.state();
        let has_applied = state.applied.last.is_some();
        let is_copying_stream = state.copying_up_to.is_some() || state.is_mid_catch_up;
        has_applied && !is_copying_stream && state.applied.next == self.store.stream.committed()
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

    /// Returns how the run ends after openraft has stopped. Usually, the result is openraft's error.
    fn outcome_after_raft_stop(&self) -> io::Result<Next> {
        // While copying from the leader, the replica may have found that its own events end before `first`,
        // the leader's oldest event. It can't fill that gap, so it moves its stream aside, and opens an empty
        // one that begins at `first`.
        if let Some(first) = self.replica.machine.state().must_replace_stream_at {
            return Ok(Next::Open(Repair::ReplaceStream(first)));
        }
        let running_state = self.replica.raft.metrics().borrow_watched().running_state.clone();
        match running_state {
            Err(cause) => Err(io::Error::other(format!("replication has failed {cause}"))),
            Ok(_) => Err(io::Error::other("Raft has stopped")),
        }
    }
}

/// Why a group's task has woken up.
pub(super) enum Woken {
    Turn,
    HandOver(ReplicaId),
    End(io::Result<Next>),
}

impl Group {
    /// Calls `Host::restored` as soon as the stream has the consumers' saved states and the notes that belong
    /// to its events. Does so at most once in each run.
    ///
    /// `has_caught_up` says whether this replica has all of the leader's events.
    pub(super) async fn tell_host_once_restored(&mut self, open: &mut OpenReplica<'_>, has_caught_up: bool) {
        if open.is_restored || !self.host_has_stream || !open.stream_matches_applied_entries() {
            return;
        }
        // After a crash, a consumer's saved state can be ahead of the stream's committed events. Wait until
        // the missing events are committed again, or until the replica has caught up with the leader.
        if !has_caught_up && open.store.machine.stream.has_state_ahead() {
            return;
        }
        self.with_host(|host| host.restored()).await;
        open.is_restored = true;
        open.hurry();
    }

    /// Starts a job that checks and repairs the files that the replica keeps beside the stream, such as its
    /// checkpoint.
    fn begin_scrub(&self, replica: Arc<Replica>) {
        let details = self.status_publisher.details.clone();
        let replica_directory = Arc::clone(&self.replica_directory);
        let host = Arc::clone(&self.host);
        self.node.endpoint.world.run(Box::new(move || {
            let mut report_repair = |repair: String| {
                details.send_modify(|details| details.add_repair(&repair));
                lock(&host).log(&repair);
            };
            let began = std::time::Instant::now();
            match replica_directory.scrub(&replica.machine, &mut report_repair) {
                // `true` means that Raft's log is damaged. Reopening the replica is enough to repair the log.
                Ok(true) => replica.order(Order::Reopen(Repair::Nothing)),
                Ok(false) => details.send_modify(|details| {
                    // A scrub that began after this one may have ended already, so keep the later time.
                    details.scrubbed_at = details.scrubbed_at.max(Some(began));
                    details.scrub_failure = None;
                }),
                Err(error) => details.send_modify(|details| details.scrub_failure = Some(error.to_string())),
            }
        }));
    }

    /// Acts on the operator's pending requests, and then waits until the group has something to do:
    ///
    /// - `Woken::Turn`: run the next pass of the group's loop.
    /// - `Woken::HandOver`: hand over the leadership.
    /// - `Woken::End`: close the replica's files.
    pub(super) async fn wait(&mut self, open: &mut OpenReplica<'_>) -> Woken {
        for wish in [&mut self.wishes.promote, &mut self.wishes.resolve] {
            wish.take_if(|deadline| Instant::now() >= *deadline);
        }
        if self.wishes.resolve.is_none() {
            open.resolve_task = None;
        } else if open.resolve_task.is_none() && !open.has_new_history {
            let replica = Arc::clone(&open.replica);
            let node = Arc::clone(&self.node);
            // After an error, the status shows that this node doesn't lead.
            open.resolve_task = Some(Task(tokio::spawn(async move { drop(replica.resolve(&node).await) })));
        }
        if std::mem::take(&mut self.wishes.scrub) {
            self.begin_scrub(Arc::clone(&open.replica));
        }
        let log_end = next_index(open.store.machine.log.state().last());
        if std::mem::replace(&mut open.last_seen_log_end, log_end) != log_end {
            open.hurry();
        }
        let is_active = Instant::now() < open.active_until;
        let turns = &open.node.turns;
        // An active group wakes often, and an idle one rarely. `active_interval` grows with the number of
        // active groups on this node, and the guard `_active` adds this group to that number.
        let _active = is_active.then(|| turns.count_as_active());
        let interval = if is_active { turns.active_interval() } else { turns.idle_interval() };
        let turn_at = turns.next_turn_at(interval);
        tokio::select! {
            biased;
            // Read no more commands once a stop is requested. The channel may be closed by then, and `recv`
            // would always be ready.
            command = self.commands.recv(), if self.wishes.stop.is_none() => {
                self.handle_command(command);
                Woken::Turn
            }
            Some(order) = open.orders.recv() => match order {
                Order::Reopen(repair) => Woken::End(Ok(Next::Open(repair))),
                Order::HandOver(to) => Woken::HandOver(to),
            },
            // This node's data directory has turned out to be a copy, and has taken a new id.
            _ = open.disk_id.changed() => Woken::End(Ok(Next::Open(Repair::Nothing))),
            changed = open.metrics.changed() => match changed {
                Ok(()) => Woken::Turn,
                Err(_) => Woken::End(open.outcome_after_raft_stop()),
            },
            // Activity in the log wakes an idle group. An active one has its next turn soon anyway.
            () = open.store.machine.log.activity().group.notified(), if !is_active => {
                open.hurry();
                Woken::Turn
            }
            () = sleep_until(turn_at) => Woken::Turn,
        }
    }
}
