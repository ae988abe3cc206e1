//! Sleeps until another process has updated the journal's progress file.

use std::time::{Duration, Instant};

use crate::error::Error;
use crate::storage::Directory;
#[cfg(any(target_os = "linux", target_os = "android"))]
use crate::{format::progress, storage::Entry};

/// The file is written, or is replaced, which changes its number of links.
#[cfg(any(target_os = "linux", target_os = "android"))]
const CHANGES: rustix::fs::inotify::WatchFlags =
    rustix::fs::inotify::WatchFlags::MODIFY.union(rustix::fs::inotify::WatchFlags::ATTRIB);

/// Watches the progress of a journal.
#[derive(Debug)]
pub(super) struct Watch {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    inotify: std::os::fd::OwnedFd,
    #[cfg(any(target_os = "linux", target_os = "android"))]
    path: Entry,
}

#[cfg(any(target_os = "linux", target_os = "android"))]
impl Watch {
    pub(super) fn new(directory: &Directory) -> Result<Self, Error> {
        use rustix::fs::inotify;
        let path = directory.entry(progress::NAME);
        let watched = || -> rustix::io::Result<_> {
            let inotify = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)?;
            // inotify accepts only paths, not directory descriptors.
            inotify::add_watch(&inotify, path.current(), CHANGES)?;
            // The journal is gone with its last segment, and a new one has another progress file.
            let names = inotify::WatchFlags::DELETE | inotify::WatchFlags::CREATE;
            inotify::add_watch(&inotify, path.current().with_file_name(""), names)?;
            Ok(inotify)
        };
        let inotify = watched().map_err(|error| Error::io("watch", &path)(error.into()))?;
        Ok(Self { inotify, path })
    }

    /// Waits until `is_there` returns true or the timeout expires. Returns the last result of `is_there`.
    pub(super) fn wait(
        &mut self,
        limit: Duration,
        mut is_there: impl FnMut() -> Result<bool, Error>,
    ) -> Result<bool, Error> {
        use rustix::event::{PollFd, PollFlags, poll};
        let begun = Instant::now();
        // Discard old notifications before checking, so that the notification of a later change isn't lost.
        loop {
            let mut notices = [0; 4096];
            while rustix::io::read(&self.inotify, &mut notices).is_ok_and(|length| length > 0) {}
            // Watch the file that has the name now. If there is none, the old one is still watched.
            let _ = rustix::fs::inotify::add_watch(&self.inotify, self.path.current(), CHANGES);
            let left = limit.saturating_sub(begun.elapsed());
            if is_there()? {
                return Ok(true);
            }
            if left.is_zero() {
                return Ok(false);
            }
            // A time that is too long to convert is as good as no timeout.
            let timeout = left.try_into().ok();
            match poll(&mut [PollFd::new(&self.inotify, PollFlags::IN)], timeout.as_ref()) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(Error::io("watch", &self.path)(error.into())),
            }
        }
    }
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
impl Watch {
    pub(super) fn new(_: &Directory) -> Result<Self, Error> {
        Ok(Self {})
    }

    /// Polls every millisecond, because there is no inotify.
    pub(super) fn wait(
        &mut self,
        limit: Duration,
        mut is_there: impl FnMut() -> Result<bool, Error>,
    ) -> Result<bool, Error> {
        let begun = Instant::now();
        while !is_there()? {
            let left = limit.saturating_sub(begun.elapsed());
            if left.is_zero() {
                return Ok(false);
            }
            std::thread::sleep(left.min(Duration::from_millis(1)));
        }
        Ok(true)
    }
}
