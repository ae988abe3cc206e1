//! Adds pipelines that were restored from a backup.
//!
//! A failure or a crash at any step leaves either no pipeline or a whole one:
//!
//! 1. The backup is unpacked in [`UNPACKING_DIRECTORY`], which the next start empties.
//! 2. If the pipeline is to be replicated, the directory gets a [`restore_mark`].
//! 3. One rename makes the directory a local pipeline. It never replaces another.
//! 4. The cluster converts a marked pipeline to a replicated one, and removes the mark.
//!
//! Steps 3 and 4 run under one hold of the change lock. Whoever else finds a local pipeline with a mark undoes
//! its restore. Finishing it later would be a guess, because the name may have been used meanwhile.
//!
//! The restored pipeline lacks the events after the backup, and gives their sequences to other events. So it
//! is another instance, and [`RESTORED_NOTE`] says up to which sequence it agrees with each earlier one. A
//! reader that resumes beyond that sequence can then be told that its events are gone.

use std::path::Path;
use std::sync::Arc;

use disruptor_api::{Definition, Problem};
use disruptor_cluster::replication::move_aside;
use disruptor_engine::replica::fence_off;
use disruptor_engine::{Sequence, files};

use super::replicas::is_replica;
use super::{Hosted, Instance, Pipelines, Refusal, Replicated, Result};
use crate::pipeline::{Pipeline, as_local, file_failed, remove_directory, restore_mark};
use crate::util::log;

/// The directory in the data directory that holds pipelines while they are being restored.
pub(crate) const UNPACKING_DIRECTORY: &str = ".restoring";

/// The name of the note that records from which pipelines a pipeline was restored.
pub(crate) const RESTORED_NOTE: &str = "restored";

/// A copy of [`RESTORED_NOTE`], made when an operator starts the pipeline.
const CONFIRMED_NOTE: &str = "restore-confirmed";

/// How many earlier pipelines a restored pipeline remembers.
const MAX_ORIGINS: usize = 100;

/// An earlier pipeline from which this one descends.
struct Origin {
    instance: Instance,
    /// The sequence from which that pipeline had other events.
    end: Sequence,
}

/// Parses the note [`RESTORED_NOTE`], which has a line for each origin.
fn parse_origins(note: &[u8]) -> impl Iterator<Item = Origin> {
    str::from_utf8(note).unwrap_or_default().lines().filter_map(|line| {
        let (instance, end) = line.split_once(' ')?;
        Some(Origin { instance: Instance::parse(instance)?, end: end.parse().ok()? })
    })
}

/// Returns the text of a restored pipeline's note `RESTORED_NOTE`, which lists its origins, newest first.
///
/// An origin's line `ID END` says that the two pipelines share the events before `END`.
///
/// - `instance` is the id of the backed-up pipeline, the newest origin.
/// - `earlier_note` is the backed-up pipeline's own note, if it was itself restored.
pub(crate) fn restored_note(instance: &str, backup_end: Sequence, earlier_note: &[u8]) -> String {
    let backed_up = Instance::parse(instance).map(|instance| Origin { instance, end: backup_end });
    let newest_first = backed_up.into_iter().chain(parse_origins(earlier_note));
    // The backup has only the events before `backup_end`, so no later event is shared.
    let line = |origin: Origin| format!("{} {}\n", origin.instance, origin.end.min(backup_end));
    newest_first.take(MAX_ORIGINS).map(line).collect()
}

impl Hosted {
    /// Returns the note of a restore that no operator has confirmed.
    fn unconfirmed_restore(&self) -> Option<Vec<u8>> {
        let note = |name| self.pipeline.stream().note(name).unwrap_or(None);
        note(RESTORED_NOTE).filter(|restored| note(CONFIRMED_NOTE).as_ref() != Some(restored))
    }

    /// Whether a client may know this sequence from an event that a restore has lost.
    pub(crate) fn may_have_reused(&self, sequence: Sequence) -> bool {
        let note = self.unconfirmed_restore().unwrap_or_default();
        parse_origins(&note).next().is_some_and(|newest| sequence >= newest.end)
    }

    /// Records that no client holds a sequence from before a restore any more.
    pub(crate) fn confirm_restore(&self) -> Result<(), disruptor_engine::Error> {
        let save = |note: Vec<u8>| self.pipeline.stream().save_note(CONFIRMED_NOTE, &note);
        self.unconfirmed_restore().map_or(Ok(()), save)
    }

    /// A reader has received the event at `sequence` from a pipeline with the id `instance`. Returns whether
    /// this pipeline certainly lacks that event, and false if the server can't tell.
    pub(crate) fn lacks_event_of(&self, instance: Instance, sequence: Sequence) -> bool {
        if self.instance == Some(instance) {
            return false;
        }
        // A missing or unreadable note counts as empty.
        let note = self.pipeline.stream().note(RESTORED_NOTE).unwrap_or(None).unwrap_or_default();
        match parse_origins(&note).find(|origin| origin.instance == instance) {
            Some(origin) => sequence >= origin.end,
            None => self.instance.is_some_and(|own| instance.contradicts(own)),
        }
    }
}

