//! Adds pipelines that were restored from a backup.
//!
//! A crash at any step leaves either no pipeline or a whole one:
//!
//! 1. The backup is unpacked in [`UNPACKING_DIRECTORY`], which the next start empties.
//! 2. If the pipeline is to be replicated, the directory gets the file [`REPLICATED_DEFINITION`].
//! 3. One rename makes the directory a local pipeline. It never replaces another.
//! 4. The cluster converts the pipeline, and the file is removed. While the file exists, the cluster keeps
//!    trying, also after a restart.
//!
//! An *instance* is the id that distinguishes a pipeline from earlier and later ones with the same name. The
//! restored pipeline lacks the events after the backup, and gives their sequences to other events. So it is
//! another instance, and [`RESTORED_NOTE`] says up to which sequence it agrees with each earlier one. A
//! reader that resumes beyond that sequence can then be told that its events are gone.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use disruptor_api::{Definition, Problem};
use disruptor_engine::{Sequence, files};

use super::replicas::is_replica;
use super::{Hosted, Instance, Pipelines, Refusal};
use crate::pipeline::{Pipeline, as_local, file_failed, remove_directory};
use crate::stages::to_stored;

/// The directory in the data directory that holds pipelines while they are being restored.
pub(crate) const UNPACKING_DIRECTORY: &str = ".restoring";

/// The name of the note that records from which pipelines a pipeline was restored.
pub(crate) const RESTORED_NOTE: &str = "restored";

/// A file in a restored pipeline's directory. It holds the definition with replication, and exists until the
/// pipeline is converted from local to replicated.
const REPLICATED_DEFINITION: &str = "replicate.json";

/// How long the stages have to finish their current event before a restored pipeline becomes replicated.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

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

/// Returns the text that a restored pipeline stores under the name `RESTORED_NOTE`. This note has a line
/// `INSTANCE END` for each pipeline from which the restored one descends, newest first. The line says that
/// the restored pipeline shares the events before `END` with the pipeline that has the id `INSTANCE`.
///
/// `instance` is the id of the backed-up pipeline. `earlier_note` is that pipeline's own note, if it was
/// itself restored.
pub(crate) fn restored_note(instance: &str, backup_end: Sequence, earlier_note: &[u8]) -> String {
    let backed_up = Instance::parse(instance).map(|instance| Origin { instance, end: backup_end });
    let newest_first = backed_up.into_iter().chain(parse_origins(earlier_note));
    let mut note = String::new();
    for origin in newest_first.take(MAX_ORIGINS) {
        // The backup has only the events before `backup_end`, so no later event is shared.
        let end = origin.end.min(backup_end);
        note.push_str(&format!("{} {end}\n", origin.instance));
    }
    note
}

impl Hosted {
    /// A reader has received the event at `sequence` from a pipeline with the id `instance`. Returns whether
    /// this pipeline certainly lacks that event, and false if the server can't tell.
    pub(crate) fn lacks_event_of(&self, instance: Instance, sequence: Sequence) -> bool {
        if self.instance == Some(instance) {
            return false;
        }
        // A pipeline that was restored from a backup stores a note that lists the pipelines from which it
        // descends. A missing or unreadable note counts as empty.
        let note = self.pipeline.stream().note(RESTORED_NOTE).unwrap_or(None).unwrap_or_default();
        match parse_origins(&note).find(|origin| origin.instance == instance) {
            // This pipeline was restored from `instance`, and has its events only up to the backup's end.
            Some(origin) => sequence >= origin.end,
            // Otherwise it lacks the event if `instance` is certainly another pipeline.
            None => self.instance.is_some_and(|own| instance.contradicts(own)),
        }
    }
}

/// Searches the data directory for restored pipelines that were to be replicated, and may still be local.
/// Returns their definitions, and whether the search was free of read errors.
pub(crate) fn unfinished_restores(data: &Path) -> UnfinishedRestores {
    let mut found = UnfinishedRestores::default();
    let Ok(entries) = fs::read_dir(data) else { return found };
    found.is_complete = true;
    for entry in entries {
        match entry.and_then(|entry| read_replicated_definition(&entry)) {
            Ok(Some(definition)) => found.definitions.push(definition),
            Ok(None) => {}
            Err(_) => found.is_complete = false,
        }
    }
    found
}

#[derive(Default)]
pub(crate) struct UnfinishedRestores {
    pub(crate) definitions: Vec<Definition>,
    /// False if a read error may have hidden one.
    pub(crate) is_complete: bool,
}

