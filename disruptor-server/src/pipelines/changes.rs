//! Creates, changes and deletes pipelines. A request for a replicated pipeline is passed on to the cluster.
//!
//! The [change lock](Pipelines::lock_changes) lets one change run at a time. The cluster takes that lock
//! itself, so it must be free when a request is passed on.
//!
//! A *local* pipeline is one that isn't replicated. A pipeline that can't be used now has a *failure*: a list
//! of problems that `fail` records under its name, and that requests for the pipeline get as their error.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, Problem};
use disruptor_engine::files;

use super::refusal::{Refusal, has_damage, lacks_room, may_pass, needs_cluster};
use super::replicas::{RECORD, is_replica};
use super::{Created, Hosted, Instance, Original, Pipelines};
use crate::pipeline::{
    DEFINITION, Pipeline, STREAM, file_failed, read_definition, remove_directory, targets,
};
use crate::util::if_there;

/// How long to wait for a pipeline's journal to be reopened when its definition changes.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);
const REOPEN_INTERVAL: Duration = Duration::from_millis(5);

/// Makes the names of a pipeline's directories and of its definition durable. An earlier creation, restore or
/// change may have created them, and ended before it synced them. Without this call they would stay unsynced,
/// because the next attempt syncs only what it creates itself.
pub(super) fn sync_unfinished(directory: &Path) -> Result<(), Vec<Problem>> {
    let stream = directory.join(STREAM);
    for path in [directory, stream.as_path(), stream.join("journal").as_path()] {
        // Syncing a parent makes all names in it durable. So the sync for `stream` also covers the
        // definition, which is in the same directory.
        if_there(files::sync_parent(path))
            .map_err(|error| vec![file_failed(&format!("cannot create {}", path.display()), &error)])?;
    }
    Ok(())
}

/// Makes the stored definition durable. A failed attempt to write it may have left it in place without
/// syncing its name, and the next attempt doesn't write a definition that it finds unchanged.
fn sync_definition(directory: &Path) -> Result<(), Vec<Problem>> {
    let path = directory.join(DEFINITION);
    if_there(files::sync_parent(&path))
        .map_err(|error| vec![file_failed(&format!("cannot write {}", path.display()), &error)])
}