fn already_exists(name: &str) -> Refusal {
    let text = format!("the pipeline `{name}` exists, and a restore never replaces a pipeline");
    Refusal::Conflict(Problem::new(text).help("delete the pipeline first, or restore to another server"))
}

/// Whether the directory has a pipeline, and not just some files, or what an unfinished restore has left.
pub(crate) fn has_pipeline(directory: &Path) -> bool {
    is_replica(directory) || Pipeline::exists(directory) && !is_unfinished_restore(directory)
}

/// Whether the directory has a local pipeline with a [`restore_mark`]. After a read error, assumes so.
pub(crate) fn is_unfinished_restore(directory: &Path) -> bool {
    !is_replica(directory) && restore_mark::exists(directory).unwrap_or(true)
}

/// Fails if the data directory has an entry with this name.
fn check_no_entry(data: &Path, name: &str) -> Result {
    let directory = data.join(name);
    // Unlike `exists`, `symlink_metadata` also finds a dangling link.
    if directory.symlink_metadata().is_err() {
        return Ok(());
    }
    if has_pipeline(&directory) {
        return Err(already_exists(name));
    }
    // Return `Wrong`, because a `Conflict` would tell clients that the pipeline exists.
    let text = format!("the data directory already has an entry named `{name}`, which is no usable pipeline");
    Err(Refusal::Wrong(vec![Problem::new(text).help("move that entry away")]))
}

/// Returns the error for a restored pipeline that exists, although the cluster may not list it yet.
fn not_replicated_yet(name: &str, refusal: Refusal) -> Refusal {
    let text = format!("`{name}` was restored, but isn't replicated yet: {}", refusal.into_text());
    Refusal::Failed(Problem::new(text).help("fix the cause; the server keeps trying"))
}

/// Renames a completely restored directory to `name` in the data directory, which makes it a pipeline. Fails
/// if that name is taken.
pub(crate) fn move_into_place(restored: &Path, data: &Path, name: &str) -> Result {
    // The backup must have been unpacked in `UNPACKING_DIRECTORY`, for two reasons. A rename is atomic only
    // within one file system. And after a crash, the next start removes unpacked backups only from there.
    assert!(
        restored.starts_with(data.join(UNPACKING_DIRECTORY)),
        "a backup is unpacked in the data directory"
    );
    // Check first, because a rename would replace an empty directory.
    check_no_entry(data, name)?;
    let directory = data.join(name);
    files::rename(restored, &directory).map_err(|error| {
        Refusal::Failed(file_failed(&format!("cannot create {}", directory.display()), &error))
    })
}

impl Pipelines {
    /// Checks that a pipeline with this definition can be restored. With `stays_local`, even a replicated
    /// one is restored as a local pipeline. The caller holds the change lock.
    pub(crate) fn check_restore(&self, definition: &Definition, stays_local: bool) -> Result {
        self.assert_changes_locked();
        let definition = &self.with_default_consistency(definition.clone());
        let name = &definition.name;
        self.check_name_is_unused(name)?;
        let will_replicate = definition.is_replicated() && !stays_local;
        let cluster = self.cluster();
        if will_replicate && cluster.is_none() {
            let text = format!("`{name}` is replicated, but this server isn't part of a cluster");
            let help = "restore into a cluster, or restore a local pipeline with `disruptor restore --local`";
            return Err(Refusal::Wrong(vec![Problem::new(text).help(help)]));
        }
        self.open_pipelines_for_cycle_check(definition);
        // Validate the definition without its replication, because every restored pipeline is first opened as
        // a local one.
        Pipeline::validate(&as_local(definition), &self.kinds())?;
        self.capacity.check_room_for_pipeline(definition).map_err(Refusal::NoRoom)?;
        // This uses `name` in a path, so it must follow `validate`, which rejects names that would escape the
        // directory.
        check_no_entry(&self.directory, name)?;
        match cluster {
            Some(cluster) if will_replicate => cluster.check_restore(definition),
            _ => Ok(()),
        }
    }

    /// Fails if a service or a pipeline of this server has the name. The refusal is:
    ///
    /// - `Later` if a pipeline with this name is only half restored.
    /// - `Conflict` otherwise. The client may then skip this pipeline's restore.
    fn check_name_is_unused(&self, name: &str) -> Result {
        if let Some(host) = self.services.owner_of(name) {
            let text = format!("this server runs the service `{}`, which is using `{name}`", host.name);
            let help = "stop the server, and restore with `disruptor restore --data DIRECTORY`";
            return Err(Refusal::Conflict(Problem::new(text).help(help)));
        }
        if self.cluster().is_some_and(|cluster| cluster.has_replica(name)) {
            return Err(already_exists(name));
        }
        if self.get(name).is_none() && self.failure(name).is_none() {
            return Ok(());
        }
        if is_unfinished_restore(&self.directory.join(name)) {
            let text = format!("an earlier restore of `{name}` has failed, and isn't undone yet");
            return Err(Refusal::Later(Problem::new(text).help("try again, or delete the pipeline")));
        }
        Err(already_exists(name))
    }

