//! All pipelines of a server, by name.

mod capacity;
mod directory_lock;
mod hosted;
mod instance;
mod opening;
mod reserve;
mod restoring;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};
use std::{fs, io};

use disruptor_api::{Definition, Problem};
use disruptor_engine::{Options, Stream, system};
use tokio::sync::Semaphore;

use self::capacity::Capacity;
use self::opening::Unopened;
use crate::pipeline::{
    Pipeline, STREAM, StageKinds, read_definition, remove_directory, remove_leftovers, targets,
};
use crate::stages::crashes::CrashWatch;
use crate::util::lock;
pub(crate) use directory_lock::DirectoryLock;
pub(crate) use hosted::{Claim, Deletion, Hosted};
pub(crate) use instance::Instance;
pub(crate) use opening::Opener;
pub(crate) use reserve::adjust_reserve;
pub(crate) use restoring::{
    RESTORED_NOTE, UNFINISHED_RESTORES, move_into_place, restored_note, unfinished_restores,
};

/// How long to wait for a pipeline's journal to be reopened when its definition changes.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long stages have to finish their current event when another server takes over.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// How many pipelines stop their stages at the same time when the server stops. Each stage of an idle
/// pipeline needs a thread to stop.
const CLOSED_TOGETHER: usize = 64;

/// The number of permits of [`Pipelines::creations`].
const MAX_CREATIONS: usize = 16;

pub(crate) const OUTDATED: &str = "the definition has changed since you read it";

fn needs_cluster() -> Problem {
    Problem::new("the pipeline is replicated, but this server isn't part of a cluster")
        .at("/consistency")
        .help("start the server with --node and --peers, or leave `consistency` out")
}

/// The result of a request to create a pipeline.
#[derive(Debug)]
pub(crate) enum Created {
    New(Arc<Hosted>),
    /// The pipeline already exists with the same definition.
    Known(Arc<Hosted>),
    /// The pipeline already exists with a different definition.
    Other(Arc<Hosted>),
}

/// Why a pipeline isn't created, changed or deleted.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The definition is invalid.
    Wrong(Vec<Problem>),
    /// Another pipeline has the name.
    Conflict(Problem),
    /// The definition isn't the one that the caller has edited.
    Outdated,
    /// The same request may succeed later.
    Later(Problem),
    /// NATS has no room for the pipeline, or an OS limit has been reached.
    NoRoom(Problem),
    /// A file can't be changed.
    Failed(Problem),
}

impl Refusal {
    pub(crate) fn problems(self) -> Vec<Problem> {
        match self {
            Self::Wrong(problems) => problems,
            Self::Outdated => vec![Problem::new(OUTDATED)],
            Self::Conflict(it) | Self::Later(it) | Self::NoRoom(it) | Self::Failed(it) => vec![it],
        }
    }

    pub(crate) fn deleted_meanwhile() -> Self {
        Self::Later(Problem::new("the pipeline was deleted meanwhile"))
    }
}

impl From<Vec<Problem>> for Refusal {
    fn from(mut problems: Vec<Problem>) -> Self {
        if lacks_room(&problems) { Self::NoRoom(problems.remove(0)) } else { Self::Wrong(problems) }
    }
}

/// Whether the only problem is a full disk or a limit of the OS.
fn lacks_room(problems: &[Problem]) -> bool {
    matches!(problems, [only] if system::advice_for(&only.text).is_some())
}

/// The file in a replicated pipeline's directory that stores the pipeline's entry from the cluster's list.
pub(crate) const RECORD: &str = "declaration.json";

/// Whether the directory belongs to a replicated pipeline.
pub(crate) fn is_replica(directory: &Path) -> bool {
    directory.join(RECORD).exists() || read_definition(directory).is_ok_and(|it| it.is_replicated())
}

/// Returns the pipeline whose directory was moved aside under this name.
pub(crate) fn moved_aside_from(name: &str) -> Option<&str> {
    name.split_once(".aside-").map(|(pipeline, _)| pipeline)
}

