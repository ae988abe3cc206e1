//! Tells what a forked process has inherited from what it has made itself.

use forkguard::Guard;

/// The process in which a value was made.
pub(crate) struct Maker(Guard);

impl Maker {
    pub(crate) fn this_process() -> Self {
        Self(forkguard::new())
    }

    /// Whether this process is a fork of that one. It takes no lock and makes no system call.
    #[inline]
    pub(crate) fn is_ancestor(&self) -> bool {
        self.0.clone().detected_fork()
    }
}
