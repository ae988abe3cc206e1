//! A position in the log.

use disruptor_journal::Sequence;

use crate::base::failure::{Failure, FailureKind};

/// A position in the log, with the time and the version that apply there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// The sequence of the next entry.
    pub(crate) next: Sequence,
    /// The latest time of all earlier entries, in nanoseconds since 1970.
    pub(crate) time: u64,
    pub(crate) version: u32,
}

impl Cursor {
    pub(crate) const START: Self = Self { next: 0, time: 0, version: 1 };
}

/// Fails if the log has switched to a `version` of the service that this program doesn't implement. `build`
/// is the latest version that it implements.
pub(crate) fn check_version(version: u32, build: u32) -> Result<(), Failure> {
    if version <= build {
        return Ok(());
    }
    let reason = format!("the log was upgraded to version {version}, and this build has version {build}");
    Err(Failure::new(FailureKind::Version, reason))
}
