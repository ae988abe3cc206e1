//! Opens the pipelines while the server is already answering requests.
//!
//! Background threads open the pipelines in the order of their names. A request for a pipeline that isn't
//! open yet opens that pipeline itself, so clients can't tell whether the server is still starting.
//!
//! A name is first waiting, then claimed by the one thread that opens it, and then neither. It is never both,
//! so no pipeline is opened twice. A claim is dropped only after the pipeline is open or its failure is
//! recorded. Whoever finds a name neither waiting nor claimed can therefore trust the open pipelines.
//!
//! Opening doesn't take the change lock, because the holder of that lock may be waiting for a claim. A thread
//! that has opened a pipeline also claims the pipelines to which its stages publish, since those stages
//! already run.

use std::collections::{BTreeMap, BTreeSet};

use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use disruptor_api::Definition;
use tokio::sync::watch;

use super::changes::sync_directory_entries;
use super::refusal::{may_be_temporary, needs_cluster};
use super::{Hosted, Pipelines, is_replica};
use crate::pipeline::{Pipeline, check_definition_not_lost, read_definition, targets};
use crate::util::{lock, log, run_blocking};

/// The number of pipelines that are opened synchronously while the server starts.
const FOREGROUND_PIPELINES: usize = 32;

/// The number of background threads. They spend most of their time waiting for syncs.
const THREADS: usize = 4;

/// The pipelines that the server hasn't tried to open yet.
#[derive(Debug)]
pub(super) struct Unopened {
    state: Mutex<State>,
    /// Wakes the threads that wait for a claim to be dropped.
    changed: Condvar,
    /// True if no pipeline is waiting or claimed. Async tasks wait for this.
    is_finished: watch::Sender<bool>,
}

/// A pipeline's definition from the configuration, if any. It is used only if the pipeline doesn't exist yet.
type Configured = Option<Box<Definition>>;

#[derive(Debug)]
struct State {
    waiting: BTreeMap<String, Configured>,
    /// The pipelines that a thread is opening now.
    claimed: BTreeSet<String>,
}

/// The right to open a pipeline. Dropping it wakes the threads that wait for the pipeline.
struct Claim<'a> {
    unopened: &'a Unopened,
    name: String,
    configured: Configured,
}

impl Unopened {
    pub(super) fn new(names: impl Iterator<Item = String>) -> Self {
        let waiting: BTreeMap<_, _> = names.map(|name| (name, None)).collect();
        Self {
            is_finished: watch::Sender::new(waiting.is_empty()),
            state: Mutex::new(State { waiting, claimed: BTreeSet::new() }),
            changed: Condvar::new(),
        }
    }

    /// Runs `change` on the state, under its lock. Then wakes the async tasks that watch `is_finished`, and
    /// the threads in `wait_while`.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = lock(&self.state);
        let result = change(&mut state);
        let is_finished = state.waiting.is_empty() && state.claimed.is_empty();
        self.is_finished.send_if_modified(|sent| std::mem::replace(sent, is_finished) != is_finished);
        self.changed.notify_all();
        result
    }

    fn is_waiting_or_claimed(&self, name: &str) -> bool {
        let state = lock(&self.state);
        state.waiting.contains_key(name) || state.claimed.contains(name)
    }

    fn claim_if_waiting(&self, name: &str) -> Option<Claim<'_>> {
        self.claim(|waiting| waiting.remove_entry(name))
    }

    /// Claims the right to open the pipeline that `take` removes from the waiting ones, if it removes one.
    fn claim(
        &self,
        take: impl FnOnce(&mut BTreeMap<String, Configured>) -> Option<(String, Configured)>,
    ) -> Option<Claim<'_>> {
        let (name, configured) = self.change(|State { waiting, claimed }| {
            let (name, configured) = take(waiting)?;
            let is_new = claimed.insert(name.clone());
            assert!(is_new, "a pipeline that is waiting has no claim");
            Some((name, configured))
        })?;
        Some(Claim { unopened: self, name, configured })
    }

    /// Blocks while `is_busy` holds for the names that are claimed.
    fn wait_while(&self, is_busy: impl Fn(&BTreeSet<String>) -> bool) {
        let waited = self.changed.wait_while(lock(&self.state), |state| is_busy(&state.claimed));
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    /// Discards the pipelines that are still waiting to be opened, and blocks until the opens in progress
    /// have finished.
    pub(super) fn cancel(&self) {
        self.change(|state| state.waiting.clear());
        self.wait_while(|claimed| !claimed.is_empty());
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.unopened.change(|state| state.claimed.remove(&self.name));
    }
}

impl Pipelines {
    /// Whether the server is still opening its pipelines, so that [`list`](Self::list) is incomplete.
    pub(crate) fn is_opening(&self) -> bool {
        !*self.unopened.is_finished.borrow()
    }

