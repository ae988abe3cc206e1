//! Keeps consumers that outlive their stream from overwriting the files of its next owner.
//!
//! While a stream is open, the journal's lock excludes other owners. After the stream is closed, its
//! consumers may still store their progress. They may do so only until another owner opens the stream, which
//! replaces the token in the file `owner`.
//!
//! An *owner* is one opening of the stream, in this process or another. Its *token* is a random number.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};

use crate::Error;

/// Guards every write to the files of a stream's consumers.
#[derive(Debug)]
pub(crate) struct Fence {
    path: PathBuf,
    /// Each write holds the read lock, so that closing the stream waits for writes in progress.
    access: RwLock<Access>,
}

#[derive(Debug)]
struct Access {
    is_open: bool,
    token: Option<[u8; 8]>,
}

/// An exclusive lock on the token's file.
struct Locked(File);

impl Locked {
    fn open(path: &Path, create: bool) -> io::Result<Self> {
        let file = File::options().read(true).write(true).create(create).truncate(false).open(path)?;
        file.lock().map(|()| Self(file))
    }

    /// Returns the token in the file, or `None` if it can't be read.
    fn token(&self) -> Option<[u8; 8]> {
        let mut token = [0; 8];
        self.0.read_exact_at(&mut token, 0).ok()?;
        Some(token)
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        // Unlock explicitly. Closing the file wouldn't release the lock while a forked child has a copy of
        // the descriptor.
        let _ = self.0.unlock();
    }
}

impl Fence {
    /// Takes over from the previous owner, by writing a new token into the file. Locking the file waits for
    /// any write that the previous owner's consumers have in progress.
    pub(super) fn take_over(stream: &Path) -> Self {
        let path = stream.join("owner");
        let token = fastrand::u64(..).to_le_bytes();
        // A full disk must not prevent the stream from opening. If the token can't be written, consumers
        // write nothing after the stream is closed.
        let create = true;
        let written = Locked::open(&path, create).and_then(|file| file.0.write_all_at(&token, 0));
        let token = if written.is_ok() { Some(token) } else { None };
        Self { path, access: RwLock::new(Access { is_open: true, token }) }
    }

    /// Waits for the writes in progress, and makes later writes check the token. Call this before the
    /// journal's lock is released.
    pub(crate) fn close(&self) {
        self.access.write().unwrap_or_else(PoisonError::into_inner).is_open = false;
    }

    /// Forgets the token, so that all writes fail once the stream is closed, even if no other owner takes
    /// over. Writes still succeed while the stream is open. The engine calls this if an agent is still
    /// running after it should have stopped.
    pub(crate) fn revoke(&self) {
        self.access.write().unwrap_or_else(PoisonError::into_inner).token = None;
    }

    /// Runs `write`, or fails with `Error::Fenced` if the directory may have another owner. `write` must not
    /// call `guard` again, because that can deadlock.
    pub(crate) fn guard<T>(&self, write: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let access = self.access.read().unwrap_or_else(PoisonError::into_inner);
        if access.is_open {
            return write();
        }
        // The stream is closed, so another owner may have opened it, and replaced the token in the file.
        let create = false;
        let Ok(locked) = Locked::open(&self.path, create) else { return Err(Error::Fenced) };
        let is_still_owner = locked.token().is_some_and(|stored| access.token == Some(stored));
        if !is_still_owner {
            return Err(Error::Fenced);
        }
        // The file stays locked during the write, so that a new owner waits for it.
        write()
    }
}
