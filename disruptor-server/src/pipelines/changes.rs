//! Creates, changes and deletes pipelines. A request for a replicated pipeline is passed on to the cluster.
//!
//! The [change lock](Pipelines::lock_changes) lets one change run at a time. The cluster takes that lock
//! itself, so it must be free when a request is passed on.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_api::{Consistency, Definition, Problem};
use disruptor_engine::files;

use super::refusal::{Refusal, Result, has_damage, lacks_room, may_be_temporary, needs_cluster};
use super::replicas::{RECORD, is_replica};
use super::{Created, Hosted, Instance, Original, Pipelines};
use crate::pipeline::{
    DEFINITION, Pipeline, STREAM, file_failed, read_definition, remove_directory, restore_mark,
    shorter_retention, targets, witness,
};
use crate::util::ignore_not_found;

/// How long to wait for a pipeline's journal to be reopened when its definition changes.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);
const REOPEN_INTERVAL: Duration = Duration::from_millis(5);

/// Syncs the directory entries of a pipeline's directories and of its definition file.
///
/// An earlier creation, restore or change may have ended before it synced these entries. The next attempt
/// finds them in place, and so wouldn't sync them either.
pub(super) fn sync_directory_entries(directory: &Path) -> Result<(), Vec<Problem>> {
    let stream = directory.join(STREAM);
    for path in [directory, stream.as_path(), stream.join("journal").as_path()] {
        // For `stream`, this syncs `directory`, which also has the entry of the definition file.
        ignore_not_found(files::sync_parent(path))
            .map_err(|error| vec![file_failed(&format!("cannot create {}", path.display()), &error)])?;
    }
    Ok(())
}

/// Syncs the directory entry of the definition file. A failed write may have left the file in place without
/// that sync. The next attempt would find the definition unchanged, and so wouldn't write it again.
fn sync_definition(directory: &Path) -> Result<(), Vec<Problem>> {
    let path = directory.join(DEFINITION);
    ignore_not_found(files::sync_parent(&path))
        .map_err(|error| vec![file_failed(&format!("cannot write {}", path.display()), &error)])
}

impl Pipelines {
    /// Returns the definition of an open pipeline, or of a replica even if that is closed.
    pub(crate) fn current_definition(&self, name: &str) -> Option<Definition> {
        match self.get(name) {
            Some(hosted) => Some(hosted.pipeline.spec().clone()),
            None => self.cluster()?.replica_definition(name),
        }
    }

    /// Fills in the `consistency` of a definition that has none. In a cluster, a new pipeline is replicated,
    /// because each server would otherwise have an unrelated one. An existing pipeline stays what it is.
    pub(crate) fn with_default_consistency(&self, mut definition: Definition) -> Definition {
        let name = &definition.name;
        if let (None, Some(cluster)) = (definition.consistency, self.cluster())
            && !cluster.has_local(name)
            && !self.services.is_outputs(&definition)
        {
            let stored = cluster.replica_definition(name).and_then(|stored| stored.consistency);
            definition.consistency = stored.or(Some(Consistency::Quorum));
        }
        definition
    }

    /// Sets `definition.service` to the service that owns the pipeline, if any. Fails if the user has set
    /// that field to anything else. If the pipeline holds a service's outputs, this also clears
    /// `definition.consistency`, because outputs are never replicated.
    fn assign_owner(&self, definition: Definition) -> Result<Definition, Vec<Problem>> {
        let stored_owner = self.current_definition(&definition.name).and_then(|stored| stored.service);
        self.services.assign_owner(definition, stored_owner).map_err(|problem| vec![problem])
    }

    /// Creates a pipeline, unless there is one with this name.
    pub(crate) fn create(&self, definition: Definition) -> Result<Created> {
        let definition = self.assign_owner(definition)?;
        if definition.is_replicated() {
            let Some(cluster) = self.cluster() else { return Err(vec![needs_cluster()].into()) };
            return cluster.create(&definition);
        }
        let _one_at_a_time = self.lock_changes();
        if let Some(hosted) = self.get(&definition.name) {
            return Ok(Created::existing(hosted, &definition));
        }
        // Validate first, because validation also rejects names that would escape the directory.
        let kinds = self.kinds();
        Pipeline::validate(&definition, &kinds)?;
        let directory = self.directory.join(&definition.name);
        let name = &definition.name;
        // A replica that is opened as a local pipeline would accept events that the other replicas never get.
        if is_replica(&directory) || self.cluster().is_some_and(|cluster| cluster.has_replica(name)) {
            let problem = Problem::new(format!("there is a replicated pipeline `{name}`"));
            return Err(Refusal::Conflict(problem.help("choose another name")));
        }
        if let Some(stored) = self.open_after_failure(name, &directory)? {
            return Ok(Created::existing(stored, &definition));
        }
        self.open_pipelines_for_cycle_check(&definition);
        Ok(Created::New(self.create_new(definition)?))
    }

