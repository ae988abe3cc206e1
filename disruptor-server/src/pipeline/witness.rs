//! Notices that a local pipeline's directory is missing, by an empty file outside of it. Creating the
//! pipeline again would give the old sequences to other events.

use std::path::{Path, PathBuf};
use std::{fs, io};

use disruptor_api::{Definition, Problem};
use disruptor_engine::files;

use super::{DEFINITION, STREAM};
use crate::services::is_log;

/// The subdirectory of the data directory that has the files. No pipeline can have this name.
const DIRECTORY: &str = ".pipelines";

fn witness_of(directory: &Path) -> PathBuf {
    directory.with_file_name(DIRECTORY).join(directory.file_name().unwrap_or_default())
}

/// Records that a pipeline was opened. Errors are ignored, because its next opening tries again.
pub(crate) fn update(directory: &Path, definition: &Definition) {
    let witness = witness_of(directory);
    // A cluster fetches a missing replica, and a service makes its outputs again.
    if definition.is_replicated() || definition.service.is_some() && !is_log(definition) {
        let _ = remove(directory);
    } else if !witness.exists() {
        let _ = files::create_directories(&directory.with_file_name(DIRECTORY));
        let _ = fs::File::create(witness);
    }
}

/// Forgets a pipeline. Call this before its directory is removed or renamed.
pub(crate) fn remove(directory: &Path) -> io::Result<()> {
    let witness = witness_of(directory);
    match fs::remove_file(&witness) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        // A deletion must succeed without a free file descriptor. At worst, it has to be repeated.
        removed => removed.map(|()| _ = files::sync_parent(&witness)),
    }
}

/// Returns the problem of a pipeline whose directory is missing.
pub(crate) fn find_loss(directory: &Path) -> Option<Problem> {
    // An empty directory is what a volume that isn't mounted looks like.
    let is_missing = |name| matches!(directory.join(name).try_exists(), Ok(false));
    let is_lost = is_missing(DEFINITION) && is_missing(STREAM) && witness_of(directory).exists();
    let help = "put it back and restart the server, or delete the pipeline and then restore or create it";
    is_lost.then(|| {
        Problem::new(format!("{} is missing, with the pipeline's events", directory.display())).help(help)
    })
}

/// Returns the pipelines in `data` whose directories are missing.
pub(crate) fn missing_directories(data: &Path) -> Vec<(String, Vec<Problem>)> {
    let entries = fs::read_dir(data.join(DIRECTORY)).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter_map(|name| find_loss(&data.join(&name)).map(|problem| (name, vec![problem]))).collect()
}
