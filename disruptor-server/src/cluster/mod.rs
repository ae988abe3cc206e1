//! Cluster support. A clustered server tracks the other servers, and holds replicas of pipelines.
//!
//! | module | purpose |
//! |---|---|
//! | `start`, `stop` | joins the cluster and starts its threads; stops or leaves |
//! | `warnings` | **the alerts about the cluster** |
//! | `raft` | starts the Raft node, recovers the cluster, and confirms leaders |
//! | `list/` | keeps the cluster's list of pipelines and this server alike; creates, changes and deletes |
//! | `listing`, `disk` | the definition in an entry of that list, and what the server keeps of the list |
//! | `replicas`, `host` | starts, stops and removes replicas; a replicated stream as a pipeline |
//! | `service/` | a replica of a service, its outputs and its channels |
//! | `balance`, `promotion` | spreads the leaders; makes this server the leader |
//! | `probe`, `scrub`, `compare` | whether the disk responds, its files are intact, and the replicas agree |
//! | `wire`, `dispatch` | the kinds of requests between servers, and the code that responds to each |
//! | `clocks` | whether this server's clock agrees with the others |
//! | `relay` | events for pipelines that other servers lead |
//! | `leaders_alerts` | fetches the alerts of the pipelines that other servers lead |
//!
//! *The list* is the cluster's shared list of pipelines. In each *round*, this server *reconciles* its
//! replicas with the list: it creates, changes or removes replicas, and restores lost entries, until the two
//! match.

mod balance;
mod clocks;
mod compare;
mod disk;
mod dispatch;
mod host;
mod leaders_alerts;
mod list;
mod listing;
mod probe;
mod promotion;
mod raft;
mod relay;
mod replicas;
mod scrub;
mod service;
mod start;
mod stop;
mod warnings;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use disruptor_api::{Definition, Problem};
use disruptor_cluster::membership::Membership;
use disruptor_cluster::replication::{Details, Replication, Role, Status};

pub(crate) use compare::{Comparison, Verdict};
pub(crate) use service::export_groups;

use crate::pipelines::{Created, Hosted, Original, Pipelines, Replicated, Result};
use crate::settings::ClusterSettings;
use crate::util::lock;
use balance::Balancing;
use disk::{Record, Tombstones};
use probe::DiskProbe;
use warnings::Findings;

/// How often this server gossips its roles, and reconciles its replicas with the list.
const INTERVAL: Duration = Duration::from_millis(500);

/// What each replica adds to the pause between two rounds, while all replicas match the list.
const IDLE_PAUSE_PER_REPLICA: Duration = Duration::from_millis(5);

const MAX_IDLE_PAUSE: Duration = Duration::from_secs(10);

/// How often a waiting request polls its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// This server's part in a cluster.
pub(crate) struct Cluster {
    raft: Arc<disruptor_cluster::Cluster>,
    url: String,
    settings: ClusterSettings,
    pub(crate) membership: Membership,
    pipelines: Arc<Pipelines>,
    disk: Arc<DiskProbe>,
    clocks: Arc<clocks::Clocks>,
    /// The observer provides them. It is created after the cluster.
    own_alerts: OnceLock<leaders_alerts::OwnAlerts>,
    /// Every publish request takes this lock, so never block while holding it.
    replicas: Mutex<BTreeMap<String, Replica>>,
    tombstones: Mutex<Tombstones>,
    /// Held while a log's id is recorded as the origin of a service's outputs, and while a log loses its id.
    origins: Mutex<()>,
    /// Held during a leave. Afterwards, it has the pipelines whose replicas may still be voters.
    leave_outcome: Mutex<Option<Vec<String>>>,
    /// No other lock is taken while this one is held.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Pipelines from the configuration that aren't declared in the cluster yet.
    pending_declarations: Vec<Definition>,
    /// What was repaired in each service's outputs, until the observer takes it.
    repairs: BTreeMap<String, Vec<String>>,
    /// Whether this server has tried to open the replicas that the list names.
    has_tried_to_reconcile: bool,
    /// The names that the last round failed to reconcile. `None` until the list has been read.
    unreconciled: Option<BTreeSet<String>>,
    findings: Findings,
    /// Why this server can't be reconciled with the list right now.
    problem: Option<String>,
    is_stopping: bool,
    has_begun_leaving: bool,
}

impl State {
    /// Whether the configuration has this pipeline, which has yet to be declared in the cluster.
    fn awaits_declaration(&self, name: &str) -> bool {
        self.pending_declarations.iter().any(|configured| configured.name == name)
    }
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
    balancing: Balancing,
}

impl Replica {
    fn new(record: Record) -> Self {
        Self { record, saved: None, replication: None, thread: Weak::new(), balancing: Balancing::default() }
    }
}

impl Cluster {
    /// Returns the pause between two runs of `reconcile` while it has nothing to fix. Each run visits every
    /// replica, so the pause grows with their number.
    fn idle_pause(&self) -> Duration {
        (IDLE_PAUSE_PER_REPLICA * lock(&self.replicas).len() as u32).clamp(INTERVAL, MAX_IDLE_PAUSE)
    }

    /// Returns this server's name in the cluster.
    pub(crate) fn node(&self) -> &str {
        self.raft.name()
    }

