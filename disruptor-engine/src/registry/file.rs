//! A consumer's file that is open only while it is in use.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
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
    is_in_doubt: bool,
}

impl LazyFile {
    /// Creates the file if it doesn't exist, and returns its contents. The returned `LazyFile` is closed
    /// until its first write.
    pub(super) fn read(path: &Path) -> Result<(Self, Vec<u8>), Error> {
        let bytes = files::read_all(&files::open_or_create(path)?, path)?;
        Ok((Self { path: path.to_owned(), file: None, is_dirty: false, is_in_doubt: false }, bytes))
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
    ///
    /// If the sync fails, the OS may drop the written data, and a second sync wouldn't report the loss. So
    /// after an error, the caller must write its data again.
    pub(super) fn sync(&mut self) -> Result<(), Error> {
        // A closed file has nothing to sync, because `close` keeps a file with unsynced writes open.
        if let Some(file) = &self.file
            && std::mem::take(&mut self.is_dirty)
        {
            files::sync(file, &self.path)?;
        }
        Ok(())
    }

    /// Replaces the file atomically and durably, by renaming a new file over it.
    ///
    /// An error either leaves the file as it was, or sets [`is_in_doubt`](Self::is_in_doubt).
    pub(super) fn replace(&mut self, contents: &[u8]) -> Result<(), Error> {
        let old_inode = self.inode();
        if let Err(error) = files::replace(&self.path, contents) {
            // If the path still has the old inode, the error came before the rename. Otherwise the rename may
            // have happened without being durable, so a power failure may leave the old or the new contents.
            if old_inode.is_none() || self.inode() != old_inode {
                self.forget_old_file();
                self.is_in_doubt = true;
            }
            return Err(Error::Io { action: "write", path: self.path.clone(), error });
        }
        self.forget_old_file();
        self.is_in_doubt = false;
        Ok(())
    }

    /// Closes the file that a replacement supersedes, without syncing its writes.
    fn forget_old_file(&mut self) {
        self.file = None;
        self.is_dirty = false;
    }

    fn inode(&self) -> Option<u64> {
        fs::metadata(&self.path).ok().map(|metadata| metadata.ino())
    }

    /// Whether `replace` has failed after it renamed the new file into place. A power failure may then leave
    /// the old or the new contents. The caller must call `replace` again before it writes to the file.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// Closes the file unless it has unsynced writes. Those must be synced through this descriptor, because a
    /// sync through a new one could miss a write error.
    pub(super) fn close(&mut self) {
        if !self.is_dirty {
            self.file = None;
        }
    }
}
