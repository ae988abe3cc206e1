//! The lock that keeps a second writer out of a journal.
//!
//! A writer locks both the file `lock` and the directory. The file is all that other hosts
//! on NFS see. The directory's lock holds even if the file is removed or replaced. A suspended journal has
//! only the file's descriptor, so the file gets a hidden second name, under which other writers still find
//! its lock.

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
    /// `None` while the journal is suspended, and if the file system can't lock directories.
    directory: Option<Directory>,
    /// The process that took the lock. A forked child must not release the lock.
    process: u32,
}

impl WriterLock {
    /// Locks the journal in this directory, or fails at once.
    pub(crate) fn take(directory: &Directory) -> Result<Self, Error> {
        Self::take_after(directory, None)
    }

    /// Like [`take`](Self::take), for a writer that may still hold a lock file that was removed.
    pub(crate) fn take_after(directory: &Directory, own: Option<&Self>) -> Result<Self, Error> {
        let path = directory.entry(LOCK);
        let file = path.open(OFlags::WRONLY | OFlags::CREATE).map_err(Error::io("lock", &path))?;
        // The file comes first, so that a refused writer never holds the directory of a suspended journal.
        let mut lock = match file.try_lock() {
            Ok(()) => Self { file, directory: None, process: process::id() },
            Err(TryLockError::WouldBlock) => return Err(locked(directory)),
            Err(TryLockError::Error(error)) => return Err(Error::io("lock", &path)(error)),
        };
        // The lock file's second name includes the directory's inode, so a copy made of hard links ignores
        // the name that it shares with its original.
        let inode = directory.file().metadata().map_or(0, |metadata| metadata.ino());
        let link = directory.entry(format!(".{LOCK}-{inode}"));
        let linked = link.open(OFlags::WRONLY).ok();
        let is_linked_to = |lock: &Self| linked.as_ref().is_some_and(|file| is_same(file, &lock.file));
        let is_current = is_linked_to(&lock);
        if let Some(former) = linked.as_ref().filter(|_| !is_current && !own.is_some_and(is_linked_to)) {
            match former.try_lock() {
                Err(TryLockError::WouldBlock) => return Err(locked(directory)),
                _ => lock.unlock(former),
            }
        }
        lock.take_directory(directory)?;
        if !is_current {
            // Without hard links, a suspended journal still notices another writer before it writes again.
            let _ = link.remove();
            let _ = path.link(&link);
        }
        Ok(lock)
    }

    /// Locks the directory, which must happen before anything is written.
    pub(crate) fn take_directory(&mut self, directory: &Directory) -> Result<(), Error> {
        match directory.file().try_lock() {
            Ok(()) => self.directory = Some(directory.clone()),
            Err(TryLockError::WouldBlock) => return Err(locked(directory)),
            Err(TryLockError::Error(_)) => {}
        }
        Ok(())
    }

    /// Keeps only the file's lock, so that a journal that writes nothing needs only one descriptor.
    pub(crate) fn release_directory(&mut self) {
        if let Some(directory) = self.directory.take() {
            self.unlock(directory.file());
        }
    }

    /// Whether the locked file is still the lock file of this directory. If it isn't, another writer may have
    /// locked the directory.
    pub(crate) fn is_in(&self, directory: &Directory) -> bool {
        directory.entry(LOCK).open(OFlags::RDONLY).is_ok_and(|file| is_same(&file, &self.file))
    }

    fn unlock(&self, file: &File) {
        // Closing the file isn't enough. If another thread is spawning a child process, the child has a copy
        // of the descriptor until it calls `exec`. The lock is held as long as any copy is open (`flock(2)`).
        if process::id() == self.process {
            let _ = file.unlock();
        }
    }
}

fn is_same(first: &File, second: &File) -> bool {
    let identity = |file: &File| file.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    identity(first).is_some_and(|own| identity(second) == Some(own))
}

fn locked(directory: &Directory) -> Error {
    Error::Locked { path: directory.path().to_owned() }
}

impl Drop for WriterLock {
    fn drop(&mut self) {
        self.release_directory();
        self.unlock(&self.file);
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
