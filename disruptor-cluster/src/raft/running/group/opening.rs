//! Begins and ends a run: it repairs and opens the files, starts openraft and the replica's tasks, and gives
//! the stream to the host. Whatever ends the run, the host releases the stream, and the files are closed.
//!
//! A *run* lasts from the opening of a replica's files to their closing. The *host* is the application that
//! uses the stream. A *history* is one Raft log of the group, from its founding on, and a *seed* tells a
//! replica to begin a new history alone.
//!
//! A `Repair` is a change that the previous run has asked for, such as a seed or an empty log. Damaged files
//! are *healed* instead: `self.case` holds the damage until then, and `case.opens` says whether the stream
//! can be opened in spite of it.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::memory::Use;
use disruptor_engine::{Damage, Error, lock};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::fitness::STALLED;
use super::run::Run;
use super::{Group, Next};
use crate::raft::formats::message::Report;
use crate::raft::formats::types::{DiskId, Key};
use crate::raft::running::heal::Case;
use crate::raft::running::node::Node;
use crate::raft::running::replica::{Following, Order, Raft, Replica, SUPERSEDED};
use crate::raft::storage::store::{Line, Repair, Seed, Store};
use crate::raft::transport::network::Network;
use crate::raft::transport::watchers::Watchers;
use crate::replication::repair::Part;

/// A replica writes a checkpoint every second.
const PEER_CHECKPOINT_TIME: Duration = Duration::from_secs(2);

/// Returns the damage that has caused this error, if damage is the cause.
fn damage_behind(error: &io::Error) -> Option<Damage> {
    error.get_ref()?.downcast_ref::<Error>()?.damage()
}

impl Group {
    /// Opens the files, runs the replica, and closes the files. Returns whether to open them again or to
    /// stop. `repair` is applied to the files as they open, and becomes `Repair::Nothing` once it is done.
    pub(super) async fn open(&mut self, repair: &mut Repair) -> io::Result<Next> {
        let node = Arc::clone(&self.node);
        // `open_files` resets `repair`, but `begin_run` needs it too.
        let requested_repair = *repair;
        // Heal the damage that an earlier run found in the open stream, because healing needs a closed
        // stream. Damage that keeps the stream from opening is healed in `open_files`.
        if self.case.as_ref().is_some_and(|case| case.opens) {
            self.heal().await;
        }
        // A disk that turns out to be a copy takes a new id, which ends the run. Subscribe before the files
        // open, so that a change during the opening isn't missed.
        let disk_id = node.storage.identity.disk.subscribe();
        let store = self.open_files(repair).await?;
        self.report_unhealed_damage(&store);
        let result = match self.begin_run(&node, &store, requested_repair, disk_id).await {
            Ok(run) => self.run_to_end(run).await,
            Err(error) => Err(error),
        };
        self.close_files(store).await;
        result
    }

    /// Tells the reopened stream about damage that an earlier run has found, and that is still there.
    fn report_unhealed_damage(&self, store: &Store) {
        let Some(case) = &self.case else { return };
        let was_found_in_open_stream = case.opens;
        // Leave out a file that a crash may have torn. It is one of two copies, and the stream uses the
        // other.
        if was_found_in_open_stream && !case.damage.may_be_torn {
            store.stream.report_damage(case.damage.clone());
        }
    }

    /// Notes the stream's damage for the next opening, takes the stream back from the host, and closes the
    /// files.
    async fn close_files(&mut self, store: Store) {
        let opens = true;
        self.note_damage(store.stream.damage(), opens);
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
        let damage = opened.as_ref().err().and_then(damage_behind);
        if damage.is_some() {
            let opens = false;
            self.note_damage(damage, opens);
            // Healing helps only the next opening. This function still returns the error in `opened`.
            self.heal().await;
        }
        // `Repair::Restart` moves the stream aside, and begins an empty one. It isn't tried again even if the
        // opening has failed, because it would replace the stream a second time. If it is still needed, the
        // next run finds that out from the leader.
        if opened.is_ok() || matches!(repair, Repair::Restart(_)) {
            *repair = Repair::Nothing;
        }
        opened
    }

    /// Opens the files without blocking this task, and queues the lines that the opening logs.
    async fn open_store(&mut self, repair: Repair) -> io::Result<Store> {
        let site = Arc::clone(&self.site);
        let open = move || {
            let mut lines = Vec::new();
            (site.open(repair, &mut |line| lines.push(line)), lines)
        };
        let (opened, lines) = self.node.storage.world.unblock(open).await;
        self.add_lines(lines);
        opened
    }

