//! Locks a data directory against a second server, which could otherwise delete the first server's pipelines.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

#[derive(Debug)]
pub(super) struct DirectoryLock(File);

impl DirectoryLock {
    pub(super) fn take(directory: &Path) -> io::Result<Self> {
        let file = File::open(directory)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "another server is using it; stop that server, or choose another data directory",
            )),
            // NFS can't lock a directory. Each journal still has a lock of its own.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(Self(file)),
        }
    }

    pub(super) fn release(&self) {
        // Closing the file isn't enough while a forked child has a copy of the descriptor.
        let _ = self.0.unlock();
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        self.release();
    }
}
