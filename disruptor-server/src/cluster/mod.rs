//! Cluster support. A clustered server tracks the other servers, and holds replicas of pipelines.
//!
//! | module | purpose |
//! |---|---|
//! | `requests` | creating, changing and deleting pipelines |
//! | `backend` | Raft or NATS, migration and recovery |
//! | `reconcile`, `step` | keeps the cluster's pipeline list and this server alike |
//! | `bootstrap` | whether this server may create a pipeline that the list lacks |
//! | `disk` | what the server keeps of that list |
//! | `host` | a replicated stream as a pipeline |
//! | `service`, `outputs` | a replica of a service, and the stages that read its outputs |
//! | `acceptance` | makes the other replicas follow an accepted divergence |
//! | `backfill` | copies a service's older outputs to a new replica |
//! | `outputs_gap` | repairs a service's damaged outputs |
//! | `compare` | whether the replicas have the same events |
//! | `probe` | whether the disk responds |
//! | `relay` | events for pipelines that other servers lead, and the dispatch of all requests between servers |
//! | `announce` | makes the other servers act on a change before it is answered |
//! | `alerts` | fetches the alerts of the pipelines that other servers lead |
//! | `balance` | spreads the leaders |

mod backend;
mod balance;
mod compare;
mod disk;
mod host;
mod leaders_alerts;
mod list;
mod probe;
mod relay;
mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};
use std::{fs, thread};

use disruptor_api::{Definition, Problem};
use disruptor_cluster::Error;
use disruptor_cluster::membership::Membership;
use disruptor_cluster::replication::{self, Details, Replication, Role, Status};

pub(crate) use compare::{Comparison, Verdict};
pub(crate) use service::export_groups;

use crate::pipelines::{
    Created, Hosted, Pipelines, Refusal, Replicated, is_replica, moved_aside_from, unfinished_restores,
};
use crate::settings::{ClusterOptions, ClusterSettings};
use crate::util::{lock, log};
use balance::{Balancer, Steadiness};
use disk::{Record, Tombstones};
use list::bootstrap::Bootstrap;
use probe::DiskProbe;
use service::Keeper;

/// How often this server gossips its roles, and reconciles its replicas with the list.
const INTERVAL: Duration = Duration::from_millis(500);

const LEFT: &str = "this server has left the cluster";
const LEFT_HELP: &str = "ask another one, or restart this one to join again";

/// If all replicas match the list, the rounds are this far apart for each replica.
const SETTLED_REST: Duration = Duration::from_millis(5);

/// How often the streams in NATS are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long a starting server waits for its seeds before it declares pipelines. The seeds may already have
/// those pipelines.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);

/// How long gossip may take to introduce a new voter.
const INTRODUCTION_TIME: Duration = Duration::from_secs(10);

/// How often a waiting request polls its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// This server's part in a cluster.
pub(crate) struct Cluster {
    /// A migration replaces it.
    backend: Mutex<Arc<disruptor_cluster::Cluster>>,
    node: String,
    url: String,
    settings: ClusterSettings,
    pub(crate) membership: Membership,
    pipelines: Arc<Pipelines>,
    options: ClusterOptions,
    /// The fingerprints of the gossip secrets.
    fingerprints: BTreeSet<String>,
    disk: Arc<DiskProbe>,
    /// The observer provides them. It is created after the cluster.
    own_alerts: OnceLock<leaders_alerts::OwnAlerts>,
    /// Every publish request takes this lock, so never block while holding it.
    replicas: Mutex<BTreeMap<String, Replica>>,
    tombstones: Mutex<Tombstones>,
    /// No other lock is taken while this one is held.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Pipelines from the configuration that aren't declared in the cluster yet.
    wanted: Vec<Definition>,
    /// Restored pipelines that aren't replicated yet.
    restored: Vec<Definition>,
    /// False while a read error may hide some of them.
    knows_restored: bool,
    bootstrap: Bootstrap,
    /// The names and ids of logs that are to be removed.
    unused_logs: BTreeSet<(String, u64)>,
    /// Why this server has no replica of some pipelines in the list.
    unfollowed: Vec<String>,
    /// What was repaired in each service's outputs, until the observer takes it.
    repairs: BTreeMap<String, Vec<String>>,
    /// The voters that gossip doesn't know, and since when.
    strangers: BTreeMap<String, Instant>,
    /// Whether this server has tried to open the replicas that the list names.
    has_reconciled: bool,
    /// The names that the last round failed to reconcile. `None` until the list has been read.
    unsettled: Option<BTreeSet<String>>,
    /// What is wrong with the peers, or with the streams in NATS.
    warnings: Vec<String>,
    /// Why this server can't be reconciled with the list right now.
    problem: Option<String>,
    is_stopping: bool,
    has_left: bool,
}

