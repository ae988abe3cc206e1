//! A replica's life: it opens its files, follows, perhaps leads, and begins again.
//!
//! A stream that has led has events that may never be committed, so each leadership ends the run.

mod follower;
mod leader;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::time::Duration;

use disruptor_engine::memory::Use;
use disruptor_engine::supervise::Backoff;
use disruptor_engine::{Damage, Error};
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::heal::Case;
use super::replica::{Following, Order, Raft, Replica, Watchers};
use super::voters::MIN_VOTERS;
use crate::lock::lock;
use crate::raft::formats::message::Report;
use crate::raft::formats::types::{DiskId, Key, ReplicaId, Types};
use crate::raft::storage::log::next_index;
use crate::raft::storage::store::{Line, Repair, Site, Store};
use crate::raft::transport::network::Network;
use crate::replication::repair::Part;
use crate::replication::{Command, Host, Readiness, Role, Status, StatusPublisher, Task};

/// How often an active group looks at its host, and for how long it counts as active.
pub(crate) const TURN_INTERVAL: Duration = Duration::from_millis(20);
const ACTIVE_TIME: Duration = Duration::from_millis(300);

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// A replica writes a checkpoint every second.
const PEER_CHECKPOINT_TIME: Duration = Duration::from_secs(2);

/// How long a host has a problem before it gets the stream again.
const HOST_RETRY_DELAY: Duration = Duration::from_secs(2);

/// How long a node keeps trying to resolve, and at most to be promoted.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_WISH_TIME: Duration = Duration::from_secs(3600);

pub(crate) enum Next {
    Open(Repair),
    Stop,
}

/// What an operator has asked for, each with its deadline. It outlasts a run.
#[derive(Default)]
pub(crate) struct Wishes {
    pub(crate) promote: Option<Instant>,
    pub(crate) resolve: Option<Instant>,
    pub(crate) leave: Option<Instant>,
    pub(crate) stop: Option<Instant>,
    /// Whether the replica stops only to start again with other settings.
    pub(crate) returns: bool,
    scrub: bool,
}

pub(crate) struct Group {
    site: Arc<Site>,
    key: Key,
    /// A job holds the lock for as long as it calls the host, so this task never waits for the lock.
    pub(crate) host: Arc<Mutex<Box<dyn Host>>>,
    commands: mpsc::Receiver<Command>,
    pub(crate) wishes: Wishes,
    /// The lines that the host hasn't logged yet.
    lines: Vec<String>,
    /// The damage that the next opening must repair.
    case: Option<Case>,
    pub(crate) status_publisher: StatusPublisher,
    _count: Counted,
}

struct Counted(watch::Sender<usize>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.send_modify(|groups| *groups -= 1);
    }
}

/// The state of the group's task during one run.
pub(crate) struct Run<'a> {
    pub(crate) store: &'a Store,
    pub(crate) replica: Arc<Replica>,
    orders: mpsc::UnboundedReceiver<Order>,
    disk: watch::Receiver<DiskId>,
    metrics: WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    /// Whether the run has begun a history of its own.
    pub(crate) has_resolved: bool,
    pub(crate) is_restored: bool,
    /// Since when the host has had a problem.
    host_problem: Option<Instant>,
    /// The end of the log at the last turn, and until when the group counts as active.
    activity: (u64, Instant),
    resolving: Option<Task>,
    /// Waits until the stream's damage can be repaired.
    healing: Option<Task>,
    _tasks: Vec<Task>,
}

/// Also runs if the host panics.
impl Drop for Run<'_> {
    fn drop(&mut self) {
        let Replica { node, key, .. } = &*self.replica;
        let mut replicas = lock(&node.replicas);
        if replicas.get(key).is_some_and(|it| Arc::ptr_eq(it, &self.replica)) {
            replicas.remove(key);
        }
        self.replica.is_serving.send_replace(None);
        self.replica.machine.state().is_closed = true;
        self.replica.machine.stream.detach();
    }
}

/// How fit a replica is to lead.
pub(crate) struct Fitness {
    pub(crate) readiness: Readiness,
    /// What keeps the replica from working even as a follower.
    pub(crate) problem: Option<String>,
}

