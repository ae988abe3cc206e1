//! Begins and ends a run: it repairs and opens the files, starts openraft and the replica's tasks, and gives
//! the stream to the host. Whatever ends the run, the host releases the stream, and the files are closed.
//!
//! A *run* lasts from the opening of a replica's files to their closing. The *host* is the application that
//! uses the stream. A *history* is one Raft log of the group, from its founding on, and a *seed* tells a
//! replica to begin a new history alone.
//!
//! A `Repair` is a change that the previous run has asked for, such as a seed or an empty log. Damaged files
//! are *healed* instead.

use std::io;
use std::sync::{Arc, Mutex};

use disruptor_engine::memory::Use;
use disruptor_engine::{Damage, Error, lock};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::fitness::STALLED;
use super::run::Run;
use super::{Group, Next};
use crate::raft::formats::message::Report;
use crate::raft::formats::types::{DiskId, Key};
use crate::raft::running::node::Node;
use crate::raft::running::replica::{Following, Order, Phase, Raft, Replica, SUPERSEDED};
use crate::raft::storage::store::{Line, Repair, Seed, Store};
use crate::raft::transport::network::Network;
use crate::raft::transport::watchers::Watchers;

/// Returns the damage that has caused this error, if damage is the cause.
fn damage_behind(error: &io::Error) -> Option<Damage> {
    error.get_ref()?.downcast_ref::<Error>()?.damage()
}

impl Group {
    /// Opens the files, runs the replica, and closes the files. Returns whether to open them again or to
    /// stop. `repair` is applied to the files as they open, and becomes `Repair::Nothing` once it is done.
    pub(super) async fn run_once(&mut self, repair: &mut Repair) -> io::Result<Next> {
        let node = Arc::clone(&self.node);
        // `open_files` resets `repair`, but `begin_run` needs it too.
        let requested_repair = *repair;
        // `unhealed` is damage that an earlier run has found, and healing it needs a closed stream. If the
        // damage makes the opening fail, `open_files` heals it. Any other damage must be healed here.
        if self.unhealed.as_ref().is_some_and(|unhealed| unhealed.stream_opens) {
            self.heal().await;
        }
        // If the disk turns out to be a copy of another, it gets a new id, and the run must end. Subscribe to
        // the id before the files open, so that a change during the opening isn't missed.
        let disk_id = node.storage.identity.disk.subscribe();
        let store = self.open_files(repair).await?;
        self.report_unhealed_damage(&store);
        // A stream opens idle, and knows nothing of its disk. If it claimed to have room, the leader would
        // accept events until they left no room for the entry that frees some.
        if self.lacked_room {
            store.machine.stream.assume_full_disk();
        }
        let result = match self.begin_run(&node, &store, requested_repair, disk_id).await {
            Ok(run) => self.run_to_end(run).await,
            Err(error) => Err(error),
        };
        self.lacked_room = store.stream.unavailable().is_some();
        self.close_files(store).await;
        result
    }

    /// Tells the reopened stream about damage that an earlier run has found, and that is still there.
    fn report_unhealed_damage(&self, store: &Store) {
        let Some(unhealed) = &self.unhealed else { return };
        // Skip damage that `may_be_torn`: such a file has a second copy, which the stream uses instead.
        if unhealed.stream_opens && !unhealed.damage.may_be_torn {
            store.stream.report_damage(unhealed.damage.clone());
        }
    }

    /// Records any damage of the stream, so that the next run heals it. Then makes the application (`host`)
    /// release the stream, and closes the files.
    async fn close_files(&mut self, store: Store) {
        self.record_damage_of_open_stream(store.stream.damage());
        let host_has_stream = std::mem::take(&mut self.host_has_stream);
        let host = Arc::clone(&self.host);
        let release = move || {
            if host_has_stream {
                lock(&host).release();
            }
        };
        // `unblock` runs blocking work on another thread. `close` calls `release` before it closes the files.
        self.node.storage.world.unblock(move || store.close(release)).await;
    }