/// Manages the replicated pipelines. Every change to a replicated pipeline goes through the cluster.
pub(crate) trait Replicated: Send + Sync {
    /// Whether this server has a replica of the pipeline, even one that doesn't run now.
    fn has(&self, name: &str) -> bool;
    fn create(&self, definition: &Definition) -> Result<Created, Refusal>;
    fn change(
        &self,
        definition: &Definition,
        original: Option<&Definition>,
        limit: Duration,
    ) -> Result<Arc<Hosted>, Refusal>;
    /// Keeps trying to replicate a restored pipeline that is still local.
    fn finish_restore(&self, definition: Definition);
    fn delete(&self, name: &str) -> Result<bool, Refusal>;
}

/// All pipelines of a server. Each pipeline has a directory with the same name.
#[derive(Debug)]
pub(crate) struct Pipelines {
    directory: PathBuf,
    /// This field is dropped before the directory lock.
    crashes: CrashWatch,
    lock: DirectoryLock,
    kinds: RwLock<StageKinds>,
    open: RwLock<BTreeMap<String, Arc<Hosted>>>,
    unopened: Unopened,
    capacity: Capacity,
    /// Why pipelines that exist couldn't be opened.
    failed: Mutex<BTreeMap<String, Vec<Problem>>>,
    /// Held while a pipeline is created or deleted.
    changes: Mutex<()>,
    /// Limits the requests that wait on a thread to create a pipeline. A burst of such requests would
    /// otherwise occupy all threads that other blocking requests need.
    pub(crate) creations: Semaphore,
    /// The cluster to which the server belongs.
    cluster: OnceLock<Weak<dyn Replicated>>,
}

