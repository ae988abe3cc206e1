//! The files beside a service's outputs that say which log they were computed from, and whether they are
//! wrong.
//!
//! A replica of the log is *moved aside* if it conflicts with the other replicas: its directory is renamed,
//! and a new replica takes its place. The log keeps its id then, but the outputs may come from the old
//! replica's entries. So the *origin* of the outputs names both the id and the last such directory.

use std::path::Path;
use std::{fs, io};

use disruptor_cluster::replication::{copy_id, try_moved_aside};
use disruptor_engine::{Stream, files};

use super::{Result, acceptance};
use crate::cluster::Cluster;
use crate::util::lock;

/// A marker file in the outputs stream's directory. It exists if the replica diverged after it had written
/// outputs.
pub(super) const DIVERGED: &str = "diverged";

/// A file in the outputs stream's directory that identifies the log from which the outputs were computed. It
/// stores the log's id, and the name of the last directory to which a replica of the log had been moved
/// aside.
const ORIGIN: &str = "origin";

impl Cluster {
    /// Returns the id of a service's replicated log, from the log's files or else from its running replica.
    pub(super) fn log_id(&self, service: &str) -> Option<u64> {
        if let Some(id) = copy_id(&self.pipelines.stream_directory(service)) {
            return Some(id);
        }
        // The file with the id may have been lost, but a running replica still knows the id.
        let replicas = lock(&self.replicas);
        let replica = replicas.get(service)?;
        // A stopped replica may have been made local again by `undo_conversion`, and a local log has no id.
        let is_running = replica.replication.is_some();
        is_running.then_some(replica.record.listing.id)
    }
}

/// Returns the text that identifies this replica of a log in the file [`ORIGIN`]: `id`, a space, and a name.
///
/// A replica that conflicts with the others is *moved aside*: its directory is renamed, and a new replica
/// with the same `id` takes its place. To tell the two apart, the text has the name of the newest renamed
/// directory. That name is empty if there is no such directory.
fn origin_of(log: &Path, id: u64) -> io::Result<String> {
    let mut oldest_first = try_moved_aside(log)?;
    let last_moved_aside = oldest_first.pop().unwrap_or_default();
    let name_or_empty = last_moved_aside.file_name().unwrap_or_default();
    Ok(format!("{id} {}", name_or_empty.to_string_lossy()))
}

/// Returns whether `outputs` were computed from this replica of `log`, according to their file `ORIGIN`. If
/// that file is missing, this writes one that names this replica, and returns true.
///
/// The caller must take the lock `Cluster::origins` before it reads `id`, and still hold it. Otherwise the
/// log could become local meanwhile, and this would record an id that the log no longer has.
pub(super) fn check_or_record_origin(log: &Stream, id: u64, outputs: &Stream) -> Result<bool> {
    let current = origin_of(log.directory(), id)?;
    let path = outputs.directory().join(ORIGIN);
    if !path.exists() {
        // If replicas have diverged, an operator can accept one replica's outputs. Outputs from before that
        // acceptance are fetched again. Mark `outputs` as up to date, so that they aren't.
        acceptance::mark_as_up_to_date(log, outputs.directory())?;
        // Outputs without the file are new, or were computed from this log before it was replicated. Either
        // way, this replica is their origin.
        files::replace(&path, current.as_bytes())?;
    }
    let recorded = fs::read(path)?;
    Ok(is_same_origin(&recorded, &current))
}

/// Removes the file `ORIGIN` from the directory `outputs`, if that file says that the outputs were computed
/// from the log with this `id`.
///
/// Call this when a replicated log is made local again. The log gets a new id if it is replicated later. With
/// the old id in the file, the outputs would then seem to come from another log.
pub(in crate::cluster) fn forget_origin(outputs: &Path, id: u64) -> io::Result<()> {
    let path = outputs.join(ORIGIN);
    let recorded = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read?,
    };
    if !recorded.starts_with(format!("{id} ").as_bytes()) {
        return Ok(());
    }
    fs::remove_file(&path)?;
    files::sync_parent(&path)
}

/// Whether some outputs' `recorded` origin matches the log's `current` origin.
///
/// `origin_of` writes an origin as `ID ASIDE`. `ID` is the log's id. `ASIDE` names the newest directory to
/// which a conflicting replica of the log was moved aside.
fn is_same_origin(recorded: &[u8], current: &str) -> bool {
    let recorded = String::from_utf8_lossy(recorded);
    let Some((recorded_id, recorded_aside)) = recorded.split_once(' ') else { return false };
    let Some((current_id, current_aside)) = current.split_once(' ') else { return false };
    // The names of moved-aside directories sort by their time, so only a greater name shows a new move. A
    // smaller name means that an operator has deleted the recorded directory, which is harmless.
    let was_moved_aside_since = current_aside > recorded_aside;
    current_id == recorded_id && !was_moved_aside_since
}

/// Whether another server may copy the outputs in the directory `outputs`. Returns false if a file can't be
/// read.
///
/// `log` is the directory of this server's replica of the log, and `id` is the log's id.
pub(super) fn may_be_copied(log: &Path, outputs: &Path, id: u64) -> bool {
    let Ok(recorded) = fs::read(outputs.join(ORIGIN)) else { return false };
    let Ok(expected) = origin_of(log, id) else { return false };
    let has_replica_diverged = outputs.join(DIVERGED).exists();
    if has_replica_diverged {
        return false;
    }
    // If replicas have diverged, an operator can accept one replica's outputs. `is_outdated` means that
    // `outputs` are from before that acceptance, and may be wrong.
    let Ok(is_outdated) = acceptance::is_outdated(log, outputs) else { return false };
    // The outputs must also have been computed from this replica of the log.
    is_same_origin(&recorded, &expected) && !is_outdated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_undone_conversion_removes_only_the_origin_that_names_its_log() {
        let outputs = tempfile::tempdir().unwrap();
        let path = outputs.path().join(ORIGIN);
        forget_origin(outputs.path(), 17).unwrap();
        fs::write(&path, "17 ").unwrap();
        forget_origin(outputs.path(), 1).unwrap();
        assert!(path.exists(), "these outputs come from another log");
        forget_origin(outputs.path(), 17).unwrap();
        assert!(!path.exists());
    }
}