    /// Opens the files, and applies `repair` to them. Resets `repair`, unless it must be tried again.
    async fn open_files(&mut self, repair: &mut Repair) -> io::Result<Store> {
        let opened = self.open_store(*repair).await;
        if let Err(error) = &opened
            && let Some(damage) = damage_behind(error)
        {
            let stream_opens = false;
            self.record_damage(damage, stream_opens);
            // Healing helps only the next opening. This function still returns the error in `opened`.
            self.heal().await;
        }
        // After a failed opening, `repair` normally stays for the next one. But `ReplaceStream` could then
        // replace the stream twice. So drop it: the next run learns from the leader if it is still needed.
        if opened.is_ok() || matches!(repair, Repair::ReplaceStream(_)) {
            *repair = Repair::Nothing;
        }
        opened
    }

    /// Opens the files without blocking this task, and queues the lines that the opening logs.
    async fn open_store(&mut self, repair: Repair) -> io::Result<Store> {
        let site = Arc::clone(&self.site);
        let open = move || {
            let mut lines = Vec::new();
            let opened = site.open(repair, &mut |line| lines.push(line));
            (opened, lines)
        };
        let (opened, lines) = self.node.storage.world.unblock(open).await;
        self.queue_log_lines(lines);
        opened
    }

    /// Starts openraft and the replica's tasks on the open files. With `Repair::Seed`, the replica first
    /// begins a new history: a new Raft log in which it is the only voter.
    async fn begin_run<'a>(
        &mut self,
        node: &'a Node,
        store: &'a Store,
        repair: Repair,
        disk_id: watch::Receiver<DiskId>,
    ) -> io::Result<Run<'a>> {
        let has_new_history = match repair {
            Repair::Seed(seed) => self.begin_history(store, seed).await?,
            // The other repairs were applied as the files opened.
            Repair::Nothing | Repair::Forget(_) | Repair::ReplaceStream(_) => false,
        };
        // Through this channel, the replica's tasks give orders to the run, such as to reopen the files.
        let (order_sender, order_receiver) = mpsc::unbounded_channel();
        let replica = Arc::new(self.start_raft(store, order_sender).await?);
        let mut run = Run::new(node, store, replica, order_receiver, disk_id);
        run.has_new_history = has_new_history;
        self.start_tasks(&mut run);
        Ok(run)
    }

    /// Gives the stream to the application (`host`), unless the host has it already, or the stream may end
    /// with uncommitted events. Such events are possible in a stream from NATS, until the replica has
    /// founded or joined a Raft group.
    pub(super) async fn offer_stream_to_host(&mut self, run: &Run<'_>) {
        if self.host_has_stream || run.replica.may_have_uncommitted_events() {
            return;
        }
        let stream = run.store.stream.clone();
        self.with_host(|host| host.follow(stream)).await;
        self.host_has_stream = true;
    }

    /// Follows or leads until the run ends, and then stops openraft.
    async fn run_to_end(&mut self, mut run: Run<'_>) -> io::Result<Next> {
        let raft = run.replica.raft.clone();
        let result = self.follow_or_lead(&mut run).await;
        let is_disk_stalled = run.replica.is_disk_stalled();
        // Dropping the run takes the replica out of service, and ends its tasks.
        drop(run);
        self.show_end_of_run(&result, is_disk_stalled);
        // An error means that openraft has panicked, and has printed why.
        let _ = raft.shutdown().await;
        result
    }

    /// Shows in the status that the replica is unavailable, with the problem that has ended the run, if any.
    fn show_end_of_run(&mut self, result: &io::Result<Next>, is_disk_stalled: bool) {
        let problem = match result {
            Err(error) => Some(error.to_string()),
            Ok(_) if is_disk_stalled => Some(STALLED.to_owned()),
            Ok(_) => None,
        };
        let is_available = false;
        self.publish_status(is_available, |status| {
            status.forget_leader();
            status.problem = problem;
        });
    }

    /// Begins a new Raft log, a *history*, with this replica as its only voter. Returns false, and changes
    /// nothing, if the deadline in `seed` has passed.
    async fn begin_history(&mut self, store: &Store, seed: Seed) -> io::Result<bool> {
        // Once the deadline has passed, the other replicas may be back, and may have acknowledged events. A
        // new history would drop those events.
        if seed.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            let line = "this server doesn't continue alone, because its replica has opened too late";
            self.log_queue.push(line.to_owned());
            return Ok(false);
        }
        let seeded = store.seed(&self.site, seed.history, seed.term, &self.node.endpoint.settings.node).await;
        if let Err(error) = seeded {
            // The replica will reopen with its former history, and the status then stops showing this error.
            // So log the error too.
            let directory = self.site.raft_directory();
            let line = format!("this server cannot begin a new history in {}: {error}", directory.display());
            self.log_queue.push(line);
            return Err(error);
        }
        self.log_queue.push(format!("this server continues alone from event {}", store.stream.committed()));
        Ok(true)
    }

    /// Starts openraft on the open files, and returns the state that the replica's tasks share. Through
    /// `orders`, those tasks can make the replica's main loop act, for example reopen the files.
    async fn start_raft(&self, store: &Store, orders: mpsc::UnboundedSender<Order>) -> io::Result<Replica> {
        let Node { endpoint, turns, config, .. } = &*self.node;
        let machine = store.machine.clone();
        let log = machine.log.clone();
        // While this replica leads, each follower keeps one call open to it. `watchers` tracks those
        // followers.
        let watchers = Watchers::default();
        let network_orders = orders.clone();
        // The network calls this if a peer reports that a recovery has replaced this replica's Raft log. The
        // order `SUPERSEDED` reopens the replica with an empty log. Sending fails only if the run is over.
        let on_superseded = move || _ = network_orders.send(SUPERSEDED);
        let network = Network::new(
            Arc::clone(endpoint),
            self.key.clone(),
            log.clone(),
            watchers.clone(),
            on_superseded,
        );
        let raft = Box::pin(Raft::new(store.replica, Arc::clone(config), network, log, machine.clone()));
        let raft = raft.await.map_err(|error| io::Error::other(format!("replication has failed {error}")))?;
        let has_room = store.stream.unavailable().is_none();
        let report = Report { replica: store.replica, has_room, ..Report::default() };
        Ok(Replica {
            endpoint: Arc::clone(endpoint),
            turns: Arc::clone(turns),
            key: self.key.clone(),
            id: store.replica,
            disk: store.disk,
            past: store.past,
            salvaged_end: store.salvaged_end,
            expects_events: self.with_host(|host| host.expects_events()).await,
            raft,
            machine,
            orders,
            report: watch::Sender::new(report),
            following: watch::Sender::new(Following::Nobody { reason: None }),
            survey_request: Default::default(),
            phase: watch::Sender::new(Phase::Open),
            lacks_majority: watch::Sender::new(false),
            watchers,
            rival: Mutex::default(),
            surveyed_ids: Mutex::default(),
            lease_end: Mutex::new(Instant::now()),
        })
    }

    /// Starts the replica's background tasks, which end with the run.
    fn start_tasks(&self, run: &mut Run<'_>) {
        // A reservation of memory for the entries of Raft's log. It begins at zero bytes.
        let log_memory = run.store.stream.memory().empty(Use::Replication);
        run.spawn(Arc::clone(&run.replica).keep_log_short(Arc::clone(&self.site), log_memory));
        // Finds a leader and follows it, or stands for election.
        run.spawn(Arc::clone(&run.replica).keep_following(Arc::clone(&self.node)));
        // While this follower lags, asks the other servers which replicas they have.
        run.spawn(Arc::clone(&run.replica).keep_surveying_while_behind());
        if run.store.machine.state().is_mid_catch_up {
            run.spawn(Arc::clone(&run.replica).finish_catch_up());
        }
        // A rival is a replica of the same group with a conflicting Raft log. Every replica of the list of
        // pipelines (`LIST`) looks for rivals. A pipeline's replica does so only while it leads.
        if self.key == Key::LIST {
            run.spawn(Arc::clone(&run.replica).keep_looking_for_rivals());
        }
    }

    /// Tries to repair the recorded damage, if any, while the stream is closed. A failure is only logged.
    async fn heal(&mut self) {
        let Some(unhealed) = self.unhealed.clone() else { return };
        match self.healer(unhealed).heal().await {
            Ok(description) => {
                if let Some(description) = description {
                    self.queue_log_lines(vec![Line::Repair(description)]);
                }
                self.clear_damage();
            }
            Err(error) => {
                let node = &self.node.endpoint.settings.node;
                tracing::warn!(node, group = self.key.name, %error, "cannot heal");
            }
        }
    }

    /// Queues lines for the host's log, and records each repair among them in the replica's details.
    fn queue_log_lines(&mut self, lines: Vec<Line>) {
        for line in lines {
            if let Line::Repair(repair) = &line {
                self.status_publisher.details.send_modify(|details| details.add_repair(repair));
            }
            let (Line::Change(text) | Line::Repair(text)) = line;
            self.log_queue.push(text);
        }
    }
}
