//! All pipelines of a server, by name.
//!
//! | module | purpose |
//! |---|---|
//! | `hosted`, `instance` | an open pipeline with the state that its clients share, and its id |
//! | `opening` | opens the pipelines on disk while the server starts |
//! | `changes`, `refusal` | creates, changes and deletes pipelines, or says why not |
//! | `configured` | applies an edited configuration |
//! | `replicas` | the pipelines whose streams belong to the cluster |
//! | `restoring` | adds the pipelines of a backup |
//! | `capacity` | how many pipelines and connections the OS allows |
//! | `directory_lock` | keeps a second server out of the data directory |
//! | `reserve` | holds some disk space back for when the disk is full |

mod capacity;
mod changes;
mod configured;
mod directory_lock;
mod hosted;
mod instance;
mod opening;
mod refusal;
mod replicas;
mod reserve;
mod restoring;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, TryLockError, Weak};
use std::time::{Duration, Instant};
use std::{fs, io};

use disruptor_api::{Definition, Problem};
use tokio::sync::Semaphore;

use self::capacity::Capacity;
use self::opening::Unopened;
use crate::pipeline::{Pipeline, STREAM, StageKinds, is_deleted, remove_leftovers, witness};
use crate::services::Services;
use crate::stages::crashes::CrashWatch;
use crate::util::lock;
pub(crate) use directory_lock::DirectoryLock;
pub(crate) use hosted::{Claim, Deletion, Hosted};
pub(crate) use instance::{Instance, Original};
pub(crate) use opening::Opener;
pub(crate) use refusal::{OUTDATED, Refusal, Result, has_damage};
pub(crate) use replicas::{RECORD, Replicated, is_replica, moved_aside_from};
pub(crate) use reserve::adjust_reserve;
pub(crate) use restoring::{
    RESTORED_NOTE, UNPACKING_DIRECTORY, has_pipeline, is_unfinished_restore, move_into_place, restored_note,
};

/// How many pipelines stop their stages at the same time when the server stops. Each stage of an idle
/// pipeline needs a thread to stop.
const CLOSED_TOGETHER: usize = 64;

/// The number of permits of [`Pipelines::creations`].
const MAX_CREATIONS: usize = 16;

/// The result of a request to create a pipeline.
#[derive(Debug)]
pub(crate) enum Created {
    New(Arc<Hosted>),
    /// The pipeline already exists with the same definition.
    SameExists(Arc<Hosted>),
    /// The pipeline already exists with a different definition.
    OtherExists(Arc<Hosted>),
}

impl Created {
    /// Returns the result for a pipeline that already exists.
    fn existing(hosted: Arc<Hosted>, requested: &Definition) -> Self {
        if hosted.pipeline.spec() == requested { Self::SameExists(hosted) } else { Self::OtherExists(hosted) }
    }
}

/// All pipelines of a server. Each pipeline has a directory with the same name.
#[derive(Debug)]
pub(crate) struct Pipelines {
    directory: PathBuf,
    /// This field is dropped before the directory lock.
    crashes: CrashWatch,
    lock: DirectoryLock,
    kinds: RwLock<StageKinds>,
    /// Those of `kinds`, for requests that shouldn't wait for its lock.
    services: Services,
    open: RwLock<BTreeMap<String, Arc<Hosted>>>,
    unopened: Unopened,
    capacity: Capacity,
    /// Why pipelines that exist couldn't be opened.
    failed: Mutex<BTreeMap<String, Vec<Problem>>>,
    /// What the configuration defines, and why some of that isn't in effect.
    entries: Mutex<BTreeMap<String, Definition>>,
    refused_entries: Mutex<BTreeMap<String, Vec<Problem>>>,
    /// Held while a pipeline is created or deleted.
    changes: Mutex<()>,
    /// Limits the requests that wait on a thread to create a pipeline. A burst of such requests would
    /// otherwise occupy all threads that other blocking requests need.
    pub(crate) creations: Semaphore,
    /// The cluster to which the server belongs.
    cluster: OnceLock<Weak<dyn Replicated>>,
}

