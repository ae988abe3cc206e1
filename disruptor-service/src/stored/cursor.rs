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

/// Fails if the log has switched to a version of the service that this build doesn't implement.
pub(crate) fn check_version(log_version: u32, build_version: u32) -> Result<(), Failure> {
    if log_version <= build_version {
        return Ok(());
    }
    let reason =
        format!("the log was upgraded to version {log_version}, and this build has version {build_version}");
    Err(Failure::new(FailureKind::Version, reason))
}
