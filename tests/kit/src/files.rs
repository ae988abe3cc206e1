//! File operations that fail the test at the caller's line.

use std::fs;
use std::path::Path;

/// Returns a file's bytes.
#[track_caller]
pub fn read_file(path: impl AsRef<Path>) -> Vec<u8> {
    fs::read(path).expect("the file is readable")
}

/// Creates or overwrites a file.
#[track_caller]
pub fn write_file(path: impl AsRef<Path>, contents: impl AsRef<[u8]>) {
    fs::write(path, contents).expect("the file is written");
}

/// Removes a file, which must exist.
#[track_caller]
pub fn remove_file(path: impl AsRef<Path>) {
    fs::remove_file(path).expect("the file is removed");
}