impl Pipelines {
    /// Locks this directory, and lists its pipelines. An [`Opener`] then opens them. If a pipeline can't be
    /// opened, the others still work.
    pub(crate) fn open(directory: &Path, kinds: StageKinds) -> io::Result<Self> {
        let lock = DirectoryLock::take(directory)?;
        remove_leftovers(directory)?;
        adjust_reserve(directory);
        let crashes = kinds.watch_crashes(directory);
        let entries = fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
        let names = entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok());
        Ok(Self {
            directory: directory.to_owned(),
            crashes,
            lock,
            kinds: RwLock::new(kinds),
            open: RwLock::default(),
            unopened: Unopened::new(names.filter(|name| moved_aside_from(name).is_none())),
            capacity: Capacity::claim(),
            failed: Mutex::default(),
            changes: Mutex::default(),
            creations: Semaphore::new(MAX_CREATIONS),
            cluster: OnceLock::new(),
        })
    }

    pub(crate) fn kinds(&self) -> StageKinds {
        self.kinds.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets the stage kinds and permissions for pipelines that are created after this call.
    pub(crate) fn set_kinds(&self, kinds: StageKinds) {
        *self.kinds.write().unwrap_or_else(PoisonError::into_inner) = kinds;
    }

    /// Returns a pipeline. While the server is starting, this may open the pipeline first.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<Hosted>> {
        self.get_open(name).or_else(|| {
            self.open_on_demand(name);
            self.get_open(name)
        })
    }

    fn get_open(&self, name: &str) -> Option<Arc<Hosted>> {
        self.open.read().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    /// Removes a pipeline from the open pipelines.
    fn take_out(&self, name: &str) -> Option<Arc<Hosted>> {
        let removed = self.open.write().unwrap_or_else(PoisonError::into_inner).remove(name);
        removed.inspect(|hosted| self.capacity.release(hosted.pipeline.spec()))
    }

    /// Returns how many connections the limit of open files allows in addition to the pipelines.
    pub(crate) fn max_connections(&self) -> usize {
        self.capacity.max_connections()
    }

    /// Returns the pipelines that are open. See [`opened`](Self::opened).
    pub(crate) fn list(&self) -> Vec<Arc<Hosted>> {
        self.open.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// Returns why this pipeline couldn't be opened.
    pub(crate) fn failure(&self, name: &str) -> Option<Vec<Problem>> {
        lock(&self.failed).get(name).cloned()
    }

    pub(crate) fn failures(&self) -> BTreeMap<String, Vec<Problem>> {
        lock(&self.failed).clone()
    }

    /// Takes the lock that prevents other threads from creating, changing or deleting pipelines.
    pub(crate) fn lock_changes(&self) -> MutexGuard<'_, ()> {
        lock(&self.changes)
    }

    /// Like [`lock_changes`](Self::lock_changes), but returns `None` during a change.
    pub(crate) fn try_lock_changes(&self) -> Option<MutexGuard<'_, ()>> {
        self.changes.try_lock().ok()
    }

    /// Records in a user's definition which service owns the pipeline, if any.
    fn adopt(&self, definition: Definition) -> Result<Definition, Vec<Problem>> {
        let stored = self.get(&definition.name).and_then(|known| known.pipeline.spec().service.clone());
        self.kinds().services.adopt(definition, stored).map_err(|problem| vec![problem])
    }

    /// Creates a pipeline, unless there is one with this name.
    pub(crate) fn create(&self, definition: Definition) -> Result<Created, Refusal> {
        let definition = self.adopt(definition)?;
        if definition.is_replicated() {
            return self.cluster().ok_or_else(|| vec![needs_cluster()])?.create(&definition);
        }
        let _one_at_a_time = self.lock_changes();
        if let Some(known) = self.get(&definition.name) {
            let is_same = *known.pipeline.spec() == definition;
            return Ok(if is_same { Created::Known(known) } else { Created::Other(known) });
        }
        // Validate first, because validation also rejects names that would escape the directory.
        let (kinds, name) = (self.kinds(), definition.name.clone());
        Pipeline::validate(&definition, &kinds)?;
        let directory = self.directory.join(&name);
        // If a replica were opened as a local pipeline, it would accept events that the other replicas never
        // receive.
        if is_replica(&directory) || self.cluster().is_some_and(|cluster| cluster.has(&name)) {
            let problem = Problem::new(format!("there is a replicated pipeline `{name}`"));
            return Err(Refusal::Conflict(problem.help("choose another name")));
        }
        if self.failure(&name).is_none() || !Pipeline::exists(&directory) {
            self.prepare_cycle_check(&definition);
            return self.create_new(definition).map(Created::New);
        }
        // The pipeline exists on disk, but failed to open earlier. Try again with its stored definition.
        let known = self.open_stored(&name)?;
        let is_same = *known.pipeline.spec() == definition;
        Ok(if is_same { Created::Known(known) } else { Created::Other(known) })
    }

    /// Creates a local pipeline that doesn't exist yet.
    fn create_new(&self, definition: Definition) -> Result<Arc<Hosted>, Refusal> {
        self.capacity.check(&definition, None).map_err(Refusal::NoRoom)?;
        let kinds = self.kinds();
        // Validation also rejects names that would escape the directory.
        Pipeline::validate(&definition, &kinds)?;
        let directory = self.directory.join(&definition.name);
        let is_new = !directory.exists();
        let created = Pipeline::new(&directory, definition, &kinds);
        if created.is_err() && is_new {
            // The new pipeline has no events yet. Ignore a cleanup error, because the original error is more
            // informative.
            let _ = remove_directory(&directory);
        }
        Ok(self.add(created?))
    }

    /// Opens a local pipeline with the definition that is stored in its directory.
    fn open_stored(&self, name: &str) -> Result<Arc<Hosted>, Vec<Problem>> {
        let directory = self.directory.join(name);
        let stored = read_definition(&directory);
        if directory.join(RECORD).exists() || stored.as_ref().is_ok_and(Definition::is_replicated) {
            return Err(vec![needs_cluster()]);
        }
        let stored = stored?;
        self.capacity.check(&stored, None).map_err(|problem| vec![problem])?;
        let pipeline = Pipeline::open_with(&directory, stored.clone(), Some(stored), &self.kinds())?;
        Ok(self.insert(name, pipeline, Instance::of_local(&directory)))
    }

    /// A definition that publishes to other pipelines may create a cycle. The cycle check only sees open
    /// pipelines, so all pipelines must be opened first.
    fn prepare_cycle_check(&self, definition: &Definition) {
        if !targets(definition).is_empty() {
            self.open_all();
        }
    }

    /// Changes a pipeline's definition, if it is still the `original` or that is `None`. The stages have up to
    /// `limit` to finish their current event.
    pub(crate) fn change(
        &self,
        definition: Definition,
        original: Option<&Definition>,
        limit: Duration,
    ) -> Result<Arc<Hosted>, Refusal> {
        let definition = self.adopt(definition)?;
        if definition.is_replicated() {
            return self.cluster().ok_or_else(|| vec![needs_cluster()])?.change(&definition, original, limit);
        }
        let _one_at_a_time = self.lock_changes();
        let known = self.get(&definition.name).ok_or_else(Refusal::deleted_meanwhile)?;
        let old = known.pipeline.spec().clone();
        if old.is_replicated() {
            let text = "a replicated pipeline can't become a local one";
            let help = "keep its `consistency`, or publish the events to a pipeline with another name";
            return Err(vec![Problem::new(text).at("/consistency").help(help)].into());
        }
        if old == definition {
            return Ok(known);
        }
        if original.is_some_and(|original| *original != old) {
            return Err(Refusal::Outdated);
        }
        Pipeline::validate(&definition, &self.kinds())?;
        self.capacity.check(&definition, Some(&old)).map_err(Refusal::NoRoom)?;
        self.prepare_cycle_check(&definition);
        self.close_local(known, limit)?;
        self.reopen_local(&definition).map_err(|problems| {
            // If reopening the old definition also fails, the reason is reported to clients.
            let _ = self.reopen_local(&old);
            problems.into()
        })
    }

    /// Closes a local pipeline whose definition is changing. The caller holds the [change
    /// lock](Self::lock_changes).
    pub(crate) fn close_local(&self, known: Arc<Hosted>, limit: Duration) -> Result<(), Refusal> {
        self.stop_local(&known, limit)?;
        known.pipeline.stream().clone().close();
        Ok(())
    }

    /// Like [`close_local`](Self::close_local), but the caller has to close the stream.
    pub(crate) fn stop_local(&self, known: &Hosted, limit: Duration) -> Result<(), Refusal> {
        let busy = known.pipeline.stop(limit);
        if !busy.is_empty() {
            known.pipeline.resume();
            let text = format!("these stages are still handling an event: {}", busy.join(", "));
            let help = "try again, or delete the pipeline if a stage is stuck";
            return Err(Refusal::Later(Problem::new(text).help(help)));
        }
        // In the meantime, requests fail with this reason, and clients retry.
        let name = &known.pipeline.spec().name;
        self.fail(name, vec![Problem::new("its definition is being changed").help("try again")]);
        self.take_out(name);
        known.drop_publishers();
        known.pipeline.stop_inputs();
        Ok(())
    }

    /// Opens a local pipeline that was just closed, with this definition.
    pub(crate) fn reopen_local(&self, definition: &Definition) -> Result<Arc<Hosted>, Vec<Problem>> {
        let (directory, deadline) = (self.directory.join(&definition.name), Instant::now() + REOPEN_TIMEOUT);
        loop {
            match Pipeline::new(&directory, definition.clone(), &self.kinds()) {
                Ok(pipeline) => return Ok(self.add(pipeline)),
                // Retry, because the old journal is closed asynchronously on its own thread.
                Err(problems) if Instant::now() < deadline && !lacks_room(&problems) => {
                    std::thread::sleep(Duration::from_millis(5))
                }
                Err(problems) => {
                    self.fail(&definition.name, problems.clone());
                    return Err(problems);
                }
            }
        }
    }

    fn add(&self, pipeline: Pipeline) -> Arc<Hosted> {
        let name = pipeline.spec().name.clone();
        self.insert(&name, pipeline, Instance::of_local(&self.directory.join(&name)))
    }

    fn insert(&self, name: &str, pipeline: Pipeline, instance: Option<Instance>) -> Arc<Hosted> {
        let hosted = Arc::new(Hosted::new(pipeline, instance));
        lock(&self.failed).remove(name);
        self.capacity.reserve(hosted.pipeline.spec());
        let replaced = self
            .open
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(name.to_owned(), Arc::clone(&hosted));
        replaced.inspect(|old| self.capacity.release(old.pipeline.spec()));
        hosted.pipeline.stream().idle_policy().inspect(|policy| self.capacity.apply(policy));
        hosted
    }

    /// Deletes a pipeline and its events. Returns false if the pipeline doesn't exist.
    pub(crate) fn delete(&self, name: &str) -> Result<bool, Refusal> {
        let one_at_a_time = self.lock_changes();
        if let Some(cluster) = self.cluster().filter(|cluster| cluster.has(name)) {
            drop(one_at_a_time);
            return cluster.delete(name);
        }
        self.open_on_demand(name);
        let removed = self.take_out(name);
        match removed {
            Some(hosted) => {
                hosted.deletion.begin();
                hosted.drop_publishers();
                // The failure keeps the pipeline known, so that the request can be repeated.
                let removed = hosted.pipeline.remove().inspect_err(|it| self.fail(name, vec![it.clone()]));
                removed.map_err(Refusal::Failed)?;
                hosted.pipeline.stream().idle_policy().inspect(|it| self.capacity.apply(it));
            }
            // Failures are recorded only for names found in the data directory, so this path can't escape the
            // directory.
            None if self.failure(name).is_some() => self.remove(name)?,
            None => return Ok(false),
        }
        Ok(true)
    }

    /// Sets the cluster to which the server belongs.
    pub(crate) fn join(&self, cluster: Weak<dyn Replicated>) {
        self.cluster.set(cluster).expect("a server starts once");
    }

    /// Returns the cluster to which the server belongs.
    fn cluster(&self) -> Option<Arc<dyn Replicated>> {
        self.cluster.get().and_then(Weak::upgrade)
    }

    /// Returns the data directory, in which each pipeline has a subdirectory.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn stream_directory(&self, name: &str) -> PathBuf {
        self.directory.join(name).join(STREAM)
    }

    /// Creates the directory of a replicated pipeline, and returns the options of its stream.
    pub(crate) fn prepare(&self, definition: &Definition) -> Result<Options, Vec<Problem>> {
        let options = Pipeline::stream_options(definition, &self.kinds())?;
        let directory = self.stream_directory(&definition.name);
        disruptor_engine::files::create_directories(&directory)
            .map_err(|error| vec![Problem::new(format!("cannot create {}: {error}", directory.display()))])?;
        Ok(options)
    }

    /// Serves a replicated stream as a pipeline. Its stages don't run.
    pub(crate) fn host(&self, definition: &Definition, id: u64, stream: Stream) -> Result<(), Vec<Problem>> {
        let directory = self.directory.join(&definition.name);
        let opened = Pipeline::with_stream(&directory, definition.clone(), &self.kinds(), stream);
        let pipeline = opened.inspect_err(|problems| self.fail(&definition.name, problems.clone()))?;
        self.insert(&definition.name, pipeline, Some(Instance::Replicated(id)));
        Ok(())
    }

    /// Drops every handle of a replicated stream. Clients are asked to retry.
    pub(crate) fn release(&self, name: &str) {
        let removed = self.take_out(name);
        self.fail(name, vec![Problem::new("another server is taking over the pipeline").help("try again")]);
        if let Some(hosted) = removed {
            hosted.drop_publishers();
            hosted.pipeline.stop_inputs();
            // Wait only for a limited time, so that a stuck stage can't block the handover.
            hosted.pipeline.stop(RELEASE_TIMEOUT);
        }
    }

    /// Records why a pipeline can't be used now.
    pub(crate) fn fail(&self, name: &str, problems: Vec<Problem>) {
        lock(&self.failed).insert(name.to_owned(), problems);
    }

    /// Forgets a pipeline that isn't open, and whose directory is gone.
    pub(crate) fn forget(&self, name: &str) {
        lock(&self.failed).remove(name);
    }

    /// Removes the directory of a deleted pipeline that isn't open.
    pub(crate) fn remove(&self, name: &str) -> Result<(), Refusal> {
        remove_directory(&self.directory.join(name)).map_err(Refusal::Failed)?;
        self.forget(name);
        Ok(())
    }

    /// Stops all stages and closes all streams. Returns the stages that are still busy, as `PIPELINE/STAGE`.
    pub(crate) fn close(&self, limit: Duration) -> Vec<String> {
        let deadline = Instant::now() + limit;
        let _one_at_a_time = lock(&self.changes);
        self.unopened.cancel();
        let open = std::mem::take(&mut *self.open.write().unwrap_or_else(PoisonError::into_inner));
        let mut busy = Vec::new();
        for group in Vec::from_iter(open).chunks(CLOSED_TOGETHER) {
            for (_, hosted) in group {
                hosted.pipeline.stop_inputs();
                hosted.pipeline.stop(Duration::ZERO);
            }
            for (name, hosted) in group {
                let left = deadline.saturating_duration_since(Instant::now());
                busy.extend(hosted.pipeline.stop(left).into_iter().map(|stage| format!("{name}/{stage}")));
                hosted.pipeline.stream().clone().close();
            }
        }
        self.crashes.close();
        self.lock.release();
        busy
    }
}
