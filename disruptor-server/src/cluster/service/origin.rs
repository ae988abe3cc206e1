//! The files beside a service's outputs that say which log they were computed from, and whether they are
//! wrong.
//!
//! A replica of the log is *moved aside* if it conflicts with the other replicas: its directory is renamed,
//! and a new replica takes its place. The log keeps its id then, but the outputs may come from the old
//! replica's entries. So the *origin* of the outputs names both the id and the last such directory.

use std::path::Path;
use std::{fs, io};

use disruptor_cluster::replication::{copy_id, try_moved_aside};
use disruptor_engine::{BoxError, Stream, files};

use super::acceptance;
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
        // A halted replica doesn't count. `undo_conversion` may have halted it to make the log local again,
        // and a local log has no id.
        let is_running = replica.replication.is_some();
        is_running.then_some(replica.record.listing.id)
    }
}

/// Returns the text that the file [`ORIGIN`] must have for outputs that are computed from this log: the log's
/// id, a space, and the name of the last directory to which a replica of the log was moved aside, if any.
fn origin_of(log: &Path, id: u64) -> io::Result<String> {
    // The list has the oldest directory first. If it is empty, so is the name.
    let aside = try_moved_aside(log)?.pop().unwrap_or_default();
    Ok(format!("{id} {}", aside.file_name().unwrap_or_default().to_string_lossy()))
}

/// Returns whether the outputs were computed from this replica of the log. If they have no file `ORIGIN` yet,
/// this writes one that names this replica, and returns true.
///
/// The caller must have held the cluster's lock `origins` since it read the log's `id`. Otherwise the log
/// could become local meanwhile, and this would record an id that it no longer has.
pub(super) fn has_origin(log: &Stream, id: u64, outputs: &Stream) -> Result<bool, BoxError> {
    let current = origin_of(log.directory(), id)?;
    let path = outputs.directory().join(ORIGIN);
    if !path.exists() {
        // If an operator has accepted a divergence, record that these outputs already reflect it. Otherwise
        // they would count as outdated, and be fetched again.
        acceptance::mark_current(log, outputs.directory())?;
        // Outputs without the file are new, or were computed from this log before it was replicated. Either
        // way, this replica is their origin.
        files::replace(&path, current.as_bytes())?;
    }
    let recorded = fs::read(path)?;
    Ok(is_same_origin(&recorded, &current))
}

/// Removes the file `ORIGIN` of these outputs if it names the log with this id.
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

/// Whether a recorded origin still names the log: the log's id is the same, and no replica of it has been
/// moved aside since. Both origins are texts from `origin_of`.
fn is_same_origin(recorded: &[u8], current: &str) -> bool {
    let recorded = String::from_utf8_lossy(recorded);
    let Some((recorded_id, recorded_aside)) = recorded.split_once(' ') else { return false };
    let Some((current_id, current_aside)) = current.split_once(' ') else { return false };
    // The names of moved-aside directories sort by their time, so only a greater name shows a new move. A
    // smaller name means that an operator has deleted the recorded directory, which is harmless.
    let was_moved_aside_since = current_aside > recorded_aside;
    current_id == recorded_id && !was_moved_aside_since
}

/// Whether another server may copy these outputs: they were computed from this replica of the log with this
/// id, and aren't known to be wrong. Returns false if a file can't be read.
pub(super) fn may_be_copied(log: &Path, outputs: &Path, id: u64) -> bool {
    let Ok(recorded) = fs::read(outputs.join(ORIGIN)) else { return false };
    let Ok(expected) = origin_of(log, id) else { return false };
    // Outputs are outdated if an operator has since accepted a divergence, which has made another replica's
    // outputs the right ones.
    let is_wrong = outputs.join(DIVERGED).exists() || acceptance::is_outdated(log, outputs).unwrap_or(true);
    is_same_origin(&recorded, &expected) && !is_wrong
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
