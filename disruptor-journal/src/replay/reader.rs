//! Opens a journal for reading only.

use std::path::Path;

use disruptor_runtime::Sequence;

use super::Replay;
use crate::error::{Damage, Error};
use crate::options::Check;
use crate::recover::{self, Survey, Torn};
use crate::snapshot::Snapshots;
use crate::storage::Directory;

/// Reads a journal without a lock, and changes nothing. A writer may have it open; the reader sees the events
/// that were there when it was opened.
#[derive(Debug)]
pub struct Reader {
    directory: Directory,
    survey: Survey,
}

impl Reader {
    /// Opens the journal in this directory, and reads it once to check it.
    ///
    /// # Errors
    /// [`Error::NoJournal`], [`Error::Damaged`], [`Error::Version`], [`Error::Io`].
    pub fn open(directory: impl AsRef<Path>) -> Result<Self, Error> {
        Self::open_checked(directory, Check::All)
    }

    /// Like [`open`](Self::open), with a [`Check`] that sets how much is read.
    ///
    /// # Errors
    /// The same as [`open`](Self::open).
    pub fn open_checked(directory: impl AsRef<Path>, check: Check) -> Result<Self, Error> {
        let directory = Directory::open(directory.as_ref())?;
        let survey = recover::survey_settled(&directory, check, &mut |_| {})?.whole()?;
        Ok(Self { directory, survey })
    }

    /// Whether a journal that is known to have been written up to `end` passes [`Check::Tail`] that far. This
    /// is much cheaper than opening it, but a write in progress may make it return false.
    #[doc(hidden)]
    #[must_use]
    pub fn reaches(directory: &Path, end: Sequence) -> bool {
        Directory::open(directory).and_then(|it| recover::reaches(&it, end)).unwrap_or(false)
    }

    /// Opens a journal that may be damaged. The reader sees everything before the damage.
    ///
    /// # Errors
    /// The same as [`open`](Self::open), except that damage after the head of the first segment is not an
    /// error.
    pub fn open_up_to_damage(directory: impl AsRef<Path>) -> Result<(Self, Option<Damage>), Error> {
        let directory = Directory::open(directory.as_ref())?;
        let mut survey = recover::survey_settled(&directory, Check::All, &mut |_| {})?;
        let damage = survey.damage.take().map(|damage| *damage);
        Ok((Self { directory, survey }, damage))
    }

    /// The sequence of the oldest retained event.
    #[must_use]
    pub fn first_sequence(&self) -> Sequence {
        self.survey.segments[0].first
    }

    /// The sequence after the last event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.survey.chain.next()
    }

    /// The location of the torn tail, if there is one. It comes from a crash, or from a write that a live
    /// writer hasn't finished.
    #[must_use]
    pub fn torn(&self) -> Option<&Torn> {
        self.survey.torn.as_ref()
    }

    /// True if the writer has closed the journal.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.survey.chain.is_closed
    }

    /// Returns the events starting at the given sequence.
    ///
    /// # Errors
    /// [`Error::Gone`] or [`Error::Beyond`] if there are no such events.
    pub fn replay(&self, from: Sequence) -> Result<Replay, Error> {
        Replay::new(&self.survey.segments, from, self.next_sequence(), None)
    }

    /// Its snapshots.
    #[must_use]
    pub fn snapshots(&self) -> Snapshots {
        Snapshots::of_reader(self.directory.clone(), self.survey.journal)
    }
}