    /// Waits until the server has tried to open every pipeline.
    pub(crate) async fn wait_while_opening(&self) {
        // The wait can't fail, because `self` owns the sender.
        let _ = self.unopened.is_finished.subscribe().wait_for(|is_finished| *is_finished).await;
    }

    /// Keeps only the local pipelines in `waiting`, because the cluster opens replicas itself.
    pub(crate) fn leave_replicas_to_cluster(&self) {
        self.unopened.change(|state| {
            state.waiting.retain(|name, _| {
                let directory = self.directory.join(name);
                if !Pipeline::exists(&directory) {
                    // No definition is no failure, because the cluster may still create a replica here. But a
                    // local pipeline that has lost its definition stays, so that opening it reports the loss.
                    return check_definition_not_lost(&directory).is_err() && !is_replica(&directory);
                }
                let is_replica = is_replica(&directory);
                if is_replica {
                    // The cluster starts after this call, and finds the replica among the recorded failures.
                    // It then replaces `needs_cluster`, which is only a placeholder.
                    self.record_failure(name, vec![needs_cluster()]);
                }
                !is_replica
            });
        });
    }

    /// Queues the configuration's local pipelines to be opened, except those whose names are in use.
    ///
    /// A request may ask for one of them before it has been created. The request then finds the queued
    /// definition, and creates the pipeline itself.
    pub(crate) fn queue_configured(&self, configured: &[Definition]) {
        let missing: Vec<_> =
            configured.iter().filter(|it| !it.is_replicated() && !self.is_name_in_use(&it.name)).collect();
        self.unopened.change(|state| {
            for definition in missing.into_iter().filter(|it| !state.claimed.contains(&it.name)) {
                let configured = state.waiting.entry(definition.name.clone()).or_default();
                configured.get_or_insert_with(|| Box::new(definition.clone()));
            }
        });
    }

    /// Whether a pipeline with this name has failed, is open, or has a replica on this server.
    fn is_name_in_use(&self, name: &str) -> bool {
        self.failure(name).is_some()
            || self.get_open(name).is_some()
            || self.cluster().is_some_and(|cluster| cluster.has_replica(name))
    }

    /// Opens a pipeline if it is still waiting, or waits for the thread that is opening it.
    pub(super) fn open_on_demand(&self, name: &str) {
        if !self.unopened.is_waiting_or_claimed(name) {
            return;
        }
        tracing::debug!(pipeline = name, "a pipeline is needed before its turn to be opened");
        // Both arms block, and the caller may be an async task, hence `run_blocking`.
        run_blocking(|| match self.unopened.claim_if_waiting(name) {
            Some(claim) => self.open_claimed(claim),
            None => self.unopened.wait_while(|claimed| claimed.contains(name)),
        });
    }

    /// Opens all pipelines that are still waiting, and waits for those that other threads are opening.
    pub(super) fn open_all(&self) {
        while self.open_next() {}
        self.unopened.wait_while(|claimed| !claimed.is_empty());
    }

    /// Opens the first pipeline that is waiting. Returns false if there is none.
    fn open_next(&self) -> bool {
        let Some(claim) = self.unopened.claim(BTreeMap::pop_first) else { return false };
        self.open_claimed(claim);
        true
    }

    /// Opens the pipeline that `claim` reserves for this thread, and the pipelines to which it publishes.
    fn open_claimed(&self, claim: Claim<'_>) {
        let mut claims = vec![claim];
        while let Some(mut claim) = claims.pop() {
            let Some(hosted) = self.open_or_create(&mut claim) else { continue };
            // The pipeline's stages already run, so their targets are needed now. Open those that are still
            // waiting, and then their targets in turn.
            for target in targets(hosted.pipeline.spec()).into_keys() {
                claims.extend(self.unopened.claim_if_waiting(&target));
            }
        }
    }

    /// Opens a stored pipeline, or creates a configured one. Returns the pipeline if this call has opened it.
    fn open_or_create(&self, claim: &mut Claim<'_>) -> Option<Arc<Hosted>> {
        let name = &claim.name;
        if self.get_open(name).is_some() {
            return None;
        }
        if !Pipeline::exists(&self.directory.join(name)) {
            // No definition is stored. If there once was one, report the loss. Either way, create the
            // pipeline if the configuration defines it.
            // Pipeline names have no dots. A directory with a dot in its name is a copy, or is being removed.
            if let Err(problem) = check_definition_not_lost(&self.directory.join(name))
                && !name.contains('.')
            {
                // Log it now. The configuration may create the pipeline again, which would clear the failure
                // before the server logs its failures.
                log(format_args!("pipeline `{name}`: {}", problem.text));
                self.record_failure(name, vec![problem]);
            }
            let configured = claim.configured.take()?;
            return self.create_configured(*configured);
        }
        match self.open_stored(name) {
            Ok(hosted) => hosted,
            Err(problems) => {
                tracing::debug!(pipeline = name, "a stored pipeline can't be opened");
                self.record_failure(name, problems);
                None
            }
        }
    }

