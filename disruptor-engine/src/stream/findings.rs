//! Records and reports the damage in a stream's files.

use std::sync::Arc;

use super::{Stream, StreamCore};
use crate::Error;
use crate::damage::{Damage, Findings};

impl StreamCore {
    pub(crate) fn findings(&self) -> &Arc<Findings> {
        &self.consumers.findings
    }

    /// Records the error as the stream's damage if it reports a damaged file, and returns the error
    /// unchanged. Records nothing once the stream has ended: another writer may then be changing the files,
    /// so intact files can look damaged.
    pub(crate) fn record_if_damage(&self, error: Error) -> Error {
        if !self.signal.has_ended() {
            self.findings().report_if_damage(&error);
        }
        error
    }
}

impl Stream {
    /// Returns the damage that a reader or a [`Scrub`](crate::Scrub) has found in the stream's files, or in
    /// its dead letters. This never waits for the disk.
    #[must_use]
    pub fn damage(&self) -> Option<Damage> {
        self.core().findings().damage()
    }

    /// Makes the stream remember damage that was found before it was opened again.
    pub fn report_damage(&self, damage: Damage) {
        self.core().findings().report(damage);
    }

    /// Returns a description of each file that the stream has rewritten by itself since the last call.
    #[must_use]
    pub fn take_repairs(&self) -> Vec<String> {
        self.core().findings().take_repairs()
    }
}