    /// Tries again to open a pipeline that exists in `directory`, but has failed to open. Returns `None` if
    /// there is no such pipeline.
    fn open_after_failure(&self, name: &str, directory: &Path) -> Result<Option<Arc<Hosted>>> {
        let Some(problems) = self.failure(name) else { return Ok(None) };
        if let Some(loss) = witness::find_loss(directory) {
            return Err(Refusal::Conflict(loss));
        }
        if !Pipeline::exists(directory) {
            return Ok(None);
        }
        // A temporary problem, like a full disk, may have ended the earlier attempt before its files were
        // synced.
        if may_be_temporary(&problems) {
            sync_directory_entries(directory)?;
        }
        // Use its stored definition, because a creation must not change an existing pipeline.
        Ok(self.open_stored(name).inspect_err(|problems| self.record_failure(name, problems.clone()))?)
    }

    /// Creates a local pipeline that doesn't exist yet.
    pub(super) fn create_new(&self, definition: Definition) -> Result<Arc<Hosted>> {
        self.capacity.check_room_for_pipeline(&definition).map_err(Refusal::NoRoom)?;
        let kinds = self.kinds();
        // Validation also rejects names that would escape the directory.
        Pipeline::validate(&definition, &kinds)?;
        let directory = self.directory.join(&definition.name);
        let is_new = !directory.exists();
        // An earlier attempt may have left the directory behind, without syncing it.
        if directory.is_dir() {
            sync_directory_entries(&directory)?;
        }
        let created = Pipeline::new(&directory, definition, &kinds);
        if created.is_err() && is_new {
            // The new pipeline has no events yet. Ignore a cleanup error, because the original error is more
            // informative.
            let _ = remove_directory(&directory);
        }
        Ok(self.add(created?))
    }

    /// Opens a stored local pipeline, and makes it available to clients. If the pipeline is left over from an
    /// unfinished restore, this undoes the restore instead, and returns `None`.
    pub(super) fn open_stored(&self, name: &str) -> Result<Option<Arc<Hosted>>, Vec<Problem>> {
        let directory = self.directory.join(name);
        let is_restoring = restore_mark::exists(&directory).map_err(|problem| vec![problem])?;
        let pipeline = self.open_local(name)?;
        if is_restoring {
            self.undo_restore(&pipeline).map_err(|problem| vec![problem])?;
            return Ok(None);
        }
        Ok(Some(self.insert(name, pipeline, Instance::of_local(&directory))))
    }

    /// Opens a local pipeline with the definition that is stored in its directory.
    pub(super) fn open_local(&self, name: &str) -> Result<Pipeline, Vec<Problem>> {
        let directory = self.directory.join(name);
        let read_result = read_definition(&directory);
        // Only a replica has the file `RECORD`. Opened as a local pipeline, it would accept events that the
        // other replicas never receive.
        if directory.join(RECORD).exists() || read_result.as_ref().is_ok_and(Definition::is_replicated) {
            return Err(vec![needs_cluster()]);
        }
        let definition = read_result?;
        self.capacity.check_room_for_pipeline(&definition).map_err(|problem| vec![problem])?;
        Pipeline::open_with(&directory, definition.clone(), Some(definition), &self.kinds())
    }

    /// Opens all pipelines if the definition publishes to any. Such a definition may create a cycle, and the
    /// cycle check sees only open pipelines.
    pub(super) fn open_pipelines_for_cycle_check(&self, definition: &Definition) {
        if !targets(definition).is_empty() {
            self.open_all();
        }
    }

    /// Describes what a change to `new` would drop or repeat. Such a change needs `force`.
    pub(crate) fn losses(&self, new: &Definition) -> Vec<String> {
        if let Some(hosted) = self.get(&new.name) {
            return hosted.pipeline.losses(new, &self.kinds());
        }
        // A replica that can't be opened has no backlog to look at, and the change may be its cure.
        Vec::from_iter(self.current_definition(&new.name).and_then(|old| shorter_retention(&old, new)))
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
    ) -> Result<Arc<Hosted>> {
        let definition = self.assign_owner(definition)?;
        if definition.is_replicated() {
            let Some(cluster) = self.cluster() else { return Err(vec![needs_cluster()].into()) };
            return cluster.change(&definition, original, limit);
        }
        let _one_at_a_time = self.lock_changes();
        let old = self.current_definition(&definition.name).ok_or_else(Refusal::deleted_meanwhile)?;
        if old.is_replicated() {
            let text = "a replicated pipeline can't become a local one";
            let help = "keep its `consistency`, or publish the events to a pipeline with another name";
            return Err(vec![Problem::new(text).at("/consistency").help(help)].into());
        }
        let hosted = self.get(&definition.name).ok_or_else(Refusal::deleted_meanwhile)?;
        if original.is_some_and(|original| original.is_replaced_by(hosted.instance)) {
            return Err(Refusal::Outdated);
        }
        // A client may repeat a change that has already succeeded. Accept that before the next check, which
        // would refuse it as outdated.
        if old == definition {
            return Ok(hosted);
        }
        if original.is_some_and(|original| original.definition != old) {
            return Err(Refusal::Outdated);
        }
        Pipeline::validate(&definition, &self.kinds())?;
        self.capacity.check_room_for_change(&old, &definition).map_err(Refusal::NoRoom)?;
        self.open_pipelines_for_cycle_check(&definition);
        self.close_local(hosted, limit)?;
        self.reopen_local(&definition).map_err(|problems| {
            // If this fails too, it records the pipeline's failure, where clients see it.
            let _ = self.reopen_local(&old);
            problems.into()
        })
    }

