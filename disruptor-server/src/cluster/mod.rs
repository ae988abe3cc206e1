//! A server that belongs to a cluster: it knows the other servers, and has copies of replicated pipelines.

mod host;
mod settings;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_cluster::membership::{self, Membership};
use disruptor_cluster::replication::{self, Replication, Role, Status};
use disruptor_cluster::{Declaration, Error};
use disruptor_engine::config::Document;

use crate::app::lock;
use crate::pipeline::{Consistency, Definition, Pipeline, Problem};
use crate::pipelines::{Created, Pipelines};
use host::Program;
pub use settings::ClusterSettings;

/// How often the other servers learn what this one does.
const INTERVAL: Duration = Duration::from_millis(500);

/// How often all declared pipelines are compared with those that are here. Changes are announced, too.
const COMPARE: Duration = Duration::from_secs(5);

/// The time in which a new pipeline has a leader.
const PATIENCE: Duration = Duration::from_secs(10);

/// The time in which a pipeline hands over when its definition changes.
const HANDOVER: Duration = Duration::from_secs(5);

/// This server's part in a cluster.
pub(crate) struct Cluster {
    nats: Arc<disruptor_cluster::Cluster>,
    pub(crate) membership: Membership,
    pipelines: Arc<Pipelines>,
    replicated: Mutex<BTreeMap<String, Replicated>>,
    /// Pipelines of the configuration, until they are declared.
    wanted: Mutex<Vec<Definition>>,
    /// Why the declared pipelines can't be read now.
    problem: Mutex<Option<String>>,
    is_stopping: AtomicBool,
}

struct Replicated {
    declaration: Declaration,
    replication: Replication,
}

impl Cluster {
    /// Joins the cluster, and follows the pipelines of which this server has a copy.
    pub(crate) fn start(
        settings: &ClusterSettings,
        address: SocketAddr,
        scheme: &str,
        pipelines: Arc<Pipelines>,
    ) -> Result<Arc<Self>, crate::Error> {
        let failed = |error: &dyn std::fmt::Display| crate::Error::Cluster(error.to_string());
        let node = settings.node();
        let url = settings.url.clone().unwrap_or_else(|| format!("{scheme}://{address}"));
        let bind = settings.bind.unwrap_or_else(|| ([127, 0, 0, 1], 7946).into());
        let mut gossip = membership::Settings::new(&node, bind).http(&url).version(env!("CARGO_PKG_VERSION"));
        for seed in &settings.seeds {
            gossip = gossip.seed(seed);
        }
        for secret in &settings.secrets {
            gossip = gossip.secret(membership::Secret::new(secret.reveal()).map_err(|error| failed(&error))?);
        }
        if let Some(address) = settings.advertise {
            gossip = gossip.advertise(address);
        }
        if let Some(time) = settings.probe_interval {
            gossip = gossip.probe_interval(time.0);
        }
        if let Some(time) = settings.gossip_interval {
            gossip = gossip.gossip_interval(time.0);
        }
        if let Some(time) = settings.suspicion {
            gossip = gossip.suspicion(time.0);
        }
        let mut nats = disruptor_cluster::Settings { node, url, ..Default::default() };
        if let Some(name) = &settings.name {
            nats.cluster.clone_from(name);
        }
        if !settings.nats.is_empty() {
            nats.servers.clone_from(&settings.nats);
        }
        if let Some(lease) = settings.lease {
            nats.lease = lease.0;
        }
        if let Some(keep) = settings.keep {
            nats.keep = keep.0;
        }
        nats.replicas = settings.replicas;
        let cluster = Arc::new(Self {
            nats: disruptor_cluster::Cluster::connect(nats).map_err(|error| failed(&error))?,
            membership: Membership::start(gossip).map_err(|error| failed(&error))?,
            pipelines,
            replicated: Mutex::default(),
            wanted: Mutex::default(),
            problem: Mutex::default(),
            is_stopping: AtomicBool::new(false),
        });
        cluster.pipelines.join(Arc::downgrade(&cluster));
        for (definition, id) in cluster.pipelines.copies() {
            if let Ok(text) = definition.to_stored() {
                cluster.follow(&definition.name, &Declaration { id, definition: text });
            }
        }
        let weak = Arc::downgrade(&cluster);
        let thread = thread::Builder::new().name("cluster-pipelines".to_owned());
        thread.spawn(move || keep_up(&weak)).map_err(crate::Error::Start)?;
        Ok(cluster)
    }

