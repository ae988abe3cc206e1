//! A disk that loses what was never synced.
//!
//! Each function performs an ordinary file operation. Under a [`Harness`](crate::Harness), it first writes an
//! undo record to a log outside the program's directory. After the program is killed, the harness undoes
//! every change that wasn't made durable by a completed sync:
//!
//! - data in a file is durable once a [`sync`] that began after the write has completed;
//! - a created, renamed or removed file is durable once its directory was synced ([`sync_directory`]).
//!
//! Two threads must not write the same bytes of a file at the same time. Changes through memory maps can't be
//! observed; call [`writing`] before them.

mod forget;
mod log;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

pub(crate) use forget::{Forget, forget};
pub(crate) use log::{KEPT, LOG};
use log::{Log, Record};

/// True under a [`Harness`](crate::Harness). Otherwise the functions of this module only perform the plain
/// operation, so a program may bypass them.
#[must_use]
pub fn is_logged() -> bool {
    Log::of_session().is_some()
}

/// Creates a file for reading and writing. An existing file is truncated.
///
/// # Errors
/// Returns the OS error.
pub fn create(path: &Path) -> io::Result<File> {
    let open = |truncates| {
        File::options().read(true).write(true).create(true).truncate(truncates).mode(0o600).open(path)
    };
    let Some(log) = Log::of_session() else { return open(true) };
    if path.exists() {
        let file = open(false)?;
        set_len(&file, 0)?;
        return Ok(file);
    }
    let step = log.append(&Record::Create { path })?;
    let file = open(false)?;
    log.done(step)?;
    Ok(file)
}

/// Writes all of `bytes` at `offset`.
///
/// # Errors
/// Returns the OS error.
pub fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let writing = writing(file, offset, bytes.len() as u64)?;
    file.write_all_at(bytes, offset)?;
    writing.done()
}

/// Announces that `length` bytes at `offset` will be changed without [`write_at`], for example through a
/// second handle for direct I/O. Call [`Change::done`] after writing the bytes.
///
/// # Errors
/// Returns the OS error.
pub fn writing(file: &File, offset: u64, length: u64) -> io::Result<Change> {
    let Some(log) = Log::of_session() else { return Ok(Change(None)) };
    let before = file.metadata()?.len();
    let mut old = vec![0; before.saturating_sub(offset).min(length) as usize];
    file.read_exact_at(&mut old, offset)?;
    let record = Record::Write { node: file.metadata()?.ino(), before, offset, length, old: &old };
    Ok(Change(Some((log, log.append(&record)?))))
}

/// Changes the length of a file.
///
/// # Errors
/// Returns the OS error.
pub fn set_len(file: &File, length: u64) -> io::Result<()> {
    let before = file.metadata()?.len();
    let change = writing(file, length.min(before), length.abs_diff(before))?;
    file.set_len(length)?;
    change.done()
}

/// A change that has been announced.
#[must_use = "a change that isn't `done` never counts as synced"]
#[derive(Debug)]
pub struct Change(Option<(&'static Log, u64)>);

impl Change {
    /// Records that the change is written, so that a later sync makes it durable.
    ///
    /// # Errors
    /// Returns the OS error.
    pub fn done(self) -> io::Result<()> {
        self.0.map_or(Ok(()), |(log, step)| log.done(step))
    }
}

/// Syncs the data of a file, and its length.
///
/// # Errors
/// Returns the OS error.
pub fn sync(file: &File) -> io::Result<()> {
    // Under a harness, only the log decides what is durable, so tests don't have to wait for the disk.
    let Some(log) = Log::of_session() else { return file.sync_data() };
    let begun = log.now();
    log.append(&Record::Sync { node: file.metadata()?.ino(), begun }).map(drop)
}

/// Renames a file, replacing any file with the new name.
///
/// # Errors
/// Returns the OS error.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let Some(log) = Log::of_session() else { return fs::rename(from, to) };
    let kept = log.keep(to)?;
    let step = log.append(&Record::Rename { from, to, kept })?;
    fs::rename(from, to)?;
    log.done(step)
}

/// Removes a file.
///
/// # Errors
/// Returns the OS error.
pub fn remove(path: &Path) -> io::Result<()> {
    let Some(log) = Log::of_session() else { return fs::remove_file(path) };
    let kept = log.keep(path)?;
    let step = log.append(&Record::Remove { path, kept })?;
    fs::remove_file(path)?;
    log.done(step)
}

/// Creates a directory. Its parent must exist.
///
/// # Errors
/// Returns the OS error.
pub fn create_directory(path: &Path) -> io::Result<()> {
    let create = || fs::DirBuilder::new().mode(0o700).create(path);
    let Some(log) = Log::of_session() else { return create() };
    let step = log.append(&Record::Create { path })?;
    create()?;
    log.done(step)
}

/// Syncs the entries of a directory: which files it has, under which names.
///
/// # Errors
/// Returns the OS error.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    let Some(log) = Log::of_session() else { return File::open(path)?.sync_all() };
    log.append(&Record::SyncDirectory { path, begun: log.now() }).map(drop)
}
