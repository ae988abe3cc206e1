//! Removes the files of a deleted pipeline.
//!
//! A pipeline is deleted once its directory is renamed, which needs no file descriptor. Removing the files may
//! fail for a while after that, for example at the limit of open files.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use disruptor_api::{Problem, ProblemCause};
use disruptor_engine::replica::fence_off;
use disruptor_engine::supervise::Backoff;
use disruptor_engine::{files, system};

use super::{DEFINITION, STREAM, problems, witness};
use crate::util::{ignore_not_found, log};

const EXTENSION: &str = "deleted";

/// The attempts span about a minute. After that, the server's next start removes the files.
const MAX_ATTEMPTS: usize = 16;

/// Removes a deleted pipeline's directory, if it exists: first renames it, and then removes its files.
///
/// Fails if the renaming fails, or if a disk error keeps it from being synced. After a failed sync, the
/// directory is gone, but a power failure could bring it back.
pub(crate) fn remove_directory(directory: &Path) -> Result<(), Problem> {
    // Rename before removing any file, so that a crash leaves either a whole pipeline or none.
    // The stream's consumers may still be running, and could recreate the directory. Make their writes fail.
    fence_off(&directory.join(STREAM));
    // Add a random number, because an earlier deletion of the same name may have left its directory behind.
    let renamed = directory.with_extension(format!("{:016x}.{EXTENSION}", fastrand::u64(..)));
    let rename = || match fs::rename(directory, &renamed) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => remove_in_place(directory),
        renamed => ignore_not_found(renamed),
    };
    if let Err(error) = witness::remove(directory).and_then(|()| rename()) {
        return Err(problems::file_failed(&format!("cannot remove {}", directory.display()), &error));
    }

    let synced = files::sync_parent(directory);
    // Remove the files even if the sync has failed. The disk may be full, and the removal frees space.
    remove_files(renamed);
    let Err(error) = synced else { return Ok(()) };
    let context = format!("a power failure could bring {} back", directory.display());
    let problem = problems::file_failed(&context, &error);
    if problem.cause == ProblemCause::DiskError {
        return Err(problem.help("check the disk, and delete the pipeline again"));
    }
    // The sync may have failed for lack of a file descriptor. The deletion must succeed even then, because
    // deleting a pipeline is how an operator frees descriptors.
    log(format_args!("warning: {}", problem.text));
    Ok(())
}

/// Removes a directory that overlayfs can't rename, because it comes from a lower layer. The definition goes
/// first, so that a crash leaves a pipeline that is reported as lost, and not one that opens without some
/// of its files.
fn remove_in_place(directory: &Path) -> io::Result<()> {
    let definition = directory.join(DEFINITION);
    ignore_not_found(fs::remove_file(&definition))?;
    files::sync_parent(&definition)?;
    fs::remove_dir_all(directory)
}

/// Whether this is a name that [`remove_directory`] gives to a deleted pipeline: `NAME.NUMBER.deleted`.
pub(crate) fn is_deleted(name: &str) -> bool {
    let Some((stem, extension)) = name.rsplit_once('.') else { return false };
    let Some((_pipeline, number)) = stem.rsplit_once('.') else { return false };
    let has_16_hex_digits = number.len() == 16 && number.bytes().all(|byte| byte.is_ascii_hexdigit());
    extension == EXTENSION && has_16_hex_digits
}

/// Removes the directories in `data` that an earlier run has renamed as deleted, but hasn't removed.
pub(crate) fn remove_leftovers(data: &Path) -> io::Result<()> {
    for entry in fs::read_dir(data)? {
        let entry = entry?;
        let path = entry.path();
        let is_leftover =
            was_deleted_by_old_release(&path) || is_deleted(&entry.file_name().to_string_lossy());
        if is_leftover && path.is_dir() {
            remove_files(path);
        }
    }
    Ok(())
}

/// Whether a release up to bfcde3e has left `path` behind when it deleted a pipeline. That release renamed
/// the pipeline's directory to `NAME.deleted`.
fn was_deleted_by_old_release(path: &Path) -> bool {
    // If the directory still has a definition file, it is somebody's copy of a pipeline, and must stay.
    path.extension().is_some_and(|extension| extension == EXTENSION) && !path.join(DEFINITION).exists()
}

/// Tries once to remove a renamed directory.
fn try_to_remove(directory: &Path) -> io::Result<()> {
    // Make the renaming durable first. Otherwise a power failure could bring the pipeline back with only some
    // of its files. A failed sync doesn't stop the removal, which may be what frees the disk.
    let _ = files::sync_parent(directory);
    ignore_not_found(fs::remove_dir_all(directory))
}

/// Removes a renamed directory. If that fails, a thread keeps trying for a while.
fn remove_files(directory: PathBuf) {
    if try_to_remove(&directory).is_ok() {
        return;
    }
    let path = directory.clone();
    let spawned = thread::Builder::new().name("removal".to_owned()).spawn(move || retry_removal(&path));
    if let Err(error) = spawned {
        warn_of_leftover(&directory, &error);
    }
}

/// Tries up to `MAX_ATTEMPTS` times to remove a renamed directory, and warns if the last attempt fails too.
fn retry_removal(directory: &Path) {
    let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(10));
    for attempt in 1..=MAX_ATTEMPTS {
        thread::sleep(backoff.next_delay());
        match try_to_remove(directory) {
            Ok(()) => return,
            Err(error) if attempt == MAX_ATTEMPTS => warn_of_leftover(directory, &error),
            Err(_) => {}
        }
    }
}

fn warn_of_leftover(directory: &Path, error: &io::Error) {
    log(format_args!(
        "warning: {} holds the files of a deleted pipeline until the next start: {}",
        directory.display(),
        system::explain(error)
    ));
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
        for directory in ["orders.0123456789abcdef.deleted", "copy.deleted"] {
            fs::write(data.path().join(directory).join(DEFINITION), "").unwrap();
        }
        remove_leftovers(data.path()).unwrap();
        let mut left: Vec<_> = fs::read_dir(data.path()).unwrap().map(|it| it.unwrap().file_name()).collect();
        left.sort();
        assert_eq!(left, ["copy.deleted", "orders"]);
    }

    #[test]
    fn a_deletion_that_ends_before_the_renaming_leaves_a_whole_pipeline() {
        let data = tempfile::tempdir().unwrap();
        // The new name is too long, so the renaming fails.
        let directory = data.path().join("a".repeat(250));
        let definition = directory.join(DEFINITION);
        fs::create_dir(&directory).unwrap();
        fs::write(&definition, "").unwrap();
        files::add_witness(&definition);
        remove_directory(&directory).unwrap_err();
        assert!(definition.exists() && files::witness(&definition).exists());
    }
}