    /// Returns this server's name in the cluster.
    pub(crate) fn node(&self) -> &str {
        &self.nats.settings().node
    }

    /// Returns why the cluster's pipelines can't be read now.
    pub(crate) fn problem(&self) -> Option<String> {
        lock(&self.problem).clone()
    }

    /// Returns the state of each replicated pipeline, as this server sees it.
    pub(crate) fn statuses(&self) -> BTreeMap<String, Status> {
        let replicated = lock(&self.replicated);
        replicated.iter().map(|(name, it)| (name.clone(), it.replication.status())).collect()
    }

    pub(crate) fn status(&self, name: &str) -> Option<Status> {
        lock(&self.replicated).get(name).map(|it| it.replication.status())
    }

    /// Declares this pipeline as soon as NATS answers.
    pub(crate) fn want(&self, definition: Definition) {
        lock(&self.wanted).push(definition);
    }

    /// Creates a pipeline on all servers.
    pub(crate) fn create(&self, definition: &Definition) -> Result<Created, Vec<Problem>> {
        Pipeline::check(definition, &self.pipelines.kinds())?;
        let name = &definition.name;
        let text = definition.to_stored().map_err(|error| problem(&error))?;
        let is_new = lock(&self.replicated).get(name).is_none();
        let declaration = self.nats.declare(name, &text).map_err(|error| problem(&error))?;
        self.follow(name, &declaration);
        let hosted = self.wait_for(name)?;
        Ok(match declaration.definition == text {
            true if is_new => Created::New(hosted),
            true => Created::Known(hosted),
            false => Created::Other(hosted),
        })
    }

    /// Gives a pipeline another definition on all servers.
    pub(crate) fn change(
        &self,
        definition: &Definition,
    ) -> Result<Arc<crate::pipelines::Hosted>, Vec<Problem>> {
        Pipeline::check(definition, &self.pipelines.kinds())?;
        let text = definition.to_stored().map_err(|error| problem(&error))?;
        let declaration =
            self.nats.declare_again(&definition.name, &text).map_err(|error| problem(&error))?;
        self.follow(&definition.name, &declaration);
        self.wait_for(&definition.name)
    }

    /// Deletes a pipeline on all servers. Returns false if it isn't replicated.
    pub(crate) fn delete(&self, name: &str) -> Result<bool, Problem> {
        let is_known = self.nats.withdraw(name).map_err(|error| Problem::new(error.to_string()))?;
        Ok(self.forget(name)? || is_known)
    }

    /// Makes this server the leader of a pipeline. Returns `None` if that isn't replicated.
    pub(crate) fn promote(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
        let start = Instant::now();
        let mut asked: Option<Instant> = None;
        // Every request that publishes takes the lock, so it isn't held while this waits.
        loop {
            // The node forgets the wish when it opens its copy again.
            if asked.is_none_or(|asked| asked.elapsed() >= INTERVAL) {
                asked = Some(Instant::now());
                lock(&self.replicated).get(name)?.replication.ask_to_lead(INTERVAL);
            }
            let result = self.status(name)?.promoted(limit);
            if result.is_ok() || start.elapsed() >= limit {
                return Some(result);
            }
            thread::sleep(Duration::from_millis(2));
        }
    }

    /// Hands over all pipelines that this server leads, and stops following the others. Returns the names of
    /// those that weren't done in time.
    pub(crate) fn stop(&self, limit: Duration) -> Vec<String> {
        // Relaxed: the thread looks again soon.
        self.is_stopping.store(true, Ordering::Relaxed);
        let all = std::mem::take(&mut *lock(&self.replicated));
        let stop = |(name, it): (String, Replicated)| {
            thread::spawn(move || (!it.replication.stop(limit)).then_some(name))
        };
        let stopping: Vec<_> = all.into_iter().map(stop).collect();
        let busy = stopping.into_iter().filter_map(|thread| thread.join().ok().flatten()).collect();
        self.membership.leave();
        busy
    }

