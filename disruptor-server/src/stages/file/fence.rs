//! Keeps a former leader from writing to a directory that the servers of a cluster share.
//!
//! A lease alone can't do that, because a process can be paused between its check of the lease and its write.
//! So a stage locks a file, then checks the lease, and unlocks the file after its write. A new leader takes
//! the same lock before it looks at the files. It therefore sees every line that the former leader will ever
//! write. The price is that the new leader's stage waits while a paused leader holds the lock.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use super::ledger::Location;
use crate::stages::lease::Lease;

#[derive(Debug)]
pub(super) struct Fence {
    location: Location,
    /// The lock file. `None` if no other server can use the stage's ledger.
    path: Option<PathBuf>,
    lease: Lease,
}

/// The locked file.
pub(super) struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing isn't enough: a child process that is just starting has a copy of the descriptor.
        let _ = self.0.unlock();
    }
}

impl Fence {
    pub(super) fn new(location: Location, lease: Lease) -> Self {
        let may_be_shared = location.ledger != location.local_ledger;
        let path = may_be_shared.then(|| location.ledger.with_extension("lock"));
        Self { location, path, lease }
    }

    /// Fails unless this server may change the stage's files. It may do so until the result is dropped.
    /// Returns `None` if no lock is needed.
    pub(super) fn lock(&mut self) -> io::Result<Option<Lock>> {
        let Some(path) = &self.path else { return Ok(None) };
        // A renewal can wait for seconds, and a former leader must not hold the lock meanwhile.
        check(&mut self.lease)?;
        // Open the file each time, so that an operator can break a lost server's lock by removing the file.
        // NFS grants an exclusive lock only on a file that is open for writing.
        let open = || File::options().append(true).create(true).open(path);
        let file = match open() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.location.create_directories()?;
                open()?
            }
            // The server that created the file may run as another user.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => File::open(path).or(Err(error))?,
            opened => opened?,
        };
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other(format!(
                    "a former leader is still writing there; resume or kill that server, or remove {} if its \
                     machine is gone",
                    path.display()
                )));
            }
            // Without the lock, a failover could duplicate lines. NFS grants none on a read-only descriptor.
            Err(TryLockError::Error(error)) => {
                return Err(io::Error::other(format!(
                    "cannot lock {}: {error}; in a cluster, the stage needs a file system with locks, and \
                     every server must be allowed to write to that file",
                    path.display()
                )));
            }
        }
        let lock = Lock(file);
        // A lease ends early if a follower's connection closes, because an election may follow at once.
        self.lease.forget_renewal();
        check(&mut self.lease)?;
        Ok(Some(lock))
    }
}

fn check(lease: &mut Lease) -> io::Result<()> {
    lease.check().map_err(|failure| io::Error::other(failure.reason()))
}