    /// Closes a local pipeline whose definition is changing. The caller holds the [change
    /// lock](Self::lock_changes).
    pub(crate) fn close_local(&self, hosted: Arc<Hosted>, limit: Duration) -> Result {
        self.stop_local(&hosted, limit)?;
        hosted.pipeline.stream().clone().close();
        Ok(())
    }

    /// Stops a local pipeline's stages and inputs, and takes the pipeline away from clients. Unlike
    /// [`close_local`](Self::close_local), this leaves the stream for the caller to close. If a stage is
    /// still busy after `limit`, this fails, and the pipeline runs on.
    pub(crate) fn stop_local(&self, hosted: &Hosted, limit: Duration) -> Result {
        self.assert_changes_locked();
        let busy = hosted.pipeline.stop(limit);
        if !busy.is_empty() {
            hosted.pipeline.resume();
            let text = format!("these stages are still handling an event: {}", busy.join(", "));
            let help = "try again, or delete the pipeline if a stage is stuck";
            return Err(Refusal::Later(Problem::new(text).help(help)));
        }
        // Until the pipeline is reopened, requests fail with this reason, and clients retry.
        let name = &hosted.pipeline.spec().name;
        self.record_failure(name, vec![Problem::new("its definition is being changed").help("try again")]);
        self.remove_from_open(name);
        hosted.drop_publishers();
        hosted.pipeline.stop_inputs();
        Ok(())
    }

    /// Opens a local pipeline that was just closed, and gives it `definition`. The old journal may still be
    /// closing, so a failed attempt is retried, unless the cause is a full disk or a limit of the OS.
    pub(crate) fn reopen_local(&self, definition: &Definition) -> Result<Arc<Hosted>, Vec<Problem>> {
        self.reopen(definition, lacks_room)
    }

    /// Opens a local pipeline that was closed for a repair. A failed attempt is retried for a few seconds,
    /// unless the cause is a full disk, a limit of the OS, or damaged files.
    pub(crate) fn reopen_repaired(&self, definition: &Definition) -> Result<Arc<Hosted>, Vec<Problem>> {
        // Damaged files need another repair by the caller. Retrying here would only hold the change lock.
        self.reopen(definition, |problems| lacks_room(problems) || has_damage(problems))
    }

    /// Opens a local pipeline that was just closed. Retries until `REOPEN_TIMEOUT` has passed, or until
    /// `is_lasting` says that a retry can't help. If this gives up, it returns the problems of the last
    /// attempt, and also records them as the pipeline's failure.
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
                // The journal closes on its own thread, so it may not have finished closing yet.
                Err(problems) if Instant::now() < deadline && !is_lasting(&problems) => {
                    std::thread::sleep(REOPEN_INTERVAL);
                }
                Err(problems) => {
                    self.record_failure(&definition.name, problems.clone());
                    return Err(problems);
                }
            }
        }
    }

    /// Makes a local pipeline available to clients. This also writes its instance id to its directory, if it
    /// has none yet.
    fn add(&self, pipeline: Pipeline) -> Arc<Hosted> {
        let name = pipeline.spec().name.clone();
        self.insert(&name, pipeline, Instance::of_local(&self.directory.join(&name)))
    }

    /// Deletes a pipeline and its events. Returns false if the pipeline doesn't exist.
    pub(crate) fn delete(&self, name: &str) -> Result<bool> {
        self.report_entry(name, Vec::new());
        let one_at_a_time = self.lock_changes();
        if let Some(cluster) = self.cluster().filter(|cluster| cluster.has_replica(name)) {
            drop(one_at_a_time);
            return cluster.delete(name);
        }
        // While the server starts, the pipeline may still be waiting to be opened.
        self.open_on_demand(name);
        match self.remove_from_open(name) {
            Some(hosted) => {
                // Mark the deletion before the stream closes, so that its readers can tell why it has closed.
                hosted.deletion.begin();
                hosted.drop_publishers();
                if let Err(problem) = hosted.pipeline.remove() {
                    // The pipeline is no longer open. Record it as failed, so that a repeated request still
                    // finds it, and tries the removal again.
                    self.record_failure(name, vec![problem.clone()]);
                    return Err(Refusal::Failed(problem));
                }
                self.update_active_limit(&hosted);
            }
            // The pipeline exists, but isn't open. `name` is safe to use in a path, because failures are
            // recorded only for names found in the data directory.
            None if self.failure(name).is_some() => self.remove_closed(name)?,
            None => return Ok(false),
        }
        Ok(true)
    }

    /// Removes the directory of a deleted pipeline that isn't open.
    pub(crate) fn remove_closed(&self, name: &str) -> Result {
        remove_directory(&self.directory.join(name)).map_err(Refusal::Failed)?;
        self.forget(name);
        Ok(())
    }
}