    /// Waits until a pipeline is here, and some server leads it.
    fn wait_for(&self, name: &str) -> Result<Arc<crate::pipelines::Hosted>, Vec<Problem>> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let status = self.status(name).unwrap_or_default();
            if let Some(hosted) = self.pipelines.get(name)
                && status.leader.is_some()
            {
                return Ok(hosted);
            }
            if Instant::now() >= deadline {
                let reason = status.problem.unwrap_or_else(|| "no server leads it yet".to_owned());
                return Err(problem(&format_args!("the pipeline is declared, but {reason}")));
            }
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Follows a declared pipeline, unless this server already does.
    fn follow(&self, name: &str, declaration: &Declaration) {
        // Relaxed: a pipeline that begins now is ended with the process.
        if self.is_stopping.load(Ordering::Relaxed) {
            return;
        }
        let mut replicated = lock(&self.replicated);
        if replicated.get(name).is_some_and(|known| known.declaration == *declaration) {
            return;
        }
        if let Some(known) = replicated.remove(name) {
            // The others take over meanwhile.
            let _ = known.replication.stop(HANDOVER);
        }
        match self.start_replication(declaration) {
            Ok(replication) => {
                let declaration = declaration.clone();
                replicated.insert(name.to_owned(), Replicated { declaration, replication });
            }
            Err(problems) => self.pipelines.fail(name, problems),
        }
    }

    fn start_replication(&self, declaration: &Declaration) -> Result<Replication, Vec<Problem>> {
        let document = Document::parse("", declaration.definition.as_bytes());
        let definition: Definition =
            document.and_then(|document| document.get()).map_err(|error| error.problems)?;
        let options = self.pipelines.prepare(&definition)?;
        let directory = self.pipelines.stream_directory(&definition.name);
        let consistency = match definition.consistency {
            Some(Consistency::Async) => replication::Consistency::Async,
            _ => replication::Consistency::Quorum,
        };
        let name = definition.name.clone();
        let program = Program { pipelines: Arc::clone(&self.pipelines), definition };
        Replication::start(&self.nats, (&name, declaration.id), &directory, options, consistency, program)
            .map_err(|error| problem(&error))
    }

    /// Removes this server's copy of a pipeline. Returns false if there is none.
    fn forget(&self, name: &str) -> Result<bool, Problem> {
        let Some(known) = lock(&self.replicated).remove(name) else { return Ok(false) };
        // It is deleted, so nobody has to take over.
        let _ = known.replication.stop(Duration::ZERO);
        self.pipelines.remove_copy(name)?;
        self.membership.unregister(name);
        Ok(true)
    }

    /// Makes the pipelines of this server those that are declared.
    fn compare(&self) -> Result<(), Error> {
        let wanted = std::mem::take(&mut *lock(&self.wanted));
        for (index, definition) in wanted.iter().enumerate() {
            let text = definition.to_stored().unwrap_or_default();
            if let Err(error) = self.nats.declare(&definition.name, &text) {
                lock(&self.wanted).extend_from_slice(&wanted[index..]);
                return Err(error);
            }
        }
        let declared = self.nats.declarations()?;
        for (name, declaration) in &declared {
            self.follow(name, declaration);
        }
        let known: Vec<String> = lock(&self.replicated).keys().cloned().collect();
        for name in known.iter().filter(|name| !declared.contains_key(*name)) {
            if self.nats.is_withdrawn(name)? {
                // If it can't be removed, the next look tries again.
                let _ = self.forget(name);
            }
        }
        Ok(())
    }

    /// Tells the other servers what this one does.
    fn register(&self) {
        for (name, status) in self.statuses() {
            let role = match status.role {
                Role::Leader => membership::Role::Leader,
                Role::Standby => membership::Role::Standby,
            };
            // A name that is too long for gossip can't have been declared.
            let _ = self
                .membership
                .register(membership::Pipeline::new(name, role).epoch(status.epoch).lag(status.lag));
        }
    }
}

/// Keeps this server up to date until it stops.
fn keep_up(cluster: &Weak<Cluster>) {
    let mut compared: Option<Instant> = None;
    while let Some(cluster) = cluster.upgrade() {
        // Relaxed: as in `stop`.
        if cluster.is_stopping.load(Ordering::Relaxed) {
            return;
        }
        if compared.is_none_or(|last| last.elapsed() >= COMPARE) {
            let problem = cluster.compare().err().map(|error| error.to_string());
            compared = problem.is_none().then(Instant::now);
            *lock(&cluster.problem) = problem;
        }
        cluster.register();
        if cluster.nats.wait_for_declarations(INTERVAL) {
            compared = None;
        }
    }
}

fn problem(error: &dyn std::fmt::Display) -> Vec<Problem> {
    vec![Problem::new(error.to_string())]
}
