//! The lock that keeps a second writer out of a journal.

use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::process;

use rustix::fs::OFlags;

use crate::error::Error;
use crate::format::names::LOCK;
use crate::storage::Directory;

/// Holds the lock until it is dropped, or until the process ends.
#[derive(Debug)]
pub(crate) struct WriterLock {
    file: File,
    /// The process that took the lock. A forked child must not release the lock.
    process: u32,
}

impl WriterLock {
    /// Locks the journal in this directory, or fails at once.
    pub(crate) fn take(directory: &Directory) -> Result<Self, Error> {
        let path = directory.entry(LOCK);
        let file = path.open(OFlags::WRONLY | OFlags::CREATE).map_err(Error::io("lock", &path))?;
        match file.try_lock() {
            Ok(()) => Ok(Self { file, process: process::id() }),
            Err(TryLockError::WouldBlock) => Err(Error::Locked { path: directory.path().to_owned() }),
            Err(TryLockError::Error(error)) => Err(Error::io("lock", &path)(error)),
        }
    }

    /// Whether the locked file is still the lock file of this directory. If it isn't, the directory has been
    /// replaced, and another writer may have locked it.
    pub(crate) fn is_in(&self, directory: &Directory) -> bool {
        let identity = |file: &File| file.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
        let found = directory.entry(LOCK).open(OFlags::RDONLY).ok().and_then(|file| identity(&file));
        found.is_some() && found == identity(&self.file)
    }
}

impl Drop for WriterLock {
    fn drop(&mut self) {
        // Closing the file isn't enough. If another thread is spawning a child process, the child has a copy
        // of the descriptor until it calls `exec`. The lock is held as long as any copy is open (`flock(2)`).
        if process::id() == self.process {
            let _ = self.file.unlock();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_the_descriptor_does_not_keep_the_lock() {
        let folder = tempfile::tempdir().expect("a folder");
        let directory = Directory::open(folder.path()).expect("it opens");
        let lock = WriterLock::take(&directory).expect("it is free");
        let _as_in_a_child = lock.file.try_clone().expect("a descriptor");
        assert!(matches!(WriterLock::take(&directory), Err(Error::Locked { .. })));
        drop(lock);
        WriterLock::take(&directory).expect("it is free again");
    }
}