    /// Tries again to open the local pipelines that have failed because of an I/O error or a lack of room.
    ///
    /// Other failures aren't retried. They need an operator, who may be in the middle of restoring the files.
    pub(crate) fn retry_after_disk_errors(&self) {
        for (name, problems) in self.failures() {
            if may_be_temporary(&problems) {
                // If another thread is changing a pipeline, leave the remaining retries to a later call.
                let Some(_one_at_a_time) = self.try_lock_changes() else { return };
                self.retry_if_local(&name);
            }
        }
    }

    /// Tries again to open a failed pipeline, if it is local. The caller holds the change lock.
    fn retry_if_local(&self, name: &str) {
        let directory = self.directory.join(name);
        // The cluster opens replicas itself. If the definition is unreadable, the pipeline might be a
        // replica, so leave it alone too.
        if read_definition(&directory).is_err()
            || is_replica(&directory)
        // The pipeline may have been opened or deleted before the lock was taken.
            || self.failure(name).is_none()
        // The failed attempt may have left unsynced files. If they can't be synced, a later call tries again.
            || sync_directory_entries(&directory).is_err()
        {
            return;
        }
        match self.open_stored(name) {
            Ok(Some(_)) => log(format_args!("pipeline `{name}`: it is open, because the error has passed")),
            Ok(None) => {}
            Err(problems) => self.record_failure(name, problems),
        }
    }

    /// Creates a pipeline that is defined in the configuration. If this fails, the server's startup code
    /// retries and reports the error.
    fn create_configured(&self, definition: Definition) -> Option<Arc<Hosted>> {
        let definition = self.services.assign_owner(definition, None).ok()?;
        // The log determines the sequence at which a service's outputs start, so open it first.
        if let Some(log_name) = &definition.service
            && *log_name != definition.name
        {
            self.open_on_demand(log_name);
        }
        self.create_new(definition).ok()
    }
}

/// The threads that open pipelines in the background. Dropping this value stops them.
#[derive(Debug)]
pub(crate) struct Opener {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Opener {
    /// Opens the first `FOREGROUND_PIPELINES` pipelines on this thread. If more remain, background threads
    /// open them, and then call `done`.
    ///
    /// Returns `None` if all pipelines have been tried without background threads. `done` then isn't called.
    pub(crate) fn start(pipelines: &Arc<Pipelines>, done: impl FnOnce() + Send + 'static) -> Option<Self> {
        for _ in 0..FOREGROUND_PIPELINES {
            if !pipelines.open_next() {
                break;
            }
        }
        let is_any_waiting = !lock(&pipelines.unopened.state).waiting.is_empty();
        if is_any_waiting && let Ok(opener) = Self::spawn(Arc::clone(pipelines), done) {
            return Some(opener);
        }
        // No pipeline is waiting, or the OS can't create a thread. `open_all` opens any that are left, and
        // waits for those that requests are opening.
        pipelines.open_all();
        None
    }

    /// Starts a thread that opens the waiting pipelines, and then calls `done`. The thread skips `done` if it
    /// is stopped while pipelines are still waiting.
    fn spawn(pipelines: Arc<Pipelines>, done: impl FnOnce() + Send + 'static) -> std::io::Result<Self> {
        // Nothing is sent on this channel. Dropping `stop` tells the threads to stop.
        let (stop, stopped) = mpsc::channel();
        let thread = thread::Builder::new().name("open".to_owned()).spawn(move || {
            Self::open_rest(&pipelines, &Mutex::new(stopped));
            if !pipelines.is_opening() {
                done();
            }
        })?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }

    /// Opens the waiting pipelines on `THREADS` threads, including this one, until none is left or `stopped`
    /// says to stop.
    fn open_rest(pipelines: &Pipelines, stopped: &Mutex<Receiver<()>>) {
        let is_sender_alive = || lock(stopped).try_recv() == Err(TryRecvError::Empty);
        let work = || while is_sender_alive() && pipelines.open_next() {};
        thread::scope(|scope| {
            for _ in 1..THREADS {
                // If the OS can't create a thread, the other threads do that thread's work.
                let _ = thread::Builder::new().name("open".to_owned()).spawn_scoped(scope, work);
            }
            work();
        });
        // A request opens the pipeline that it needs by itself. Wait until those pipelines are done too.
        pipelines.unopened.wait_while(|claimed| !claimed.is_empty());
    }
}

impl Drop for Opener {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // A thread that panicked has already printed its message.
            let _ = thread.join();
        }
    }
}