/// A replicated pipeline on this server.
struct Replica {
    record: Record,
    /// The record as it is stored on disk.
    saved: Option<Record>,
    /// `None` while replication restarts, or if it can't start.
    replication: Option<Replication>,
    /// This weak reference can be upgraded as long as the replica's most recent replication thread is
    /// running.
    thread: Weak<()>,
    steadiness: Steadiness,
}

impl Replica {
    fn new(record: Record) -> Self {
        Self {
            record,
            saved: None,
            replication: None,
            thread: Weak::new(),
            steadiness: Steadiness::default(),
        }
    }
}

impl Cluster {
    /// Joins the cluster, and starts replicating the pipelines for which this server has a replica. `url` is
    /// where clients reach this server.
    pub(crate) fn start(
        settings: &ClusterSettings,
        options: &ClusterOptions,
        url: &str,
        pipelines: Arc<Pipelines>,
    ) -> Result<Arc<Self>, crate::Error> {
        let failed = |error: &dyn std::fmt::Display| crate::Error::Cluster(error.to_string());
        let unreadable = |error| crate::Error::Data { path: pipelines.directory().to_owned(), error };
        let records = Record::read_all(pipelines.directory()).map_err(unreadable)?;
        let tombstones = Tombstones::read(pipelines.directory()).map_err(unreadable)?;
        let mut settings = settings.clone();
        let backend = match backend::find_peers(options, pipelines.directory()).map_err(unreadable)? {
            Some(peers) => {
                let directory = pipelines.directory().join(backend::DIRECTORY);
                let raft = settings.for_raft(options, &peers, url, &directory).map_err(|it| failed(&it))?;
                backend::start_raft(raft, &mut settings)
            }
            None => disruptor_cluster::Cluster::connect_with(settings.for_nats(url), &options.access()),
        };
        let backend = backend.map_err(|error| failed(&error))?;
        // On Raft, the list itself waits for the other servers.
        let is_alone = settings.seeds.is_empty() || backend.is_raft();
        let restores = unfinished_restores(pipelines.directory());
        let state = State {
            restored: restores.definitions,
            knows_restored: restores.is_complete,
            ..State::default()
        };
        let cluster = Arc::new(Self {
            node: backend.settings().node.clone(),
            url: url.to_owned(),
            backend: Mutex::new(backend),
            membership: settings
                .for_gossip(url)
                .and_then(Membership::start)
                .map_err(|error| failed(&error))?,
            pipelines,
            options: options.clone(),
            fingerprints: settings.fingerprints().map_err(|error| failed(&error))?,
            settings,
            disk: Arc::default(),
            own_alerts: OnceLock::new(),
            replicas: Mutex::default(),
            tombstones: Mutex::new(tombstones),
            state: Mutex::new(state),
        });
        cluster.pipelines.join(Arc::<Self>::downgrade(&cluster));
        let connected = cluster.pipelines.kinds().services.connect(Some(service::channels::relay(&cluster)));
        connected.expect("the server has checked its services");
        cluster.pipelines.kinds().relay_through(Box::new(Arc::downgrade(&cluster)));
        relay::serve(&cluster).map_err(|error| failed(&error))?;
        for name in cluster.pipelines.failures().into_keys() {
            if is_replica(&cluster.pipelines.directory().join(&name)) {
                cluster.pipelines.fail(&name, vec![unopened(records.contains_key(&name))]);
            }
        }
        for (name, record) in records {
            if lock(&cluster.tombstones).has(&name, record.listing.id) {
                // The pipeline was deleted. Register the replica without starting it, so that the first
                // reconciliation round removes it.
                lock(&cluster.replicas).insert(name, Replica::new(record));
            } else {
                cluster.follow(&name, record).map_err(|refusal| failed(&describe(&refusal.problems())))?;
            }
        }
        let (mut balancer, mut checked) = (Balancer::new(), None);
        cluster.repeat("cluster-gossip", move |cluster| {
            balancer.turn(cluster);
            // The balancer's rounds rely on the gossip of the round before.
            thread::sleep(cluster.settled_rest().min(3 * INTERVAL));
        })?;
        let mut probe = Arc::clone(&cluster.disk).prober(cluster.pipelines.directory());
        cluster.repeat("cluster-disk", move |_| {
            probe();
            thread::sleep(INTERVAL);
        })?;
        for host in cluster.pipelines.kinds().services.all() {
            let mut keeper = Keeper::new(Arc::clone(host));
            cluster.repeat("cluster-service", move |cluster| keeper.turn(cluster))?;
        }
        let alone_until = Instant::now() + if is_alone { Duration::ZERO } else { JOIN_TIMEOUT };
        cluster.repeat("cluster-pipelines", move |cluster| cluster.keep_up(alone_until, &mut checked))?;
        Ok(cluster)
    }