impl Run<'_> {
    /// Makes the next turns come quickly.
    pub(crate) fn hurry(&mut self) {
        self.activity.1 = Instant::now() + ACTIVE_TIME;
    }

    /// Returns whether the group is active.
    fn is_active(&mut self) -> bool {
        let end = next_index(self.store.machine.log.state().last());
        if std::mem::replace(&mut self.activity.0, end) != end {
            self.hurry();
        }
        Instant::now() < self.activity.1
    }

    /// Returns why openraft has stopped.
    fn failure(&self) -> io::Result<Next> {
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
pub(crate) enum Woken {
    Turn,
    HandOver(ReplicaId),
    End(io::Result<Next>),
}

impl Group {
    pub(crate) fn new(
        site: Arc<Site>,
        host: Box<dyn Host>,
        commands: mpsc::Receiver<Command>,
        status_publisher: StatusPublisher,
    ) -> Self {
        site.node.groups.send_modify(|groups| *groups += 1);
        let (_count, host) = (Counted(site.node.groups.clone()), Arc::new(Mutex::new(host)));
        Self {
            key: site.key.clone(),
            site,
            host,
            commands,
            wishes: Wishes::default(),
            lines: Vec::new(),
            case: None,
            status_publisher,
            _count,
        }
    }

    pub(crate) async fn run(mut self) {
        let (mut repair, mut backoff) = (Repair::Nothing, RETRY_BACKOFF);
        while self.wishes.stop.is_none() && self.wishes.leave.is_none_or(|until| Instant::now() < until) {
            let started = Instant::now();
            match Box::pin(self.open(&mut repair)).await {
                Ok(Next::Open(next)) => repair = next,
                Ok(Next::Stop) => break,
                Err(error) => {
                    tracing::warn!(node = self.site.node.settings.node, group = self.key.name, %error, "the replica has failed");
                    self.publish_status(false, |status| status.problem = Some(error.to_string()));
                    if started.elapsed() > 2 * HOST_RETRY_DELAY {
                        backoff.reset();
                    }
                    if let Ok(command) =
                        tokio::time::timeout(backoff.next_delay(), self.commands.recv()).await
                    {
                        self.handle_command(command);
                    }
                }
            }
        }
        let Self { site, host, .. } = self;
        lock(&site.node.sites).retain(|key, it| *key != site.key || it.as_ptr() != Arc::as_ptr(&site));
        site.node.world.unblock(move || drop(host)).await;
    }

    fn try_host(&self) -> Option<MutexGuard<'_, Box<dyn Host>>> {
        match self.host.try_lock() {
            Ok(host) => Some(host),
            Err(TryLockError::Poisoned(host)) => Some(host.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    async fn with_host(&self, call: impl FnOnce(&mut dyn Host) + Send + 'static) {
        let host = Arc::clone(&self.host);
        self.site.node.world.unblock(move || call(&mut **lock(&host))).await;
    }

    pub(crate) fn publish_status(&mut self, is_available: bool, change: impl FnOnce(&mut Status)) {
        let lines = self.status_publisher.publish_status(is_available, change);
        self.lines.extend(lines);
        let mut lines = std::mem::take(&mut self.lines);
        if let Some(mut host) = self.try_host().filter(|_| !lines.is_empty()) {
            lines.drain(..).for_each(|line| host.log(&line));
        }
        self.lines = lines;
    }

    /// Publishes the voters, and what needs an operator's attention.
    pub(crate) fn show(&mut self, run: &Run<'_>, warning: Option<String>) {
        let voters = run.replica.voter_names();
        let is_small =
            (1..MIN_VOTERS).contains(&voters.len()) && self.site.node.settings.peers.len() >= MIN_VOTERS;
        let small = "fewer than three replicas vote, so the loss of one server stops the pipeline; start or add a server";
        let warning = warning.or_else(|| is_small.then(|| small.to_owned()));
        if run.replica.leading().is_some() && self.status_publisher.details.borrow().voters != voters {
            self.lines.push(format!("the voters are {}", voters.join(", ")));
        }
        let is_resolving = self.wishes.resolve.is_some();
        self.status_publisher.details.send_modify(|details| {
            (details.voters, details.warning) = (voters, warning);
            // A command that is still in flight keeps the flag.
            details.is_resolving &= is_resolving || !self.commands.is_empty();
        });
    }

    fn handle_command(&mut self, command: Option<Command>) {
        let until = |limit: Duration| Some(Instant::now() + limit.min(MAX_WISH_TIME));
        match command {
            Some(Command::Promote(limit)) => self.wishes.promote = until(limit),
            Some(Command::Resolve) => {
                self.wishes.resolve = until(RESOLVE_TIMEOUT);
                self.site.let_give_up();
            }
            Some(Command::Scrub) => self.wishes.scrub = true,
            Some(Command::Leave(limit)) => self.wishes.leave = until(limit),
            Some(Command::Stop(limit)) => self.wishes.stop = until(limit),
            Some(Command::Restart(limit)) => (self.wishes.stop, self.wishes.returns) = (until(limit), true),
            None => self.wishes.stop = until(Duration::ZERO),
        }
    }

    fn add_lines(&mut self, lines: Vec<Line>) {
        for line in lines {
            if let Line::Repair(repair) = &line {
                self.status_publisher.details.send_modify(|details| details.add_repair(repair));
            }
            let (Line::Change(text) | Line::Repair(text)) = line;
            self.lines.push(text);
        }
    }

    /// Records the damage that the stream has now. The same damage keeps its age.
    fn note_damage(&mut self, damage: Option<Damage>, opens: bool) {
        self.status_publisher.publish_damage(damage.as_ref());
        let known =
            self.case.take().filter(|case| Some(&case.damage.path) == damage.as_ref().map(|it| &it.path));
        let since = known.map_or_else(Instant::now, |case| case.since);
        self.case = damage.map(|damage| Case { damage, opens, since });
    }

    /// Tries to repair the closed stream.
    async fn heal(&mut self) {
        let Some(case) = self.case.clone() else { return };
        let mut healed = self.site.heal(&case).await;
        // Another replica's files must have caught up with the checkpoint that this one has just written.
        let (closed, is_consumer) =
            (Instant::now(), matches!(Part::of(&self.site.directory, &case.damage), Part::Consumer(_)));
        while healed.is_err() && case.opens && is_consumer && closed.elapsed() < PEER_CHECKPOINT_TIME {
            tokio::time::sleep(PEER_CHECKPOINT_TIME / 10).await;
            healed = self.site.heal(&case).await;
        }
        match healed {
            Ok(repair) => {
                self.add_lines(repair.map(Line::Repair).into_iter().collect());
                self.note_damage(None, true);
            }
            Err(error) => {
                tracing::warn!(node = self.site.node.settings.node, group = self.key.name, %error, "cannot heal");
            }
        }
    }

    /// Opens the files, and runs the replica until they must be closed. `repair` is reset once it is done.
    async fn open(&mut self, repair: &mut Repair) -> io::Result<Next> {
        let (site, node, wanted) = (Arc::clone(&self.site), Arc::clone(&self.site.node), *repair);
        if self.case.as_ref().is_some_and(|case| case.opens) {
            self.heal().await;
        }
        let disk = node.identity.disk.subscribe();
        let open = move || {
            let mut lines = Vec::new();
            (site.open(wanted, &mut |line| lines.push(line)), lines)
        };
        let (opened, lines) = node.world.unblock(open).await;
        self.add_lines(lines);
        let damage =
            opened.as_ref().err().and_then(|error| error.get_ref()?.downcast_ref::<Error>()?.damage());
        if damage.is_some() {
            self.note_damage(damage, false);
            // The next attempt shows whether that was all.
            self.heal().await;
        }
        // The leader asks for a restart again if it is still needed, but a second one would lose the first's events.
        if opened.is_ok() || matches!(repair, Repair::Restart(_)) {
            *repair = Repair::Nothing;
        }
        let (store, mut is_given) = (opened?, false);
        if let Some(case) = self.case.as_ref().filter(|case| case.opens && !case.damage.may_be_torn) {
            store.stream.report_damage(case.damage.clone());
        }
        let result = self.start(&store, wanted, disk, &mut is_given).await;
        self.note_damage(store.stream.damage(), true);
        let host = Arc::clone(&self.host);
        node.world.unblock(move || store.close(|| _ = is_given.then(|| lock(&host).release()))).await;
        result
    }

    async fn start(
        &mut self,
        store: &Store,
        repair: Repair,
        disk: watch::Receiver<DiskId>,
        is_given: &mut bool,
    ) -> io::Result<Next> {
        let (node, key, machine) = (Arc::clone(&self.site.node), self.key.clone(), store.machine.clone());
        if let Repair::Seed(history, term) = repair {
            store.seed(&self.site, history, term).await?;
            self.lines.push(format!("this server continues alone from event {}", store.stream.committed()));
        }
        let ((orders, received), watchers, log) =
            (mpsc::unbounded_channel(), Watchers::default(), machine.log.clone());
        let acknowledged = Arc::default();
        let network = Network {
            node: Arc::clone(&node),
            key: key.clone(),
            log: log.clone(),
            watchers: watchers.clone(),
            orders: orders.clone(),
            acknowledged,
            trailing: Arc::new(Semaphore::new(1)),
        };
        let raft =
            Box::pin(Raft::new(store.replica, Arc::clone(&node.config), network, log, machine.clone()));
        let raft = raft.await.map_err(|error| io::Error::other(format!("replication has failed {error}")))?;
        let replica = Arc::new(Replica {
            node: Arc::clone(&node),
            key: key.clone(),
            id: store.replica,
            disk: store.disk,
            past: store.past,
            salvaged: store.salvaged,
            expects_events: self.try_host().is_some_and(|host| host.expects_events()),
            raft: raft.clone(),
            machine,
            orders,
            report: watch::Sender::new(Report {
                replica: store.replica,
                has_room: true,
                ..Report::default()
            }),
            following: watch::Sender::new(Following::Nobody(None)),
            has_company: Default::default(),
            is_serving: watch::Sender::new(Some(false)),
            watchers,
            rival: Mutex::default(),
            lease_end: Mutex::new(Instant::now()),
        });
        lock(&node.replicas).insert(key, Arc::clone(&replica));
        let upkeep = Arc::clone(&replica)
            .keep_up(Arc::clone(&self.site), store.stream.memory().empty(Use::Replication));
        let mut run = Run {
            store,
            _tasks: vec![
                Task(tokio::spawn(upkeep)),
                Task(tokio::spawn(Arc::clone(&replica).keep_following())),
            ],
            replica,
            orders: received,
            disk,
            metrics: raft.server_metrics(),
            has_resolved: matches!(repair, Repair::Seed(..)),
            is_restored: false,
            host_problem: None,
            activity: (0, Instant::now() + ACTIVE_TIME),
            resolving: None,
            healing: None,
        };
        if store.machine.state().is_partial {
            run._tasks.push(Task(tokio::spawn(Arc::clone(&run.replica).finish_catch_up())));
        }
        if self.key == Key::REGISTRY {
            run._tasks.push(Task(tokio::spawn(Arc::clone(&run.replica).keep_looking_for_rivals())));
        }
        let stream = store.stream.clone();
        *is_given = true;
        self.with_host(|host| host.follow(stream)).await;
        let result = self.follow(&mut run).await;
        let is_stalled = run.replica.is_stalled();
        drop(run);
        let problem =
            result.as_ref().err().map(ToString::to_string).or_else(|| is_stalled.then(|| STALLED.to_owned()));
        self.publish_status(false, |status| {
            (status.role, status.leader, status.url, status.problem) = (Role::Standby, None, None, problem)
        });
        // An error means that openraft has panicked, and has printed why.
        let _ = raft.shutdown().await;
        result
    }

    /// Asks the host and the disk how fit the replica is, and tells the leader.
    pub(crate) fn assess(&mut self, run: &mut Run<'_>) -> io::Result<Fitness> {
        let before = run.replica.report.borrow().clone();
        let busy = || (Readiness::NotReady("its application is busy".to_owned()), None, before.is_complete);
        let (readiness, host_problem, is_complete) =
            self.try_host().map_or_else(busy, |it| (it.readiness(), it.problem(), it.is_complete()));
        run.host_problem = host_problem.as_ref().map(|_| run.host_problem.unwrap_or_else(Instant::now));
        if let Some(problem) = host_problem
            .as_ref()
            .filter(|_| run.host_problem.is_some_and(|it| it.elapsed() >= HOST_RETRY_DELAY))
        {
            return Err(io::Error::other(format!("this server can't run the pipeline: {problem}")));
        }
        let (full, stalled) =
            (run.store.stream.unavailable(), run.replica.is_stalled().then(|| STALLED.to_owned()));
        let (has_room, leaves) = (full.is_none(), self.wishes.leave.is_some());
        let readiness = match (
            host_problem.clone(),
            stalled.clone().or(full.clone()),
            readiness,
            self.assess_damage(run),
        ) {
            (Some(reason), ..) | (.., Readiness::Barred(reason), _) | (.., Readiness::Barred(reason)) => {
                Readiness::Barred(reason)
            }
            (_, Some(reason), ..) | (.., Readiness::NotReady(reason)) => Readiness::NotReady(reason),
            _ if leaves || !run.is_restored => {
                Readiness::NotReady("its replica is leaving, or catching up".to_owned())
            }
            (.., readiness, _) => readiness,
        };
        let report = Report {
            replica: before.replica,
            is_ready: readiness == Readiness::Ready,
            is_complete: is_complete && run.is_restored,
            has_room,
            leaves,
        };
        if report != before {
            run.replica.report.send_replace(report);
        }
        Ok(Fitness { readiness, problem: host_problem.or(stalled).or(full) })
    }

    /// Returns how fit the stream's files are for a leader, and looks for a way to repair them.
    fn assess_damage(&mut self, run: &mut Run<'_>) -> Readiness {
        let damage = run.store.stream.damage();
        if damage.as_ref() != self.case.as_ref().map(|case| &case.damage) {
            run.healing = None;
        }
        self.note_damage(damage, true);
        let Some(case) = &self.case else { return Readiness::Ready };
        let await_cure = || Arc::clone(&self.site).await_cure(case.clone(), Arc::clone(&run.replica));
        if run.healing.is_none() {
            run.healing = Some(Task(tokio::spawn(await_cure())));
        }
        // A leader would replace the other replicas' states with its own.
        let is_consumer = matches!(Part::of(&self.site.directory, &case.damage), Part::Consumer(_));
        let reason = case.damage.message.clone();
        if is_consumer && !case.damage.may_be_torn {
            Readiness::Barred(reason)
        } else {
            Readiness::NotReady(reason)
        }
    }

    /// Tells the host once the stream has the notes and states that belong to its events.
    pub(crate) async fn restore(&mut self, run: &mut Run<'_>, is_current: bool) {
        let machine = &run.store.machine;
        let is_whole = || {
            Some(machine.state()).is_some_and(|it| {
                it.applied.last.is_some()
                    && it.installing.is_none()
                    && !it.is_partial
                    && it.applied.next == run.store.stream.committed()
            })
        };
        if !run.is_restored && is_whole() && (is_current || !machine.stream.has_state_ahead()) {
            self.with_host(|host| host.restored()).await;
            run.is_restored = true;
            run.hurry();
        }
    }

    /// Waits for the next turn, or for something that ends the run.
    pub(crate) async fn wait(&mut self, run: &mut Run<'_>) -> Woken {
        for wish in [&mut self.wishes.promote, &mut self.wishes.resolve] {
            wish.take_if(|until| Instant::now() >= *until);
        }
        if self.wishes.resolve.is_some() && run.resolving.is_none() && !run.has_resolved {
            let replica = Arc::clone(&run.replica);
            // If it fails, the status shows that this node doesn't lead.
            run.resolving = Some(Task(tokio::spawn(async move { drop(replica.resolve().await) })));
        }
        if self.wishes.resolve.is_none() {
            run.resolving = None;
        }
        if std::mem::take(&mut self.wishes.scrub) {
            let (replica, details) = (Arc::clone(&run.replica), self.status_publisher.details.clone());
            let (site, host) = (Arc::clone(&self.site), Arc::clone(&self.host));
            self.site.node.world.run(Box::new(move || {
                let mut say = |repair: String| {
                    details.send_modify(|details| details.add_repair(&repair));
                    lock(&host).log(&repair);
                };
                // The next pass tries again after a failure.
                if site.scrub(&replica.machine, &mut say).unwrap_or(false) {
                    replica.order(Order::Reopen(Repair::Nothing));
                }
            }));
        }
        let is_active = run.is_active();
        let turn =
            run.replica.next_turn(if is_active { TURN_INTERVAL } else { self.site.node.idle_interval() });
        tokio::select! {
            biased;
            command = self.commands.recv(), if self.wishes.stop.is_none() => {
                self.handle_command(command);
                Woken::Turn
            }
            Some(order) = run.orders.recv() => match order {
                Order::Reopen(repair) => Woken::End(Ok(Next::Open(repair))),
                Order::HandOver(to) => Woken::HandOver(to),
            },
            _ = run.disk.changed() => Woken::End(Ok(Next::Open(Repair::Nothing))),
            changed = run.metrics.changed() => if changed.is_ok() { Woken::Turn } else { Woken::End(run.failure()) },
            () = run.store.machine.log.activity()[0].notified(), if !is_active => {
                run.hurry();
                Woken::Turn
            }
            () = sleep_until(turn) => Woken::Turn,
        }
    }
}

const STALLED: &str = "this server's disk doesn't respond";