impl Pipelines {
    /// Locks this directory, and lists its pipelines, but opens none of them. An [`Opener`] does that later.
    /// If a pipeline can't be opened, the others still work.
    pub(crate) fn open(directory: &Path, kinds: StageKinds) -> io::Result<Self> {
        let lock = DirectoryLock::take(directory)?;
        // Finish the deletions that an earlier run has begun.
        remove_leftovers(directory)?;
        // Create the file that reserves some disk space, or remove that file if the disk is nearly full.
        adjust_reserve(directory);
        // Find out whether a stage has crashed the previous process, and record the crashes of this one.
        let crashes = kinds.watch_crashes(directory);
        let entries = fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
        let names = entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok());
        // Skip the directories that were moved aside or deleted, although they may still hold a definition.
        let names = names.filter(|name| moved_aside_from(name).is_none() && !is_deleted(name));
        Ok(Self {
            directory: directory.to_owned(),
            crashes,
            lock,
            services: kinds.services.clone(),
            kinds: RwLock::new(kinds),
            open: RwLock::default(),
            unopened: Unopened::new(names),
            // This also raises the process's limit of open files as far as the OS allows.
            capacity: Capacity::raise_and_read_limits(),
            failed: Mutex::new(witness::missing_directories(directory).into_iter().collect()),
            entries: Mutex::default(),
            refused_entries: Mutex::default(),
            changes: Mutex::default(),
            creations: Semaphore::new(MAX_CREATIONS),
            cluster: OnceLock::new(),
        })
    }

    pub(crate) fn kinds(&self) -> StageKinds {
        self.kinds.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn services(&self) -> &Services {
        &self.services
    }

    /// Sets the stage kinds and permissions. The permissions also apply to the stages and inputs that run.
    pub(crate) fn set_kinds(&self, kinds: StageKinds) {
        self.kinds.write().unwrap_or_else(PoisonError::into_inner).replace(kinds.clone());
        self.list().iter().for_each(|hosted| hosted.pipeline.allow_inputs(&kinds));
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

    /// Removes a pipeline from the open pipelines, and stops counting its files against the OS limit. The
    /// pipeline itself isn't stopped.
    fn remove_from_open(&self, name: &str) -> Option<Arc<Hosted>> {
        let removed = self.open.write().unwrap_or_else(PoisonError::into_inner).remove(name)?;
        self.capacity.release(removed.pipeline.spec());
        Some(removed)
    }

    /// Returns how many connections the limit of open files allows in addition to the pipelines.
    pub(crate) fn max_connections(&self) -> usize {
        self.capacity.max_connections()
    }

    /// Returns the pipelines that are open. See [`wait_while_opening`](Self::wait_while_opening).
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
        match self.changes.try_lock() {
            Ok(guard) => Some(guard),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Panics if no thread holds the change lock. It can't tell whether the holder is the current thread.
    #[track_caller]
    pub(crate) fn assert_changes_locked(&self) {
        assert!(self.try_lock_changes().is_none(), "the caller holds the change lock");
    }

    /// Makes a pipeline available to clients, in place of any failure or open pipeline with its name.
    fn insert(&self, name: &str, pipeline: Pipeline, instance: Option<Instance>) -> Arc<Hosted> {
        witness::update(&self.directory.join(name), pipeline.spec());
        self.note_if_configured(pipeline.spec());
        let hosted = Arc::new(Hosted::new(pipeline, instance));
        lock(&self.failed).remove(name);
        // Count the pipeline's files against the OS limit of open files.
        self.capacity.reserve(hosted.pipeline.spec());
        let replaced = self
            .open
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(name.to_owned(), Arc::clone(&hosted));
        if let Some(old) = replaced {
            self.capacity.release(old.pipeline.spec());
        }
        self.update_active_limit(&hosted);
        hosted
    }

    /// Recomputes how many of the server's pipelines may be active (not idle) at once. Call this after a
    /// pipeline was added or removed, because that changes how many file descriptors are left.
    ///
    /// `hosted` only gives access to the idle policy, which the pipelines share and which holds the limit.
    fn update_active_limit(&self, hosted: &Hosted) {
        if let Some(policy) = hosted.pipeline.stream().idle_policy() {
            self.capacity.set_active_limit(policy);
        }
    }

    /// Returns the data directory, in which each pipeline has a subdirectory.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn stream_directory(&self, name: &str) -> PathBuf {
        self.directory.join(name).join(STREAM)
    }

    /// Records why a pipeline can't be used now.
    pub(crate) fn record_failure(&self, name: &str, problems: Vec<Problem>) {
        lock(&self.failed).insert(name.to_owned(), problems);
    }

    /// Forgets a pipeline that isn't open, and whose directory is gone.
    pub(crate) fn forget(&self, name: &str) {
        lock(&self.failed).remove(name);
    }

    /// Stops all stages and closes all streams. Returns the stages that are still busy, as `PIPELINE/STAGE`.
    pub(crate) fn close(&self, limit: Duration) -> Vec<String> {
        let deadline = Instant::now() + limit;
        let _one_at_a_time = lock(&self.changes);
        // The server may still be starting. Open no further pipelines, and wait for those that are being
        // opened, so that `open` below is complete.
        self.unopened.cancel();
        let open = std::mem::take(&mut *self.open.write().unwrap_or_else(PoisonError::into_inner));
        let mut busy = Vec::new();
        for group in Vec::from_iter(open).chunks(CLOSED_TOGETHER) {
            // First tell the whole group to stop, without waiting (`Duration::ZERO`), so that its pipelines
            // stop in parallel. The second loop then waits for each pipeline.
            for (_, hosted) in group {
                hosted.pipeline.stop_inputs();
                hosted.pipeline.stop(Duration::ZERO);
            }
            for (name, hosted) in group {
                let left = deadline.saturating_duration_since(Instant::now());
                busy.extend(hosted.pipeline.stop(left).into_iter().map(|stage| format!("{name}/{stage}")));
                // `close` consumes one handle, hence the clone, but closes the stream for all handles.
                hosted.pipeline.stream().clone().close();
            }
        }
        // `mark_clean_stop` removes the file `.running`. Do that before unlocking the data directory, because
        // afterwards the file could belong to another server.
        self.crashes.mark_clean_stop();
        self.lock.release();
        busy
    }
}