    /// Makes a restored directory a pipeline of this server. With `stays_local`, the pipeline stays local
    /// even if its definition is replicated.
    pub(crate) fn adopt_restored(
        &self,
        restored: &Path,
        definition: &Definition,
        backup_end: Sequence,
        stays_local: bool,
    ) -> Result<Arc<Hosted>> {
        let one_at_a_time = self.lock_changes();
        let definition = &self.with_default_consistency(definition.clone());
        let name = &definition.name;
        self.check_restore(definition, stays_local)?;
        let cluster = if definition.is_replicated() && !stays_local { self.cluster() } else { None };
        tracing::debug!(pipeline = name, will_replicate = cluster.is_some(), "adopting a restored pipeline");
        let Some(cluster) = cluster else { return self.open_restored(restored, name) };

        // Open the pipeline as a local one, and then convert it to a replicated one. Mark it as unfinished
        // first, so that the restore is undone if the server crashes in between.
        restore_mark::write(restored, backup_end)
            .map_err(|error| Refusal::cannot_write_to(restored, &error))?;
        // Drop the handle, because the conversion reopens the stream.
        drop(self.open_restored(restored, name)?);
        self.replicate_or_undo(&*cluster, definition)?;
        // `complete_change` waits for the other servers, and must run without the lock.
        drop(one_at_a_time);
        cluster.complete_change(name).map_err(|refusal| not_replicated_yet(name, refusal))
    }

    /// Converts a restored local pipeline to a replicated one. If the conversion fails and leaves the
    /// pipeline local, this undoes the restore.
    fn replicate_or_undo(&self, cluster: &dyn Replicated, definition: &Definition) -> Result {
        let name = &definition.name;
        let Err(refusal) = cluster.replicate_restored(definition) else { return Ok(()) };
        if cluster.has_replica(name) {
            // The pipeline has become a replica, and the cluster may already list it. So don't undo anything:
            // the cluster finishes the conversion by itself.
            return Err(not_replicated_yet(name, refusal));
        }
        // If the pipeline isn't open, or `undo_restore` fails, the pipeline stays recorded as failed.
        // `open_stored` then undoes the restore when the pipeline is next opened.
        if let Some(local) = self.remove_from_open(name) {
            // Tell readers that the stream closes because it is deleted.
            local.deletion.begin();
            local.drop_publishers();
            if let Err(problem) = self.undo_restore(&local.pipeline) {
                self.record_failure(name, vec![problem]);
            }
        }
        Err(refusal)
    }

    /// Closes a local pipeline whose restore hasn't finished, and frees its name. Its files are removed if
    /// the backup has all its events, and are moved aside otherwise.
    pub(super) fn undo_restore(&self, pipeline: &Pipeline) -> Result<(), Problem> {
        let name = &pipeline.spec().name;
        let directory = pipeline.directory();
        pipeline.close();
        if restore_mark::read_backup_end(directory) == Some(pipeline.stream().committed()) {
            remove_directory(directory)?;
            log(format_args!("pipeline `{name}`: its restore hasn't finished, and is undone; repeat it"));
        } else {
            // The pipeline may have events that the backup lacks. An earlier release can have accepted them.
            // `fence_off` stops its consumers from writing to the directory that is about to move.
            fence_off(&self.stream_directory(name));
            let moved = move_aside(directory).map_err(|error| {
                file_failed(&format!("cannot move {} aside", directory.display()), &error)
            })?;
            log(format_args!(
                "pipeline `{name}`: moved it to {}, because its restore hasn't finished, but it may have \
                 newer events than the backup",
                moved.display()
            ));
        }
        self.forget(name);
        Ok(())
    }

    /// Moves a restored directory into place, and opens its pipeline. If that fails, the pipeline is removed.
    fn open_restored(&self, restored: &Path, name: &str) -> Result<Arc<Hosted>> {
        if let Err(refusal) = move_into_place(restored, &self.directory, name) {
            // `move_into_place` renames `restored`, and then syncs the data directory. If `restored` is gone,
            // the rename has succeeded and only the sync has failed. The pipeline is then already in the data
            // directory, and must be removed from there.
            if let Refusal::Failed(problem) = &refusal
                && matches!(restored.try_exists(), Ok(false))
            {
                self.discard_restored(name, vec![problem.clone()]);
            }
            return Err(refusal);
        }
        match self.open_local(name) {
            Ok(pipeline) => Ok(self.insert(name, pipeline, Instance::of_local(&self.directory.join(name)))),
            Err(problems) => {
                self.discard_restored(name, problems.clone());
                Err(problems.into())
            }
        }
    }

    /// Removes a restored pipeline from the data directory, because `problems` make it unusable. If the
    /// pipeline can't be removed, it is recorded as failed.
    fn discard_restored(&self, name: &str, problems: Vec<Problem>) {
        let directory = self.directory.join(name);
        // Nothing is lost: no client has used the pipeline yet, and the backup still has all its data.
        if remove_directory(&directory).is_err() && !matches!(directory.try_exists(), Ok(false)) {
            // A repeated restore would skip the leftover pipeline, because it exists. So show the problems to
            // the operator.
            self.record_failure(name, problems);
        }
    }
}
