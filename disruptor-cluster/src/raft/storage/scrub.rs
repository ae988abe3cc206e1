//! Checks and repairs the files that a replica has beside its stream, while the replica is open. Everything
//! here waits for the disk.

use std::io;
use std::path::Path;

use disruptor_engine::{Sequence, lock};

use super::log::Log;
use super::machine::Shared;
use super::replica_directory::ReplicaDirectory;
use super::wal;
use crate::replication::replica_file::ReplicaFile;

/// Checks an open Raft log, and reports any damage. Returns true if the replica must be opened again.
fn scrub_log(
    log: &Log,
    directory: &Path,
    first_needed_record: Sequence,
    report: &mut dyn FnMut(String),
) -> io::Result<bool> {
    // A log that has failed is closed, and must be opened again just like a damaged one.
    let Some(end) = log.wal().end() else { return Ok(true) };
    // Read the files without the lock at first, so that checking an intact log delays no write.
    let Some(suspected) = wal::find_damage(directory, end)? else { return Ok(false) };

    // The log's retention may have removed a file during that reading, which looks like damage. So lock the
    // log, and read its files again.
    let mut locked_wal = log.wal();
    let Some(end) = locked_wal.end() else { return Ok(true) };
    // A damaged spare has no records, so it can simply be removed. The log must be suspended for that.
    let removal = locked_wal.suspend().and_then(|()| locked_wal.remove_damaged_spare(first_needed_record));
    let (removed_spare, damage) = match removal {
        Ok(removed_spare) => (removed_spare, wal::find_damage(directory, end)?),
        // Without a second reading, assume that the suspected damage is real.
        Err(_) => (None, Some(suspected)),
    };
    // Unlock the log before reporting. `report` waits for the application, which may itself be waiting for a
    // write to the log.
    drop(locked_wal);

    if let Some(spare) = removed_spare {
        report(format!("{} was damaged, and is removed because it had no records", spare.display()));
    }
    if let Some(damage) = &damage {
        report(format!("this replica is opened again to repair its Raft log: {damage}"));
    }
    Ok(damage.is_some())
}

impl ReplicaDirectory {
    /// Rewrites `replica.json` if it is damaged.
    ///
    /// The new file has the stream's id, which is all that a replica on Raft needs from it. It doesn't say
    /// where the stream's events come from, so call this only after Raft's checkpoint has stored that origin.
    pub(super) fn rewrite_replica_file_if_damaged(&self, report: &mut dyn FnMut(String)) -> io::Result<()> {
        let Some(path) = ReplicaFile::find_damaged(&self.directory) else { return Ok(()) };
        ReplicaFile::create(&self.directory, self.key.id)?;
        report(format!("{} was damaged, and is rewritten", path.display()));
        Ok(())
    }

    /// Checks an open replica's Raft checkpoint, `replica.json` and Raft log. Rewrites the first two if they
    /// are damaged or missing.
    ///
    /// Returns true if the log is damaged: the replica must then be opened again, to repair the log. Fails if
    /// the files couldn't be checked.
    pub(crate) fn scrub(&self, machine: &Shared, report: &mut dyn FnMut(String)) -> io::Result<bool> {
        let checkpoint_guard = lock(&machine.last_checkpoint);
        // A closed replica has no checkpoint in memory.
        let checkpoint = checkpoint_guard.as_ref().ok_or_else(wal::closed)?;
        if self.read_checkpoint().is_err() {
            self.write_checkpoint(checkpoint)?;
            report(format!("{} was damaged, and is rewritten", machine.checkpoint_path.display()));
        }
        self.rewrite_replica_file_if_damaged(report)?;
        if let Ok(None) = ReplicaFile::read(&self.directory) {
            ReplicaFile::create(&self.directory, self.key.id)?;
            report(format!("`replica.json` was missing from {}, and is rewritten", self.directory.display()));
        }
        let log_directory = self.log_directory(checkpoint.replica);
        let (first_needed_record, _) = checkpoint.log;
        // Unlock the checkpoint, so that writing the next one needn't wait while the log is read.
        drop(checkpoint_guard);
        if let Ok(first) = machine.read(|source| source.first_stored()) {
            super::dropped::expire(&self.raft_directory(), first)?;
        }
        scrub_log(&machine.log, &log_directory, first_needed_record, report)
    }
}
