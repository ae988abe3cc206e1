//! Locks a data directory against a second server, which could otherwise delete the first server's pipelines.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;

use disruptor_engine::files;

use super::UNPACKING_DIRECTORY;
use crate::util::log;

#[derive(Debug)]
pub(crate) struct DirectoryLock(File);

impl DirectoryLock {
    /// Creates the directory if needed, locks it, and removes what an interrupted restore of a backup has
    /// left.
    pub(crate) fn take(directory: &Path) -> io::Result<Self> {
        // This drops a trailing `/.`, with which the kernel refuses to create a directory.
        let directory = directory.components().as_path();
        match files::create_directories(directory) {
            // The path exists, but isn't a directory. A later step reports that: `fs::metadata` below for a
            // broken symlink, and the caller's first use of the directory for a plain file.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }
        let owner = std::os::unix::fs::MetadataExt::uid(&fs::metadata(directory)?);
        if rustix::process::geteuid().is_root() && owner != 0 {
            let path = directory.display();
            log(format_args!(
                "warning: {path} belongs to user {owner}, who can't use the files that root writes there; \
             afterwards, run `chown -R {owner} {path}/`"
            ));
        }
        let file = File::open(directory)?;

        // Some file systems, such as NFS, can't lock a directory. Each journal still has its own lock.
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            let text = "another server is using it; stop that server, or choose another data directory";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, text));
        }
        let restores = directory.join(UNPACKING_DIRECTORY);
        if restores.exists() {
            // A restore may have been interrupted after it moved its pipeline into `directory`, but before it
            // synced `directory`. A power failure could then undo the move, and lose acknowledged events. So
            // sync here. Ignore an error, because the pipelines report a failing disk when they are opened.
            let _ = file.sync_all();
            // If `restores` can't be removed, it only takes up space.
            let _ = fs::remove_dir_all(restores);
        }
        Ok(Self(file))
    }

    /// Releases the lock. A server that stops calls this without waiting for the value to be dropped.
    pub(super) fn release(&self) {
        // Unlock explicitly. Closing the file wouldn't release the lock while a forked child has a copy of
        // the descriptor.
        let _ = self.0.unlock();
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        self.release();
    }
}
