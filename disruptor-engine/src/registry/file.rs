//! A consumer's file that is open only while it is in use.

use std::fs::File;
use std::path::{Path, PathBuf};

use crate::{Error, files};

/// A file that is opened on the first write, and reopened on the first write after each
/// [`close`](Self::close).
#[derive(Debug)]
pub(super) struct LazyFile {
    path: PathBuf,
    file: Option<File>,
    /// Whether something was written since the last sync.
    is_dirty: bool,
}

impl LazyFile {
    /// Creates the file if it doesn't exist, and returns its contents.
    pub(super) fn read(path: &Path) -> Result<(Self, Vec<u8>), Error> {
        let bytes = files::read_all(&files::open_or_create(path)?, path)?;
        Ok((Self { path: path.to_owned(), file: None, is_dirty: false }, bytes))
    }

    pub(super) fn write_at(&mut self, bytes: &[u8], offset: u64) -> Result<(), Error> {
        let file = match &mut self.file {
            Some(file) => file,
            vacant => vacant.insert(files::open_or_create(&self.path)?),
        };
        self.is_dirty = true;
        files::write_at(file, &self.path, bytes, offset)
    }

    /// Syncs the file if something was written since the last sync.
    pub(super) fn sync(&mut self) -> Result<(), Error> {
        match &self.file {
            Some(file) if std::mem::take(&mut self.is_dirty) => files::sync(file, &self.path),
            _ => Ok(()),
        }
    }

    /// Replaces the file atomically and durably.
    pub(super) fn replace(&mut self, contents: &[u8]) -> Result<(), Error> {
        files::replace(&self.path, contents).map_err(Error::io("write", &self.path))?;
        self.file = None;
        self.is_dirty = false;
        Ok(())
    }

    /// Closes the file unless it has unsynced writes. A sync through a new descriptor could miss a write
    /// error.
    pub(super) fn close(&mut self) {
        if !self.is_dirty {
            self.file = None;
        }
    }
}
