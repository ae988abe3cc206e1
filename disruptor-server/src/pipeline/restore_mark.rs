//! The file that marks a pipeline whose restore hasn't finished, because the cluster has yet to replicate it.
//!
//! A local pipeline with this mark takes no events and runs no stages, so its restore can still be undone.
//! The mark means nothing in a replica's directory.

use std::fs;
use std::io;
use std::path::Path;

use disruptor_api::Problem;
use disruptor_engine::{Sequence, files};

use super::file_failed;

/// The file has the sequence at which the backup ends, in decimal digits.
const FILE: &str = "restoring";

pub(crate) fn write(directory: &Path, backup_end: Sequence) -> io::Result<()> {
    files::replace(&directory.join(FILE), backup_end.to_string().as_bytes())
}

pub(crate) fn exists(directory: &Path) -> Result<bool, Problem> {
    let path = directory.join(FILE);
    path.try_exists().map_err(|error| file_failed(&format!("cannot look for {}", path.display()), &error))
}

/// Returns `None` if the file is unreadable or damaged.
pub(crate) fn read_backup_end(directory: &Path) -> Option<Sequence> {
    fs::read_to_string(directory.join(FILE)).ok()?.parse().ok()
}

/// Removes the file that marks an unfinished restore. Call this once the cluster lists the restored pipeline
/// as replicated.
pub(crate) fn remove(directory: &Path) {
    // A leftover file is harmless. It matters only to a local pipeline, and this pipeline never becomes local
    // again.
    let _ = fs::remove_file(directory.join(FILE));
}