    /// Calls a function in a loop on a dedicated thread until this server stops.
    fn repeat(
        self: &Arc<Self>,
        name: &str,
        mut turn: impl FnMut(&Self) + Send + 'static,
    ) -> Result<(), crate::Error> {
        let cluster = Arc::downgrade(self);
        let run = move || {
            while let Some(cluster) = cluster.upgrade().filter(|it| it.ensure_running().is_ok()) {
                turn(&cluster);
            }
        };
        thread::Builder::new().name(name.to_owned()).spawn(run).map(drop).map_err(crate::Error::Start)
    }

    /// Reconciles this server with the list once, and waits for the next round.
    fn keep_up(&self, alone_until: Instant, checked: &mut Option<Instant>) {
        let mut result = self.reconcile();
        if self.is_raft() {
            // A peer that is refused may be why the list can't be read.
            let warnings = self.backend().check_streams(&[]);
            lock(&self.state).warnings = warnings;
        } else if result.is_ok() && checked.is_none_or(|last| last.elapsed() >= CHECK_INTERVAL) {
            let id = |(name, it): (&String, &Replica)| (name.clone(), it.record.listing.id);
            let ids: Vec<_> = lock(&self.replicas).iter().map(id).collect();
            let warnings = self.backend().check_streams(&ids);
            (lock(&self.state).warnings, *checked) = (warnings, Some(Instant::now()));
        }
        self.find_strangers();
        let has_joined = self.count_servers() > 1;
        if (has_joined || Instant::now() >= alone_until)
            && (result.is_ok() || self.backend().list(None).is_ok())
        {
            result = result.and(self.declare_wanted()).and(self.finish_restores());
        }
        let mut problem = result.err().map(|refusal| describe(&refusal.problems()));
        let has_default_nats = !self.is_raft() && self.settings.nats.is_empty();
        if let Some(problem) =
            problem.as_mut().filter(|_| has_default_nats && lock(&self.state).unsettled.is_none())
        {
            problem
                .push_str("; to replicate without NATS, use `--node` and `--peers` instead of `--cluster`");
        }
        if self.ensure_running().is_ok() && self.problem() != problem {
            log(format_args!(
                "cluster: {}",
                problem.as_deref().unwrap_or("the pipeline list is available again")
            ));
            lock(&self.state).problem = problem;
        }
        lock(&self.state).has_reconciled = true;
        // On Raft, a change of the list ends the wait, so further rounds are only for replicas that have failed.
        let is_settled = self.is_raft() && self.problem().is_none() && self.pipelines.failures().is_empty();
        let rest = if is_settled { self.settled_rest() } else { INTERVAL };
        let until = Instant::now() + rest;
        while !self.backend().wait_for_declarations(INTERVAL)
            && Instant::now() < until
            && self.ensure_running().is_ok()
        {}
    }

    /// Returns the time between two looks at all replicas.
    fn settled_rest(&self) -> Duration {
        (SETTLED_REST * lock(&self.replicas).len() as u32).clamp(INTERVAL, CHECK_INTERVAL)
    }

    /// Notes the voters that aren't members. Without secrets, only this reveals that two clusters share a
    /// name. A server without seeds may not use gossip at all.
    fn find_strangers(&self) {
        if self.is_raft() {
            return lock(&self.state).strangers.clear();
        }
        let details = |it: &Replica| Some(it.replication.as_ref()?.details().voters);
        let mut voters: BTreeSet<_> = lock(&self.replicas).values().filter_map(details).flatten().collect();
        let members = self.membership.members();
        voters.retain(|voter| {
            !self.settings.seeds.is_empty() && members.iter().all(|member| member.name != *voter)
        });
        let strangers = &mut lock(&self.state).strangers;
        strangers.retain(|name, _| voters.remove(name));
        strangers.extend(voters.into_iter().map(|name| (name, Instant::now())));
    }

    pub(crate) fn has_left(&self) -> bool {
        lock(&self.state).has_left
    }

    pub(crate) fn ensure_running(&self) -> Result<(), Refusal> {
        if lock(&self.state).is_stopping {
            let problem = Problem::new(LEFT).help(LEFT_HELP);
            return Err(Refusal::Later(problem));
        }
        Ok(())
    }

    /// Returns this server's name in the cluster.
    pub(crate) fn node(&self) -> &str {
        &self.node
    }

