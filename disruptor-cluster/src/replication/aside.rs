//! Moves an obsolete replica aside instead of deleting it. Only retention and an explicit delete remove
//! events.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use disruptor_engine::replica::{Source, fence_off};
use disruptor_engine::{ConsumeError, Stream, system};

use super::REPLICATE;

/// The separator between a directory's name and the time at which it was moved aside.
const INFIX: &str = ".aside-";

/// Renames a directory to `NAME.aside-SECONDS`, with the seconds since 1970, and returns the new path.
///
/// # Errors
/// Returns the OS error if the directory can't be renamed, or its parent can't be listed.
pub fn move_aside(directory: &Path) -> io::Result<PathBuf> {
    let (parent, prefix) = parent_and_prefix(directory)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    // The names must sort in the order of the moves, even if the clock was set back.
    let seconds_in = |path: &PathBuf| path.to_str()?.rsplit_once(INFIX)?.1.parse::<u64>().ok();
    let last_move = try_moved_aside(directory)?.iter().filter_map(seconds_in).max();
    let mut paths =
        (now.max(last_move.unwrap_or(0))..).map(|seconds| parent.join(format!("{prefix}{seconds}")));
    let aside = paths.find(|path| !path.exists()).expect("a name is free");
    // Stop the stream's consumers from writing. They write by path, and so could recreate the directory.
    fence_off(directory);
    fs::rename(directory, &aside).map_err(|error| match error.kind() {
        ErrorKind::CrossesDevices => io::Error::new(error.kind(), system::explain(&error)),
        _ => error,
    })?;
    // Make the rename durable.
    File::open(parent)?.sync_all()?;
    Ok(aside)
}

/// Returns the directories that were [moved aside](move_aside) from this path and still exist, oldest first.
/// The result is empty if they can't be listed.
#[must_use]
pub fn moved_aside(directory: &Path) -> Vec<PathBuf> {
    try_moved_aside(directory).unwrap_or_default()
}

/// Returns the directories that were moved aside from this path and still exist, oldest first. Unlike
/// [`moved_aside`], this reports a failed listing. Use it if mistaking a failure for an empty list could lose
/// data.
///
/// # Errors
/// Returns the OS error if the directory's parent exists, and can't be listed.
#[doc(hidden)]
pub fn try_moved_aside(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let (parent, prefix) = parent_and_prefix(directory)?;
    let entries = match fs::read_dir(parent) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut paths = Vec::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // Skip an operator's archives and copies, such as `NAME.aside-1.tar.gz` or `NAME.aside-1.copy`.
        let is_aside = name.strip_prefix(&prefix).is_some_and(|seconds| seconds.parse::<u64>().is_ok());
        if is_aside && !entry.file_type()?.is_file() {
            paths.push(entry.path());
        }
    }
    paths.sort();
    Ok(paths)
}

/// Whether a stream has nothing that is worth moving aside.
pub(crate) fn is_blank(stream: &Stream) -> bool {
    // One that has never had an event is blank, even if it has consumers. One that can't be read may have data.
    stream.synced() == 0 || has_data(stream).is_ok_and(|has_data| !has_data)
}

/// Whether a stream has events, timers, dead letters, or a consumer other than replication's own
/// (`REPLICATE`).
fn has_data(stream: &Stream) -> Result<bool, ConsumeError> {
    if stream.first_sequence()? < stream.synced() {
        return Ok(true);
    }
    // Retention may have removed all events, but timers, dead letters and consumers outlive the events.
    // `source` serves only to list these three. Consumer groups and notes count as consumers.
    let source = Source::new(stream, REPLICATE)?;
    let has_timers = !source.old_timers()?.is_empty();
    let (first_letter, max_bytes) = (0, 1);
    let has_dead_letters = !source.dead_letters(first_letter, max_bytes)?.is_empty();
    let has_consumers = source.consumers().iter().any(|name| name != REPLICATE);
    Ok(has_timers || has_dead_letters || has_consumers)
}

/// Returns a directory's parent, and the prefix `NAME.aside-` that the directory's name gets when it is moved
/// aside.
fn parent_and_prefix(directory: &Path) -> io::Result<(PathBuf, String)> {
    let directory = std::path::absolute(directory)?;
    let (parent, name) = directory.parent().zip(directory.file_name()).ok_or(ErrorKind::InvalidInput)?;
    Ok((parent.to_owned(), format!("{}{INFIX}", name.to_string_lossy())))
}

#[cfg(test)]
mod tests {
    use disruptor_engine::{Options, Start};

    use super::*;

    #[test]
    fn the_last_move_sorts_last_after_the_clock_was_set_back() {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = scratch.path().join("stream");
        let earlier = scratch.path().join("stream.aside-9000000000");
        fs::create_dir(&stream).expect("created");
        fs::create_dir(&earlier).expect("created");
        let later = move_aside(&stream).expect("moved");
        assert_eq!(moved_aside(&stream), [earlier, later]);
    }

    #[test]
    fn archives_and_copies_of_a_moved_directory_are_not_listed() {
        let scratch = tempfile::tempdir().expect("a directory");
        let aside = scratch.path().join("stream.aside-1");
        fs::create_dir(&aside).expect("created");
        fs::create_dir(scratch.path().join("stream.aside-1.copy")).expect("created");
        fs::write(scratch.path().join("stream.aside-1.tar.gz"), b"").expect("written");
        fs::write(scratch.path().join("stream.aside-2"), b"").expect("written");
        assert_eq!(moved_aside(&scratch.path().join("stream")), [aside]);
    }

    #[test]
    fn a_failed_listing_is_an_error_unless_the_parent_is_missing() {
        let scratch = tempfile::tempdir().expect("a directory");
        let parent = scratch.path().join("parent");
        assert!(try_moved_aside(&parent.join("stream")).expect("listed").is_empty());
        fs::write(&parent, b"").expect("written");
        try_moved_aside(&parent.join("stream")).expect_err("a file can't be listed");
    }

    #[test]
    fn a_stream_without_events_is_blank_only_if_nothing_has_outlived_them() {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = Options::new().first_sequence(7).open(scratch.path()).expect("opened");
        assert!(is_blank(&stream));
        stream.save_note("kept", b"state").expect("saved");
        assert!(!is_blank(&stream));
    }

    #[test]
    fn a_stream_with_uncommitted_events_is_not_blank() {
        let scratch = tempfile::tempdir().expect("a directory");
        let local = Stream::open(scratch.path()).expect("opened");
        drop(local.named("stage", Start::First).expect("a consumer"));
        assert!(is_blank(&local));
        local.publisher().publish("local").expect("published").wait().expect("committed");
        local.close();
        let converted =
            Options::new().standby().commit_after(REPLICATE).open(scratch.path()).expect("opened");
        assert!(!is_blank(&converted));
    }
}
