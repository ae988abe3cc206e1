//! The socket in a service's directory, through which the stage processes connect to the main process.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

const FILE_NAME: &str = "stages.socket";

/// Returns a path to the socket that leads through the directory's file descriptor, and so is valid only
/// while `directory` is open. The real path may exceed the 108 bytes that a socket address can hold.
fn address(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}/{FILE_NAME}", directory.as_raw_fd()).into()
}

/// Returns the name of the service's ring in shared memory. Each run in a directory uses the same name and
/// replaces the previous ring, so stale files don't pile up after crashes.
pub(crate) fn ring_name(directory: &Path, has_side_run: bool) -> io::Result<String> {
    let metadata = fs::metadata(directory)?;
    // A side run still uses the ring with the plain name.
    let suffix = if has_side_run { "-2" } else { "" };
    Ok(format!("service-{:x}-{:x}{suffix}", metadata.dev(), metadata.ino()))
}

pub(crate) fn connect(directory: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(address(&File::open(directory)?))
}

/// The socket of the main process. Dropping it removes its file.
pub(crate) struct Listener {
    directory: File,
    socket: UnixListener,
}

impl Listener {
    /// Replaces any socket that an earlier process left behind. The caller holds the log's lock, so the
    /// earlier process must have exited.
    pub(crate) fn bind(directory: &Path) -> io::Result<Self> {
        let directory = File::open(directory)?;
        let address = address(&directory);
        // If the old file can't be removed, `bind` reports an error.
        drop(fs::remove_file(&address));
        let listener = Self { socket: UnixListener::bind(&address)?, directory };
        fs::set_permissions(&address, Permissions::from_mode(0o600))?;
        listener.socket.set_nonblocking(true)?;
        Ok(listener)
    }

    /// Returns the next connection, or `None` after the timeout.
    pub(crate) fn accept(&self, timeout: Duration) -> io::Result<Option<UnixStream>> {
        // The result isn't needed: the socket is non-blocking, so `accept` returns `WouldBlock` if no
        // connection has come.
        wait_until_readable(&self.socket, Some(timeout));
        match self.socket.accept() {
            Ok((stream, _)) => Ok(Some(stream)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // A file that stays behind is replaced by the next run.
        drop(fs::remove_file(address(&self.directory)));
    }
}

/// Waits until a read won't block. Returns false after the timeout, or if a signal interrupts the wait.
pub(crate) fn wait_until_readable(socket: &impl AsFd, timeout: Option<Duration>) -> bool {
    let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
    poll(&mut [PollFd::new(socket, PollFlags::IN)], timeout.as_ref()).is_ok_and(|ready| ready > 0)
}
