//! Moves an obsolete replica aside instead of deleting it. Only retention and an explicit delete remove
//! events.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// The separator between a directory's name and the time at which it was moved aside.
const INFIX: &str = ".aside-";

/// Renames a directory to `NAME.aside-SECONDS`, with the seconds since 1970, and returns the new path.
///
/// # Errors
/// Returns the OS error if the directory can't be renamed.
pub fn move_aside(directory: &Path) -> io::Result<PathBuf> {
    let (parent, prefix) = split(directory)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut paths = (now..).map(|seconds| parent.join(format!("{prefix}{seconds}")));
    let aside = paths.find(|path| !path.exists()).expect("the numbers don't end");
    fs::rename(directory, &aside)?;
    File::open(parent)?.sync_all()?;
    Ok(aside)
}

/// Returns the directories that were [moved aside](move_aside) from this path and still exist, oldest first.
#[must_use]
pub fn moved_aside(directory: &Path) -> Vec<PathBuf> {
    let Ok((parent, prefix)) = split(directory) else { return Vec::new() };
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let is_aside = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with(&prefix);
    let mut paths: Vec<_> = entries.filter(is_aside).map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

fn split(directory: &Path) -> io::Result<(PathBuf, String)> {
    let directory = std::path::absolute(directory)?;
    let (parent, name) = directory.parent().zip(directory.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    Ok((parent.to_owned(), format!("{}{INFIX}", name.to_string_lossy())))
}
