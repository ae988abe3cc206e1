//! Begins and ends a run: it repairs and opens the files, starts openraft and the replica's tasks, and gives
//! the stream to the host. Whatever ends the run, the host releases the stream, and the files are closed.

use std::io;
use std::sync::{Arc, Mutex};

use disruptor_engine::memory::Use;
use disruptor_engine::{Error, lock};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::fitness::STALLED;
use super::open_replica::OpenReplica;
use super::{Group, Next};
use crate::raft::formats::message::Report;
use crate::raft::formats::types::{DiskId, Key};
use crate::raft::running::node::Node;
use crate::raft::running::replica::{Following, Order, Phase, Raft, Replica, SUPERSEDED};
use crate::raft::storage::replica_directory::ReplicaDirectory;
use crate::raft::storage::store::{Line, NewHistory, Repair, Store};
use crate::raft::transport::network::Network;
use crate::raft::transport::watchers::Watchers;

impl Group {
    /// Opens the files, runs the replica, and closes the files. Returns whether to open them again or to
    /// stop. `repair` is applied to the files as they open, and becomes `Repair::Nothing` once it is done.
    pub(super) async fn run_once(&mut self, repair: &mut Repair) -> io::Result<Next> {
        let node = Arc::clone(&self.node);
        // Healing needs a closed stream.
        if self.unhealed.as_ref().is_some_and(|unhealed| unhealed.stream_opens) {
            self.heal().await;
        }
        // A disk that turns out to be a copy takes a new id, which ends the run, even during the opening.
        let disk_id = node.storage.identity.disk.subscribe();
        let requested = *repair;
        let open = move |replica_directory: &ReplicaDirectory| {
            let mut lines = Vec::new();
            (replica_directory.open(requested, &mut |line| lines.push(line)), lines)
        };
        let (opened, lines) = self.replica_directory.unblock(open).await;
        lines.into_iter().for_each(|line| self.queue_log_line(line));
        let damage =
            opened.as_ref().err().and_then(|error| error.get_ref()?.downcast_ref::<Error>()?.damage());
        if damage.is_some() {
            // This helps only the next opening.
            self.record_damage(damage, false);
            self.heal().await;
        }
        // A stream must not be replaced twice. The next run learns from the leader whether that is still
        // needed.
        if opened.is_ok() || matches!(repair, Repair::ReplaceStream(_)) {
            *repair = Repair::Nothing;
        }
        let store = opened?;
        // A file that may be torn has a second copy, which the stream uses.
        if let Some(unhealed) = self.unhealed.as_ref().filter(|it| it.stream_opens && !it.damage.may_be_torn)
        {
            store.stream.report_damage(unhealed.damage.clone());
        }
        // A stream opens idle, and knows nothing of its disk. If it claimed to have room, the leader would
        // accept events until they left no room for the entry that frees some.
        if self.lacked_room {
            store.machine.stream.assume_full_disk();
        }
        let result = self.run_on(&node, &store, requested, disk_id).await;
        self.lacked_room = store.stream.unavailable().is_some();
        self.record_damage(store.stream.damage(), true);
        let host = std::mem::take(&mut self.host_has_stream).then(|| Arc::clone(&self.host));
        node.storage.world.unblock(move || store.close(|| _ = host.inspect(|it| lock(it).release()))).await;
        result
    }

    async fn run_on(
        &mut self,
        node: &Node,
        store: &Store,
        repair: Repair,
        disk_id: watch::Receiver<DiskId>,
    ) -> io::Result<Next> {
        let has_new_history =
            matches!(repair, Repair::Seed(new_history) if self.begin_history(store, new_history).await?);
        let (order_sender, orders) = mpsc::unbounded_channel();
        let replica = Arc::new(self.start_raft(store, order_sender).await?);
        let mut open = OpenReplica::new(node, store, Arc::clone(&replica), orders, disk_id);
        open.has_new_history = has_new_history;
        open.spawn(
            replica.clone().keep_log_short(
                self.replica_directory.clone(),
                store.stream.memory().empty(Use::Replication),
            ),
        );
        open.spawn(replica.clone().keep_following(self.node.clone()));
        open.spawn(replica.clone().keep_surveying_while_behind());
        open.spawn(replica.clone().finish_catch_up());
        if self.key == Key::LIST {
            open.spawn(replica.clone().keep_looking_for_rivals());
        }
        let result = self.follow_or_lead(&mut open).await;
        let stall = replica.is_disk_stalled().then(|| STALLED.to_owned());
        // This takes the replica out of service, and ends its tasks.
        drop(open);
        let raft = replica.raft.clone();
        drop(replica);
        self.publish_status(false, |status| {
            status.forget_leader();
            status.problem = result.as_ref().err().map(ToString::to_string).or(stall);
        });
        // An error means that openraft has panicked, and has printed why.
        let _ = raft.shutdown().await;
        result
    }

    /// Gives the stream to the application (`host`), unless the host has it already, or the stream may end
    /// with uncommitted events. Such events are possible in a stream from NATS, until the replica has
    /// founded or joined a Raft group.
    pub(super) async fn offer_stream_to_host(&mut self, open: &OpenReplica<'_>) {
        if self.host_has_stream || open.replica.may_have_uncommitted_events() {
            return;
        }
        let stream = open.store.stream.clone();
        self.with_host(|host| host.follow(stream)).await;
        self.host_has_stream = true;
    }

    /// Begins a history with this replica as its only voter. Returns false, and changes nothing, if the
    /// deadline in `new_history` has passed.
    async fn begin_history(&mut self, store: &Store, new_history: NewHistory) -> io::Result<bool> {
        // Once the deadline has passed, the other replicas may be back, and may have acknowledged events. A
        // new history would drop those events.
        if new_history.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            let line = "this server doesn't continue alone, because its replica has opened too late";
            self.log_queue.push(line.to_owned());
            return Ok(false);
        }
        let seeded = store
            .seed(
                &self.replica_directory,
                new_history.history,
                new_history.term,
                &self.node.endpoint.settings.node,
            )
            .await;
        if let Err(error) = seeded {
            // The replica will reopen with its former history, and the status then stops showing this error.
            // So log the error too.
            let directory = self.replica_directory.raft_directory();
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
        let watchers = Watchers::default();
        let network_orders = orders.clone();
        // Sending fails only if the run is over.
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

    async fn heal(&mut self) {
        let Some(unhealed) = self.unhealed.clone() else { return };
        match self.healer(unhealed).heal().await {
            Ok(done) => {
                done.into_iter().for_each(|done| self.queue_log_line(Line::Repair(done)));
                self.record_damage(None, true);
            }
            Err(error) => tracing::warn!(group = self.key.name, %error, "cannot heal"),
        }
    }

    fn queue_log_line(&mut self, line: Line) {
        if let Line::Repair(repair) = &line {
            self.status_publisher.details.send_modify(|details| details.add_repair(repair));
        }
        let (Line::Change(text) | Line::Repair(text)) = line;
        self.log_queue.push(text);
    }
}
