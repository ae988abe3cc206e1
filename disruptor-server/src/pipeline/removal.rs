//! Removes the files of a deleted pipeline.
//!
//! A pipeline is deleted once its directory is renamed, which needs no file descriptor. Removing the files may
//! fail for a while after that, for example at the limit of open files.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use disruptor_api::Problem;
use disruptor_engine::supervise::Backoff;
use disruptor_engine::{files, system};

use super::{DEFINITION, problems};
use crate::util::{if_there, log};

const EXTENSION: &str = "deleted";

/// The attempts span about a minute. After that, the server's next start removes the files.
const MAX_ATTEMPTS: usize = 16;

/// Removes the directory of a deleted pipeline, if the directory exists.
pub(crate) fn remove_directory(directory: &Path) -> Result<(), Problem> {
    // Threads that are still exiting must not write to a new pipeline with the same name. The files of an
    // earlier deletion may still be there, so each gets a name of its own.
    let renamed = directory.with_extension(format!("{:016x}.{EXTENSION}", fastrand::u64(..)));
    // Without its definition, the directory is no pipeline, even if a crash undoes the renaming.
    let definition = directory.join(DEFINITION);
    // A power failure must keep these steps in order, but a sync may lack a file descriptor.
    let remove = |path: &Path| if_there(fs::remove_file(path)).map(|()| drop(files::sync_parent(path)));
    let deleted = remove(&files::witness(&definition))
        .and_then(|()| remove(&definition))
        .and_then(|()| if_there(fs::rename(directory, &renamed)));
    deleted
        .map_err(|error| problems::file_failed(&format!("cannot remove {}", directory.display()), &error))?;
    // This needs a file descriptor, and deleting a pipeline is how an operator frees some.
    if let Err(error) = files::sync_parent(directory) {
        let cause = system::explain(&error);
        log(format_args!("warning: a power failure could bring {} back: {cause}", directory.display()));
    }
    remove_files(renamed);
    Ok(())
}

/// Finishes the deletions that an earlier run has left in a data directory.
pub(crate) fn remove_leftovers(data: &Path) -> io::Result<()> {
    for entry in fs::read_dir(data)? {
        let path = entry?.path();
        // A directory with a definition is somebody's copy of a pipeline.
        let is_renamed = path.extension().is_some_and(|extension| extension == EXTENSION);
        if is_renamed && path.is_dir() && !path.join(DEFINITION).exists() {
            remove_files(path);
        }
    }
    Ok(())
}

/// Removes a renamed directory. If that fails, a thread keeps trying for a while.
fn remove_files(directory: PathBuf) {
    if if_there(fs::remove_dir_all(&directory)).is_ok() {
        return;
    }
    let warn = |directory: &Path, error: io::Error| {
        log(format_args!(
            "warning: {} holds the files of a deleted pipeline until the next start: {}",
            directory.display(),
            system::explain(&error)
        ));
    };
    let path = directory.clone();
    let retry = move || {
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(10));
        for attempt in 1..=MAX_ATTEMPTS {
            thread::sleep(backoff.next_delay());
            match if_there(fs::remove_dir_all(&path)) {
                Ok(()) => return,
                Err(error) if attempt == MAX_ATTEMPTS => warn(&path, error),
                Err(_) => {}
            }
        }
    };
    if let Err(error) = thread::Builder::new().name("removal".to_owned()).spawn(retry) {
        warn(&directory, error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_finishes_deletions_but_keeps_a_copy_of_a_pipeline() {
        let data = tempfile::tempdir().unwrap();
        for directory in ["orders.0123456789abcdef.deleted", "older.deleted", "copy.deleted", "orders"] {
            fs::create_dir_all(data.path().join(directory).join("stream")).unwrap();
        }
        fs::write(data.path().join("copy.deleted").join(DEFINITION), "").unwrap();
        remove_leftovers(data.path()).unwrap();
        let mut left: Vec<_> = fs::read_dir(data.path()).unwrap().map(|it| it.unwrap().file_name()).collect();
        left.sort();
        assert_eq!(left, ["copy.deleted", "orders"]);
    }
}