/// Reads the file [`REPLICATED_DEFINITION`] in an entry of the data directory. Returns `None` if the file is
/// missing or unusable, or defines another pipeline.
///
/// An error makes the cluster repeat its search later. So this fails only for a read error that might be
/// temporary, and treats a damaged or forbidden file like a missing one.
fn read_replicated_definition(entry: &fs::DirEntry) -> io::Result<Option<Definition>> {
    use io::ErrorKind::{InvalidData, NotADirectory, NotFound, PermissionDenied};
    let text = match files::read_sealed(&entry.path().join(REPLICATED_DEFINITION)) {
        Ok(text) => text,
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | InvalidData | PermissionDenied) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    let Ok(definition) = serde_json::from_slice::<Definition>(&text) else { return Ok(None) };
    let is_for_this_pipeline = entry.file_name() == *definition.name;
    Ok(is_for_this_pipeline.then_some(definition))
}

/// Stores the replicated definition in a restored directory, so that the server keeps trying to replicate the
/// pipeline even after a restart.
fn write_replicated_definition(restored: &Path, definition: &Definition) -> Result<(), Refusal> {
    let path = restored.join(REPLICATED_DEFINITION);
    // The definition contains secrets.
    let owner_only_mode = 0o600;
    let write = || {
        let with_checksum = files::seal(to_stored(definition)?.as_bytes());
        files::replace_with_mode(&path, &with_checksum, owner_only_mode)
    };
    write()
        .map_err(|error| Refusal::Failed(Problem::new(format!("cannot write {}: {error}", path.display()))))
}

fn already_exists(name: &str) -> Refusal {
    let text = format!("the pipeline `{name}` exists, and a restore never replaces a pipeline");
    Refusal::Conflict(Problem::new(text).help("delete the pipeline first, or restore to another server"))
}

/// Renames a completely restored directory to `name` in the data directory, which makes it a pipeline. Fails
/// if that name is taken.
pub(crate) fn move_into_place(restored: &Path, data: &Path, name: &str) -> Result<(), Refusal> {
    // The backup must have been unpacked in `UNPACKING_DIRECTORY`, for two reasons. A rename is atomic only
    // within one file system. And after a crash, the next start removes unpacked backups only from there.
    assert!(
        restored.starts_with(data.join(UNPACKING_DIRECTORY)),
        "a backup is unpacked in the data directory"
    );
    let directory = data.join(name);
    // Check first, because a rename would replace an empty directory. Unlike `exists`, `symlink_metadata`
    // also finds a dangling link.
    if directory.symlink_metadata().is_ok() {
        return Err(already_exists(name));
    }
    files::rename(restored, &directory).map_err(|error| {
        Refusal::Failed(file_failed(&format!("cannot create {}", directory.display()), &error))
    })
}

impl Pipelines {
    /// Checks that a pipeline with this definition can be restored. With `stays_local`, even a replicated
    /// one is restored as a local pipeline.
    pub(crate) fn check_restore(&self, definition: &Definition, stays_local: bool) -> Result<(), Refusal> {
        let name = &definition.name;
        let kinds = self.kinds();
        let cluster = self.cluster();
        if let Some(host) = kinds.services.owner_of(name) {
            let text = format!("this server runs the service `{}`, which is using `{name}`", host.name);
            let help = "stop the server, and restore with `disruptor restore --data DIRECTORY`";
            return Err(Refusal::Conflict(Problem::new(text).help(help)));
        }
        // The name is taken by an open pipeline, by one that has failed to open, or by a replica on this
        // server.
        if self.get(name).is_some()
            || self.failure(name).is_some()
            || cluster.as_ref().is_some_and(|cluster| cluster.has_replica(name))
        {
            return Err(already_exists(name));
        }
        if definition.is_replicated() && !stays_local && cluster.is_none() {
            let text = format!("`{name}` is replicated, but this server isn't part of a cluster");
            let help = "restore into a cluster, or restore a local pipeline with `disruptor restore --local`";
            return Err(Refusal::Wrong(vec![Problem::new(text).help(help)]));
        }
        // `validate` finds a cycle only among open pipelines.
        self.open_pipelines_for_cycle_check(definition);
        // Validate the definition without its replication, because every restored pipeline is first opened as
        // a local one.
        Pipeline::validate(&as_local(definition), &kinds)?;
        self.capacity.check_room_for_pipeline(definition).map_err(Refusal::NoRoom)?;
        // Use the name in a path only after the validation, which rejects names that would escape the
        // directory.
        let directory = self.directory.join(name);
        if Pipeline::exists(&directory) || is_replica(&directory) {
            return Err(already_exists(name));
        }
        if directory.symlink_metadata().is_ok() {
            // This is no `Conflict`, because clients take that to mean that the pipeline exists.
            let text = format!("the data directory already has an entry named `{name}`");
            return Err(Refusal::Wrong(vec![Problem::new(text).help("move that entry away")]));
        }
        Ok(())
    }