    /// Starts openraft and the replica's tasks on the open files. If `repair` is a seed, the replica first
    /// begins a history of its own.
    async fn begin_run<'a>(
        &mut self,
        node: &'a Node,
        store: &'a Store,
        repair: Repair,
        disk_id: watch::Receiver<DiskId>,
    ) -> io::Result<Run<'a>> {
        let has_begun_history = match repair {
            Repair::Seed(seed) => self.begin_history(store, seed).await?,
            // The other repairs were applied as the files opened.
            Repair::Nothing | Repair::Forget(_) | Repair::Restart(_) => false,
        };
        // Through this channel, the replica's tasks give orders to the run, such as to reopen the files.
        let (order_sender, order_receiver) = mpsc::unbounded_channel();
        let replica = Arc::new(self.start_raft(store, order_sender).await?);
        let mut run = Run::new(node, store, replica, order_receiver, disk_id);
        // With `cluster resolve`, an operator makes this replica's events the ones that count. A new history
        // fulfils such a request, if there is one.
        run.has_resolved = has_begun_history;
        self.start_tasks(&mut run);
        Ok(run)
    }

    /// Gives the stream to the host, unless the host has it already. After a migration from NATS, the stream
    /// may end with events that were never committed. It is then held back until the replica has a history.
    pub(super) async fn offer_stream(&mut self, run: &Run<'_>) {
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
        let result = self.follow(&mut run).await;
        // A replica is stalled if a write to its disk has been running for too long.
        let is_stalled = run.replica.is_stalled();
        // Dropping the run takes the replica out of service, and ends its tasks.
        drop(run);
        self.show_end_of_run(&result, is_stalled);
        // An error means that openraft has panicked, and has printed why.
        let _ = raft.shutdown().await;
        result
    }

    /// Shows in the status that the replica is unavailable, with the problem that has ended the run, if any.
    fn show_end_of_run(&mut self, result: &io::Result<Next>, is_stalled: bool) {
        let problem = match result {
            Err(error) => Some(error.to_string()),
            Ok(_) if is_stalled => Some(STALLED.to_owned()),
            Ok(_) => None,
        };
        let is_available = false;
        self.publish_status(is_available, |status| {
            status.forget_leader();
            status.problem = problem;
        });
    }

    /// Makes the replica the only voter of a new history. Returns false if it is too late for that.
    async fn begin_history(&mut self, store: &Store, seed: Seed) -> io::Result<bool> {
        // After the deadline, the other replicas may have acknowledged events that a new history would drop.
        if seed.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            let line = "this server doesn't continue alone, because its replica has opened too late";
            self.lines.push(line.to_owned());
            return Ok(false);
        }
        let seeded = store.seed(&self.site, seed.history, seed.term, &self.node.endpoint.settings.node).await;
        if let Err(error) = seeded {
            // The status shows the error only until the replica has opened again, with its former history.
            let raft = self.site.raft();
            self.lines.push(format!("this server cannot begin a new history in {}: {error}", raft.display()));
            return Err(error);
        }
        if self.key == Key::REGISTRY {
            self.keep_right_to_correct_list(store, seed).await;
        }
        self.lines.push(format!("this server continues alone from event {}", store.stream.committed()));
        Ok(true)
    }

    /// Lets this node correct the list of pipelines that continues from its replica, which damage may have
    /// shortened. A node whose own copy still has what an earlier recovery has dropped gets no such right.
    async fn keep_right_to_correct_list(&self, store: &Store, seed: Seed) {
        let former_generation = store.past.history().map_or(0, |history| history.generation);
        if self.node.reconciled.generation() >= former_generation {
            let node = Arc::clone(&self.node);
            self.node.storage.world.unblock(move || node.note_reconciled(seed.history.generation)).await;
        }
    }

    /// Starts openraft on the open files, and returns the replica's state that its tasks share. The replica
    /// sends its orders to the run, such as to reopen the files, through `orders`.
    async fn start_raft(&self, store: &Store, orders: mpsc::UnboundedSender<Order>) -> io::Result<Replica> {
        let Node { endpoint, turns, config, .. } = &*self.node;
        let machine = store.machine.clone();
        let log = machine.log.clone();
        // While this replica leads, each follower keeps one call open to it. `watchers` tracks those
        // followers.
        let watchers = Watchers::default();
        let network_orders = orders.clone();
        // If another history has replaced this replica's, order it to reopen. Sending fails only if the run
        // is over anyway.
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
        // The report says how fit the replica is to lead. Its journal is assumed to have room at first.
        let report = Report { replica: store.replica, has_room: true, ..Report::default() };
        Ok(Replica {
            endpoint: Arc::clone(endpoint),
            turns: Arc::clone(turns),
            key: self.key.clone(),
            id: store.replica,
            disk: store.disk,
            past: store.past,
            salvaged: store.salvaged,
            expects_events: self.try_host().is_some_and(|host| host.expects_events()),
            raft,
            machine,
            orders,
            report: watch::Sender::new(report),
            following: watch::Sender::new(Following::Nobody(None)),
            has_company: Default::default(),
            is_serving: watch::Sender::new(Some(false)),
            lacks_majority: watch::Sender::new(false),
            watchers,
            rival: Mutex::default(),
            surveyed_ids: Mutex::default(),
            lease_end: Mutex::new(Instant::now()),
        })
    }

    /// Starts the replica's background tasks, which end with the run.
    fn start_tasks(&self, run: &mut Run<'_>) {
        let memory = run.store.stream.memory().empty(Use::Replication);
        // Stores checkpoints and purges Raft's log. `memory` accounts for the log's entries.
        run.spawn(Arc::clone(&run.replica).keep_up(Arc::clone(&self.site), memory));
        // Finds a leader and follows it, or stands for election.
        run.spawn(Arc::clone(&run.replica).keep_following(Arc::clone(&self.node)));
        // While this follower lags, asks the other servers which replicas they have.
        run.spawn(Arc::clone(&run.replica).keep_surveying_while_behind());
        // A partial replica was interrupted while it copied the leader's stream.
        if run.store.machine.state().is_partial {
            run.spawn(Arc::clone(&run.replica).finish_catch_up());
        }
        // `REGISTRY` is the group of the list of pipelines. A rival is a second history of the same group. A
        // pipeline's replica looks for rivals only while it leads.
        if self.key == Key::REGISTRY {
            run.spawn(Arc::clone(&run.replica).keep_looking_for_rivals());
        }
    }

    /// Tries to repair the closed stream. A success clears the noted damage, and a failure is only logged.
    async fn heal(&mut self) {
        let Some(case) = self.case.clone() else { return };
        match self.heal_with_retries(&case).await {
            Ok(description) => {
                self.add_lines(description.map(Line::Repair).into_iter().collect());
                // `None` clears the noted damage, so `opens` has no effect.
                let opens = true;
                self.note_damage(None, opens);
            }
            Err(error) => {
                let node = &self.node.endpoint.settings.node;
                tracing::warn!(node, group = self.key.name, %error, "cannot heal");
            }
        }
    }

    /// Repairs the damage, and returns what was done, if anything was needed. A failure is retried only if
    /// the damage is in a consumer's files, and the stream opens in spite of it.
    async fn heal_with_retries(&self, case: &Case) -> io::Result<Option<String>> {
        let mut healed = self.healer().heal(case).await;
        let first_tried_at = Instant::now();
        let is_consumer = matches!(Part::of(&self.site.directory, &case.damage), Part::Consumer(_));
        if !is_consumer || !case.opens {
            return healed;
        }
        // Retry until the other replicas have had time for their next checkpoint. Healing copies the
        // consumer's files from one of them, and needs files that are at least as new as the checkpoint that
        // this replica wrote as it closed.
        while healed.is_err() && first_tried_at.elapsed() < PEER_CHECKPOINT_TIME {
            tokio::time::sleep(PEER_CHECKPOINT_TIME / 10).await;
            healed = self.healer().heal(case).await;
        }
        healed
    }

    /// Queues lines for the host's log, and records each repair among them in the replica's details.
    fn add_lines(&mut self, lines: Vec<Line>) {
        for line in lines {
            if let Line::Repair(repair) = &line {
                self.status_publisher.details.send_modify(|details| details.add_repair(repair));
            }
            let (Line::Change(text) | Line::Repair(text)) = line;
            self.lines.push(text);
        }
    }
}