    /// Returns the URL that this server advertises for its HTTP API.
    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// Whether a standby redirects requests to the leader instead of forwarding them.
    pub(crate) fn redirects(&self) -> bool {
        self.settings.redirect == Some(true)
    }

    /// Returns the file with the CA certificates for verifying the other servers.
    pub(crate) fn ca_file(&self) -> Option<&Path> {
        self.settings.ca_file.as_deref()
    }

    /// Returns the reason why the cluster's pipelines currently can't be read or replicated, if any.
    pub(crate) fn problem(&self) -> Option<String> {
        lock(&self.state).problem.clone()
    }

    /// Whether the cluster may have this pipeline, although this server has no replica of it yet.
    pub(crate) fn may_await_replica(&self, name: &str) -> bool {
        let state = lock(&self.state);
        // `unreconciled` names the pipelines for which `reconcile` has failed, so their replicas may be
        // missing. `None` means that the cluster's list of pipelines is unread, and may contain any name.
        let may_be_listed = state.unreconciled.as_ref().is_none_or(|names| names.contains(name));
        may_be_listed || state.awaits_declaration(name)
    }

    /// Whether this server has tried at least once to open the replicas that the list names.
    pub(crate) fn has_tried_to_reconcile(&self) -> bool {
        lock(&self.state).has_tried_to_reconcile
    }

    /// Whether this server has a replica of the pipeline, even one that doesn't run now.
    pub(crate) fn has_replica(&self, name: &str) -> bool {
        lock(&self.replicas).contains_key(name)
    }

    pub(crate) fn replica_names(&self) -> Vec<String> {
        lock(&self.replicas).keys().cloned().collect()
    }

    /// Returns the id that this server's replica has in the list.
    fn id_of(&self, name: &str) -> Option<u64> {
        lock(&self.replicas).get(name).map(|replica| replica.record.listing.id)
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

    /// Returns the state of a pipeline's replication, or `None` if this server has no running replica of it.
    pub(crate) fn status(&self, name: &str) -> Option<Status> {
        self.with_replication(name, Replication::status)
    }

    pub(crate) fn leads(&self, name: &str) -> bool {
        self.with_replication(name, Replication::role) == Some(Role::Leader)
    }

    /// Returns the pipeline's leader, if that is another server. Returns `None` if the status names this
    /// server, which it may still do while this server reopens its replica.
    fn other_leader(&self, name: &str) -> Option<String> {
        self.status(name)?.leader.filter(|leader| leader != self.node())
    }

    pub(crate) fn details(&self, name: &str) -> Option<Details> {
        self.with_replication(name, Replication::details)
    }

    /// Whether this server knows a leader of the pipeline that accepts events.
    pub(crate) fn is_available(&self, name: &str) -> bool {
        self.with_replication(name, Replication::is_available) == Some(true)
    }

    pub(crate) fn reaches_majority(&self) -> bool {
        self.raft.reaches_majority()
    }

    pub(crate) fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    /// Calls a function with a pipeline's `Replication`, or returns `None` if this server has no running
    /// replica of the pipeline. The function must not block, because it runs under a lock that every publish
    /// request takes.
    fn with_replication<T>(&self, name: &str, call: impl FnOnce(&Replication) -> T) -> Option<T> {
        lock(&self.replicas).get(name)?.replication.as_ref().map(call)
    }
}

// A method that calls its own name doesn't recurse: it calls `Cluster`'s inherent method.
impl Replicated for Cluster {
    fn has_replica(&self, name: &str) -> bool {
        self.has_replica(name)
    }

    fn has_local(&self, name: &str) -> bool {
        self.has_local(name)
    }

    fn replica_definition(&self, name: &str) -> Option<Definition> {
        let listing = self.replica_record(name)?.listing;
        // A deleted replica keeps its record until its files are removed. A new pipeline must not inherit it.
        if lock(&self.tombstones).has(name, listing.id) {
            return None;
        }
        listing::definition_of(&listing).ok()
    }

    fn create(&self, definition: &Definition) -> Result<Created> {
        self.create(definition)
    }

    fn change(
        &self,
        definition: &Definition,
        original: Option<&Original>,
        limit: Duration,
    ) -> Result<Arc<Hosted>> {
        self.change(definition, original, limit)
    }

    fn is_converting(&self, name: &str) -> bool {
        self.replica_record(name).is_some_and(|record| record.is_converting)
    }

    fn check_restore(&self, definition: &Definition) -> Result {
        self.check_restore(definition)
    }

    fn replicate_restored(&self, definition: &Definition) -> Result {
        self.replicate_restored(definition)
    }

    fn complete_change(&self, name: &str) -> Result<Arc<Hosted>> {
        self.complete_change(name)
    }

    fn delete(&self, name: &str) -> Result<bool> {
        self.delete(name)
    }
}

/// Tells the operator that a configured pipeline isn't replicated, because it was stored as a local one.
pub(crate) fn log_stays_local(name: &str) {
    crate::util::log(format_args!(
        "pipeline `{name}` stays local: to replicate it, run `disruptor cluster replicate {name}`"
    ));
}

/// Returns problems with their help as one line.
fn one_line(problems: &[Problem]) -> String {
    let text = |problem: &Problem| match &problem.help {
        Some(help) => format!("{}; {help}", problem.text),
        None => problem.text.clone(),
    };
    problems.iter().map(text).collect::<Vec<_>>().join("; ")
}