    /// Makes a restored directory a pipeline of this server. With `stays_local`, the pipeline stays local
    /// even if its definition is replicated.
    pub(crate) fn adopt_restored(
        &self,
        restored: &Path,
        definition: Definition,
        stays_local: bool,
    ) -> Result<Arc<Hosted>, Refusal> {
        let name = definition.name.clone();
        let one_at_a_time = self.lock_changes();
        self.check_restore(&definition, stays_local)?;
        let cluster = if definition.is_replicated() && !stays_local { self.cluster() } else { None };
        let Some(cluster) = cluster else {
            tracing::debug!(pipeline = name, will_replicate = false, "adopting a restored pipeline");
            return self.open_restored(restored, &name);
        };

        // A replicated pipeline is opened as a local one first, and then converted.
        write_replicated_definition(restored, &definition)?;
        tracing::debug!(pipeline = name, will_replicate = true, "adopting a restored pipeline");
        let opened = self.open_restored(restored, &name);
        // Unlock, because the conversion takes this lock itself.
        drop(one_at_a_time);
        let replicated = opened.and_then(|local| self.replicate_restored(local, &definition));
        match &replicated {
            Ok(_) => self.mark_restore_finished(&name),
            // Let the cluster keep trying to convert the pipeline, also after a restart. If `open_restored`
            // has failed and left no pipeline, the cluster notices that, and drops the queued restore.
            Err(_) => cluster.queue_restore(definition),
        }
        replicated
    }

    /// Moves a restored directory into place, and opens its pipeline. If that fails, the pipeline is removed.
    fn open_restored(&self, restored: &Path, name: &str) -> Result<Arc<Hosted>, Refusal> {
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
        self.open_stored(name).map_err(|problems| {
            self.discard_restored(name, problems.clone());
            problems.into()
        })
    }

    /// Removes a restored pipeline from the data directory, because `problems` make it unusable. If the
    /// pipeline can't be removed, it is recorded as failed.
    fn discard_restored(&self, name: &str, problems: Vec<Problem>) {
        let directory = self.directory.join(name);
        // Nothing is lost: no client has used the pipeline yet, and the backup still has all its data.
        if remove_directory(&directory).is_ok() {
            return;
        }
        let is_surely_gone = matches!(directory.try_exists(), Ok(false));
        if !is_surely_gone {
            // Repeating the restore won't repair the leftover pipeline, because a restore skips pipelines
            // that exist. So make the problems visible to the operator.
            self.record_failure(name, problems);
        }
    }

    /// Converts a restored pipeline, which is open as `local`, to a replicated one.
    fn replicate_restored(
        &self,
        local: Arc<Hosted>,
        definition: &Definition,
    ) -> Result<Arc<Hosted>, Refusal> {
        // The conversion reopens the stream, so no handle may remain.
        drop(local);
        let expected_original = None;
        // Changing a local pipeline to a replicated definition converts it.
        self.change(definition.clone(), expected_original, STOP_TIMEOUT).map_err(|refusal| {
            let name = &definition.name;
            let text = format!("`{name}` was restored, but isn't replicated yet: {}", refusal.into_text());
            Refusal::Failed(Problem::new(text).help("fix the cause; the server keeps trying"))
        })
    }

    /// Whether this pipeline was restored, and still waits to be replicated. After a read error, assumes so.
    pub(crate) fn is_restoring(&self, name: &str) -> bool {
        self.directory.join(name).join(REPLICATED_DEFINITION).try_exists().unwrap_or(true)
    }

    /// Removes the file that marks a restored pipeline as waiting to be replicated.
    pub(crate) fn mark_restore_finished(&self, name: &str) {
        // Ignore an error. If the file stays, the next start looks at the pipeline again, and finds nothing
        // left to do.
        let _ = fs::remove_file(self.directory.join(name).join(REPLICATED_DEFINITION));
    }
}