impl Pipelines {
    /// Sets the key `service` of a user's definition to the service that owns the pipeline, if any. Fails if
    /// the user has set it to anything else. A service's outputs are never replicated, so their definition
    /// also loses its `consistency`.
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
            return Ok(Created::existing(known, &definition));
        }
        // Validate first, because validation also rejects names that would escape the directory.
        let kinds = self.kinds();
        Pipeline::validate(&definition, &kinds)?;
        let directory = self.directory.join(&definition.name);
        self.check_name_is_not_replicated(&definition.name, &directory)?;
        if let Some(stored) = self.open_after_failure(&definition.name, &directory)? {
            return Ok(Created::existing(stored, &definition));
        }
        // `create_new` checks that pipelines don't publish to each other in a cycle. That check sees only
        // open pipelines, so open the others if necessary.
        self.prepare_cycle_check(&definition);
        self.create_new(definition).map(Created::New)
    }

    /// Fails if a replicated pipeline has this name or this directory. If a replica were opened as a local
    /// pipeline, it would accept events that the other replicas never receive.
    fn check_name_is_not_replicated(&self, name: &str, directory: &Path) -> Result<(), Refusal> {
        if is_replica(directory) || self.cluster().is_some_and(|cluster| cluster.has(name)) {
            let problem = Problem::new(format!("there is a replicated pipeline `{name}`"));
            return Err(Refusal::Conflict(problem.help("choose another name")));
        }
        Ok(())
    }

    /// Tries again to open a pipeline that exists in `directory`, but has failed to open. Returns `None` if
    /// there is no such pipeline.
    fn open_after_failure(&self, name: &str, directory: &Path) -> Result<Option<Arc<Hosted>>, Refusal> {
        let Some(problems) = self.failure(name) else { return Ok(None) };
        if !Pipeline::exists(directory) {
            return Ok(None);
        }
        // `may_pass` means that the problem may be temporary, like a full disk. Such a problem may have ended
        // the earlier attempt before it synced its files.
        if may_pass(&problems) {
            sync_unfinished(directory)?;
        }
        // Use its stored definition, because a creation must not change an existing pipeline.
        Ok(Some(self.open_stored(name)?))
    }

    /// Creates a local pipeline that doesn't exist yet.
    pub(super) fn create_new(&self, definition: Definition) -> Result<Arc<Hosted>, Refusal> {
        // Fail if the limit of open files leaves no room for another pipeline.
        self.capacity.check(&definition, None).map_err(Refusal::NoRoom)?;
        let kinds = self.kinds();
        // Validation also rejects names that would escape the directory.
        Pipeline::validate(&definition, &kinds)?;
        let directory = self.directory.join(&definition.name);
        let is_new = !directory.exists();
        // An earlier attempt may have left the directory behind, without syncing it.
        if directory.is_dir() {
            sync_unfinished(&directory)?;
        }
        let created = Pipeline::new(&directory, definition, &kinds);
        if created.is_err() && is_new {
            // The new pipeline has no events yet. Ignore a cleanup error, because the original error is more
            // informative.
            let _ = remove_directory(&directory);
        }
        Ok(self.add(created?))
    }

    /// Opens a local pipeline with the definition that is stored in its directory.
    pub(super) fn open_stored(&self, name: &str) -> Result<Arc<Hosted>, Vec<Problem>> {
        let directory = self.directory.join(name);
        let stored = read_definition(&directory);
        // Only a replica has the file `RECORD`. A replica must not be opened as a local pipeline, because it
        // would accept events that the other replicas never receive.
        if directory.join(RECORD).exists() || stored.as_ref().is_ok_and(Definition::is_replicated) {
            return Err(vec![needs_cluster()]);
        }
        let stored = stored?;
        self.capacity.check(&stored, None).map_err(|problem| vec![problem])?;
        let pipeline = Pipeline::open_with(&directory, stored.clone(), Some(stored), &self.kinds())?;
        Ok(self.insert(name, pipeline, Instance::of_local(&directory)))
    }

    /// Opens all pipelines if the definition publishes to any. Such a definition may create a cycle, and the
    /// cycle check sees only open pipelines.
    pub(super) fn prepare_cycle_check(&self, definition: &Definition) {
        if !targets(definition).is_empty() {
            self.open_all();
        }
    }

    /// Changes a pipeline's definition. The stages have up to `limit` to finish their current event.
    ///
    /// `original` is the pipeline as the client has read it. If it is given, this fails if the pipeline has
    /// since been recreated, or changed to a definition other than the requested one.
    pub(crate) fn change(
        &self,
        definition: Definition,
        original: Option<&Original>,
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
        // Another `instance` id means that the pipeline was deleted and recreated after the client read it.
        if original.is_some_and(|original| original.is_replaced_by(known.instance)) {
            return Err(Refusal::Outdated);
        }
        // A client may repeat a change that has succeeded. Its `original` is outdated by then, so this test
        // must come before the next one.
        if old == definition {
            return Ok(known);
        }
        if original.is_some_and(|original| original.definition != old) {
            return Err(Refusal::Outdated);
        }
        self.switch_definition(known, &old, &definition, limit)
    }

    /// Checks the `new` definition, closes a local pipeline, and opens it with that definition. If it can't
    /// be opened, this goes back to the `old` one. The caller holds the change lock.
    fn switch_definition(
        &self,
        known: Arc<Hosted>,
        old: &Definition,
        new: &Definition,
        limit: Duration,
    ) -> Result<Arc<Hosted>, Refusal> {
        Pipeline::validate(new, &self.kinds())?;
        self.capacity.check(new, Some(old)).map_err(Refusal::NoRoom)?;
        // `reopen_local` checks that pipelines don't publish to each other in a cycle. That check sees only
        // open pipelines, so open the others if necessary.
        self.prepare_cycle_check(new);
        self.close_local(known, limit)?;
        self.reopen_local(new).map_err(|problems| {
            // The result can be ignored: if this fails too, `reopen_local` records the problems as the
            // pipeline's failure, where clients see them.
            let _ = self.reopen_local(old);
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

    /// Stops a local pipeline's stages and inputs, and takes the pipeline away from clients. Unlike
    /// [`close_local`](Self::close_local), this leaves the stream for the caller to close. If a stage is
    /// still busy after `limit`, this fails, and the pipeline runs on.
    pub(crate) fn stop_local(&self, known: &Hosted, limit: Duration) -> Result<(), Refusal> {
        self.assert_changes_locked();
        let busy = known.pipeline.stop(limit);
        if !busy.is_empty() {
            known.pipeline.resume();
            let text = format!("these stages are still handling an event: {}", busy.join(", "));
            let help = "try again, or delete the pipeline if a stage is stuck";
            return Err(Refusal::Later(Problem::new(text).help(help)));
        }
        // Until the pipeline is reopened, requests fail with this reason, and clients retry.
        let name = &known.pipeline.spec().name;
        self.fail(name, vec![Problem::new("its definition is being changed").help("try again")]);
        self.take_out(name);
        known.drop_publishers();
        known.pipeline.stop_inputs();
        Ok(())
    }

    /// Opens a local pipeline that was just closed, with this definition. It retries while the old journal
    /// closes, but fails at once on a full disk or a limit of the OS.
    pub(crate) fn reopen_local(&self, definition: &Definition) -> Result<Arc<Hosted>, Vec<Problem>> {
        self.reopen(definition, lacks_room)
    }

    /// Like [`reopen_local`](Self::reopen_local), but also fails at once if the files are still damaged. The
    /// caller then repeats its repair, and retrying here would hold the change lock for seconds each time.
    pub(crate) fn reopen_repaired(&self, definition: &Definition) -> Result<Arc<Hosted>, Vec<Problem>> {
        self.reopen(definition, |problems| lacks_room(problems) || has_damage(problems))
    }

    /// Tries to open a local pipeline until `REOPEN_TIMEOUT` has passed, or until `is_lasting` says that a
    /// retry can't help. The last problems are then also recorded as the pipeline's failure.
    fn reopen(
        &self,
        definition: &Definition,
        is_lasting: fn(&[Problem]) -> bool,
    ) -> Result<Arc<Hosted>, Vec<Problem>> {
        let directory = self.directory.join(&definition.name);
        let deadline = Instant::now() + REOPEN_TIMEOUT;
        loop {
            let opened = sync_definition(&directory)
                .and_then(|()| Pipeline::new(&directory, definition.clone(), &self.kinds()));
            match opened {
                Ok(pipeline) => return Ok(self.add(pipeline)),
                // Retry, because the old journal is closed asynchronously on its own thread.
                Err(problems) if Instant::now() < deadline && !is_lasting(&problems) => {
                    std::thread::sleep(REOPEN_INTERVAL);
                }
                Err(problems) => {
                    self.fail(&definition.name, problems.clone());
                    return Err(problems);
                }
            }
        }
    }

    /// Makes a local pipeline available to clients. This also writes its instance id to its directory, if it
    /// has none yet. That id tells it apart from an earlier pipeline with the same name.
    fn add(&self, pipeline: Pipeline) -> Arc<Hosted> {
        let name = pipeline.spec().name.clone();
        self.insert(&name, pipeline, Instance::of_local(&self.directory.join(&name)))
    }

    /// Deletes a pipeline and its events. Returns false if the pipeline doesn't exist.
    pub(crate) fn delete(&self, name: &str) -> Result<bool, Refusal> {
        let one_at_a_time = self.lock_changes();
        if let Some(cluster) = self.cluster().filter(|cluster| cluster.has(name)) {
            drop(one_at_a_time);
            return cluster.delete(name);
        }
        // Open the pipeline first, because `take_out` finds only open ones. While the server starts, the
        // pipeline may still be waiting to be opened.
        self.open_on_demand(name);
        let removed = self.take_out(name);
        match removed {
            Some(hosted) => {
                // Mark the deletion before the stream closes, so that its readers can tell why it has closed.
                hosted.deletion.begin();
                hosted.drop_publishers();
                if let Err(problem) = hosted.pipeline.remove() {
                    // Record a failure, so that a repeated request finds the pipeline in the next match arm.
                    self.fail(name, vec![problem.clone()]);
                    return Err(Refusal::Failed(problem));
                }
                // Recompute how many pipelines may be active at once, since there is one pipeline fewer.
                self.limit_active(&hosted);
            }
            // The pipeline exists, but isn't open. `name` is safe to use in a path, because failures are
            // recorded only for names found in the data directory.
            None if self.failure(name).is_some() => self.remove(name)?,
            None => return Ok(false),
        }
        Ok(true)
    }

    /// Removes the directory of a deleted pipeline that isn't open.
    pub(crate) fn remove(&self, name: &str) -> Result<(), Refusal> {
        remove_directory(&self.directory.join(name)).map_err(Refusal::Failed)?;
        self.forget(name);
        Ok(())
    }
}
