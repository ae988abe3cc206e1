//! Keeps consumers that outlive their stream from overwriting the files of its next owner.
//!
//! While a stream is open, the journal's lock excludes other owners. After the stream is closed, its
//! consumers may still store their progress. They may do so only until another owner opens the stream, which
//! replaces the token in the file `owner`.

use std::fs::{File, OpenOptions, TryLockError};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};
use std::time::{Duration, Instant};
use std::{io, thread};

use crate::Error;

/// The file in a stream's directory that holds the token: a random number for one opening of the stream, in
/// this process or another.
const OWNER_FILE: &str = "owner";

/// How long [`fence_off`] waits for a write in progress, and how often it checks.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_INTERVAL: Duration = Duration::from_millis(1);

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
    fn open(path: &Path, options: &mut OpenOptions) -> io::Result<Self> {
        let file = options.read(true).write(true).open(path)?;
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

/// Makes all further writes by a closed stream's consumers fail with [`Error::Fenced`].
///
/// Call this before you rename or remove the stream's directory. The consumers write by path, so they could
/// otherwise recreate the directory, or write into a new stream at that path.
///
/// Waits up to 10 s for the writes in progress. Does nothing if the directory has no stream.
pub fn fence_off(stream_directory: &Path) {
    // Errors are ignored, because a failing disk or a lack of file descriptors must not prevent a deletion.
    let Ok(file) = File::options().write(true).open(stream_directory.join(OWNER_FILE)) else { return };
    let deadline = Instant::now() + WRITE_TIMEOUT;
    // A consumer of a closed stream holds this file's lock while it writes.
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && Instant::now() < deadline {
        thread::sleep(LOCK_INTERVAL);
    }
    // Once the stream is closed, `Fence::guard` looks for its token in this file before each write. So erase
    // the token. Truncating works even on a full disk.
    let _ = Locked(file).0.set_len(0);
}

impl Fence {
    /// Takes ownership of a stream's directory, by writing a new random token into the file `owner`.
    pub(super) fn take_over(stream: &Path) -> Self {
        let path = stream.join(OWNER_FILE);
        let token = fastrand::u64(..).to_le_bytes();
        // Locking the file waits for any write that the previous owner's consumers have in progress.
        let written =
            Locked::open(&path, File::options().create(true)).and_then(|file| file.0.write_all_at(&token, 0));
        // Go on even if the token wasn't written, because a full disk must not prevent the stream from
        // opening. Without a token, the consumers can write only while the stream is open.
        let token = written.is_ok().then_some(token);
        Self { path, access: RwLock::new(Access { is_open: true, token }) }
    }

    /// Marks the stream as closed, after waiting for the writes in progress. Each later write first checks
    /// that nobody else has opened the stream since. Call this before the journal's lock is released.
    pub(crate) fn close(&self) {
        self.access.write().unwrap_or_else(PoisonError::into_inner).is_open = false;
    }

    /// Makes all writes fail once the stream is closed. Until then, they still succeed. The engine calls this
    /// if an agent is still running after it should have stopped.
    pub(crate) fn revoke(&self) {
        // After the close, `guard` requires `token` to match the file `owner`. `None` never matches.
        self.access.write().unwrap_or_else(PoisonError::into_inner).token = None;
    }

    /// Fails with `Error::Fenced` if the directory may have another owner.
    pub(crate) fn check_still_owner(&self) -> Result<(), Error> {
        self.guard(|| Ok(()))
    }

    /// Runs `write`, or fails with `Error::Fenced` if the directory may have another owner. `write` must not
    /// call `guard` again, because that can deadlock.
    pub(crate) fn guard<T>(&self, write: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let access = self.access.read().unwrap_or_else(PoisonError::into_inner);
        if access.is_open {
            return write();
        }
        // The stream is closed, so another owner may have opened it, and replaced the token in the file.
        let Ok(locked) = Locked::open(&self.path, &mut File::options()) else { return Err(Error::Fenced) };
        if locked.token().is_none_or(|stored| access.token != Some(stored)) {
            return Err(Error::Fenced);
        }
        // The file stays locked during the write, so that a new owner waits for it.
        write()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fencing_off_waits_for_the_write_in_progress_and_refuses_later_ones() {
        let directory = tempfile::tempdir().expect("a directory");
        let fence = Fence::take_over(directory.path());
        fence.close();
        thread::scope(|scope| {
            let write = || {
                scope.spawn(|| fence_off(directory.path()));
                let owner = File::open(&fence.path).expect("opened");
                assert!(matches!(owner.try_lock(), Err(TryLockError::WouldBlock)));
                assert_eq!(owner.metadata().expect("read").len(), 8, "the token outlasts the write");
                Ok(())
            };
            fence.guard(write).expect("a closed stream's consumers may write");
        });
        assert!(matches!(fence.guard(|| Ok(())), Err(Error::Fenced)));
    }
}