    /// Whether a standby redirects requests to the leader instead of forwarding them.
    pub(crate) fn redirects(&self) -> bool {
        self.options.redirect == Some(true)
    }

    /// Returns the file with the CA certificates for verifying the other servers.
    pub(crate) fn ca_file(&self) -> Option<&Path> {
        self.options.ca_file.as_deref()
    }

    /// Returns the reason why the cluster's pipelines currently can't be read or replicated, if any.
    pub(crate) fn problem(&self) -> Option<String> {
        lock(&self.state).problem.clone()
    }

    /// Whether the cluster may have this pipeline, although this server has no replica of it yet.
    pub(crate) fn may_have(&self, name: &str) -> bool {
        let state = lock(&self.state);
        state.unsettled.as_ref().is_none_or(|names| names.contains(name))
            || state.wanted.iter().any(|wanted| wanted.name == name)
    }

    pub(crate) fn has_reconciled(&self) -> bool {
        lock(&self.state).has_reconciled
    }

    /// Returns why no pipeline on this server can store events, if the disk is the cause.
    pub(crate) fn disk_problem(&self) -> Option<String> {
        self.disk.problem(Instant::now())
    }

    /// Returns what needs attention, although the replicas on this server work.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let state = lock(&self.state);
        let strangers = state.strangers.iter().filter(|(_, since)| since.elapsed() >= INTRODUCTION_TIME);
        let strangers = strangers.map(|(name, _)| {
            format!(
                "the voter `{name}` isn't a member of this cluster; if it is running, check its `seeds`, or \
                 give its cluster another `server.cluster.name`"
            )
        });
        state.warnings.iter().chain(&state.unfollowed).cloned().chain(strangers).collect()
    }

    /// Returns the directories that were moved aside and still exist, each with the name of its pipeline.
    pub(crate) fn moved_aside(&self) -> Vec<(String, PathBuf)> {
        let mut all = Vec::new();
        for entry in fs::read_dir(self.pipelines.directory()).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Some(pipeline) = moved_aside_from(&name) {
                all.push((pipeline.to_owned(), entry.path()));
            } else {
                let streams = replication::moved_aside(&self.pipelines.stream_directory(&name));
                all.extend(streams.into_iter().map(|path| (name.clone(), path)));
            }
        }
        all.sort();
        all
    }

    /// Whether this server has a replica of the pipeline, even one that doesn't run now.
    pub(crate) fn has(&self, name: &str) -> bool {
        lock(&self.replicas).contains_key(name)
    }

    /// Whether this program has a service with this name.
    pub(crate) fn has_service(&self, name: &str) -> bool {
        self.pipelines.kinds().services.get(name).is_some()
    }

    /// Returns the state of each replicated pipeline, as this server sees it.
    pub(crate) fn statuses(&self) -> BTreeMap<String, Status> {
        let status =
            |(name, it): (&String, &Replica)| Some((name.clone(), it.replication.as_ref()?.status()));
        lock(&self.replicas).iter().filter_map(status).collect()
    }

    pub(crate) fn status(&self, name: &str) -> Option<Status> {
        self.with_replication(name, Replication::status)
    }

    pub(crate) fn details(&self, name: &str) -> Option<Details> {
        self.with_replication(name, Replication::details)
    }

    /// Whether this server knows a leader of the pipeline that accepts events.
    pub(crate) fn is_available(&self, name: &str) -> bool {
        self.with_replication(name, Replication::is_available) == Some(true)
    }

    /// Calls a function with a pipeline's `Replication`. The function must not block.
    fn with_replication<T>(&self, name: &str, call: impl FnOnce(&Replication) -> T) -> Option<T> {
        lock(&self.replicas).get(name)?.replication.as_ref().map(call)
    }

    /// Declares this pipeline as soon as the list is reachable.
    pub(crate) fn want(&self, definition: Definition) {
        let wanted = &mut lock(&self.state).wanted;
        wanted.retain(|earlier| earlier.name != definition.name);
        wanted.push(definition);
    }

    /// Makes this server the leader of a pipeline, and prevents the balancer from moving the leadership away
    /// again. Returns `None` if the pipeline isn't replicated.
    pub(crate) fn promote(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
        self.ensure_running().ok()?;
        {
            let mut replicas = lock(&self.replicas);
            let replica = replicas.get_mut(name)?;
            replica.steadiness.promotions += 1;
            replica.record.is_promoted = true;
        }
        self.register();
        let service = self.pipelines.kinds().services.get(name).cloned();
        let (start, mut asked) = (Instant::now(), None::<Instant>);
        let result = loop {
            // Ask repeatedly, because the replication thread forgets the request if it reopens its replica.
            if asked.is_none_or(|asked| asked.elapsed() >= INTERVAL) {
                asked = Some(Instant::now());
                self.with_replication(name, |replication| replication.ask_to_lead(INTERVAL));
            }
            let mut status = self.status(name).unwrap_or_default();
            status.problem = status.problem.or_else(|| service.as_ref()?.readiness(false).reason());
            let result = status.promoted(limit);
            let is_final = !lock(&self.replicas).get(name)?.steadiness.was_offered();
            if result.is_ok() && is_final || start.elapsed() >= limit {
                break result;
            }
            thread::sleep(POLL_INTERVAL);
        };
        let mut replicas = lock(&self.replicas);
        let steadiness = &mut replicas.get_mut(name)?.steadiness;
        steadiness.promotions = steadiness.promotions.saturating_sub(1);
        Some(result)
    }

    /// Makes this server the leader, and declares its history authoritative. Returns `None` if the pipeline
    /// isn't replicated.
    pub(crate) fn resolve(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
        let start = Instant::now();
        self.with_replication(name, Replication::ask_to_resolve)?;
        loop {
            let (is_resolving, mut status) =
                self.with_replication(name, |it| (it.is_resolving(), it.status()))?;
            if is_resolving {
                status.role = Role::Standby;
            }
            let result = status.promoted(limit);
            if result.is_ok() || start.elapsed() >= limit {
                return Some(result);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Hands over all pipelines that this server leads, and stops replicating the remaining pipelines.
    /// Returns the names of the pipelines that didn't finish in time.
    pub(crate) fn stop(&self, limit: Duration) -> Vec<String> {
        let busy = self.end(limit, Replication::stop);
        self.membership.leave();
        busy
    }

    /// Like [`stop`](Self::stop), but the other servers also stop relying on this server's replicas.
    pub(crate) fn leave(&self, limit: Duration) -> Result<Vec<String>, Refusal> {
        self.backend().begin_leave()?;
        let mut busy = self.end(limit, Replication::leave);
        if !self.backend().leave(limit) {
            busy.push("the pipeline list".to_owned());
        }
        self.membership.leave();
        self.show_as_left();
        Ok(busy)
    }

    fn show_as_left(&self) {
        let names: Vec<_> = lock(&self.replicas).keys().cloned().collect();
        for name in names.iter().filter(|name| self.pipelines.get(name).is_none()) {
            self.pipelines.fail(name, vec![Problem::new(LEFT).help(LEFT_HELP)]);
        }
        let mut state = lock(&self.state);
        state.has_left = true;
        state.problem = Some(format!("{LEFT}; {LEFT_HELP}"));
    }

    fn end(&self, limit: Duration, end: fn(Replication, Duration) -> bool) -> Vec<String> {
        lock(&self.state).is_stopping = true;
        self.save_records();
        let start = |(name, replica): (&String, &mut Replica)| {
            let (name, replication) = (name.clone(), replica.replication.take()?);
            Some(thread::spawn(move || (!end(replication, limit)).then_some(name)))
        };
        let ending: Vec<_> = lock(&self.replicas).iter_mut().filter_map(start).collect();
        ending.into_iter().filter_map(|thread| thread.join().ok().flatten()).collect()
    }
}

impl Replicated for Cluster {
    fn has(&self, name: &str) -> bool {
        self.has(name)
    }

    fn create(&self, definition: &Definition) -> Result<Created, Refusal> {
        self.create(definition)
    }

    fn change(
        &self,
        definition: &Definition,
        original: Option<&Definition>,
        limit: Duration,
    ) -> Result<Arc<Hosted>, Refusal> {
        self.change(definition, original, limit)
    }

    fn finish_restore(&self, definition: Definition) {
        let restored = &mut lock(&self.state).restored;
        restored.retain(|earlier| earlier.name != definition.name);
        restored.push(definition);
    }

    fn delete(&self, name: &str) -> Result<bool, Refusal> {
        self.delete(name)
    }
}

/// Explains why a replica that was found at startup isn't open.
fn unopened(has_id: bool) -> Problem {
    if has_id {
        Problem::new("its replica isn't open yet").help("try again")
    } else {
        Problem::new("the pipeline's cluster id is missing from its directory")
            .help("create the pipeline again with the definition in its `pipeline.json`")
    }
}

fn describe(problems: &[Problem]) -> String {
    let text = |problem: &Problem| match &problem.help {
        Some(help) => format!("{}; {help}", problem.text),
        None => problem.text.clone(),
    };
    problems.iter().map(text).collect::<Vec<_>>().join("; ")
}
