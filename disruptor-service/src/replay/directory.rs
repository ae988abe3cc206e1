//! Reads the files of a service's streams directly. It doesn't open them as a `Stream`, so the service can
//! keep running.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use disruptor_engine::{Error, Event, Reader};
use disruptor_journal::Sequence;

use crate::base::failure::{Failure, FailureKind};
use crate::stored::effect_names::EFFECT_PREFIX;
use crate::stored::entry::Entry;
use crate::stored::outputs::parse_causation;
use crate::stored::source::Source;

pub(super) struct LogDirectory {
    path: PathBuf,
    pub(super) journal: disruptor_journal::Reader,
}

impl LogDirectory {
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let journal = path.join("journal");
        if !journal.is_dir() {
            return Err(unreadable(format!("{} has no log", path.display())));
        }
        Ok(Self {
            path: path.to_owned(),
            journal: disruptor_journal::Reader::open(journal).map_err(unreadable)?,
        })
    }
}

impl Source for LogDirectory {
    fn note(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        Reader::note(&self.path, name)
    }

    fn sequences(&self) -> Result<Range<Sequence>, Failure> {
        Ok(self.journal.first_sequence()..self.journal.next_sequence())
    }

    fn effect_positions(&self) -> Result<Vec<(String, Sequence)>, Failure> {
        Reader::positions(&self.path, EFFECT_PREFIX).map_err(unreadable)
    }

    fn find(
        &self,
        from: Sequence,
        mut meets: impl FnMut(Sequence, Entry<'_>) -> bool,
    ) -> Result<Option<Sequence>, Failure> {
        // Retention may have removed the entry at `from`. The search then begins at the oldest entry.
        let mut entries = self.journal.replay(from.max(self.journal.first_sequence())).map_err(unreadable)?;
        while let Some(stored) = entries.next_event().map_err(unreadable)? {
            // An entry that this build can't decode is skipped.
            let Some(event) = Event::decode(stored.sequence, stored.bytes) else { continue };
            let Some(entry) = Entry::decode(&event) else { continue };
            if meets(stored.sequence, entry) {
                return Ok(Some(stored.sequence));
            }
        }
        Ok(None)
    }
}

/// Reads the outputs that the log's `entries` have caused, and groups their payloads by the entry's sequence.
/// Returns `None` if the stream can't be read, or if retention may have removed some of those outputs.
pub(super) fn recorded_outputs(
    stream: &Path,
    entries: Range<Sequence>,
) -> Option<BTreeMap<Sequence, Vec<Vec<u8>>>> {
    let journal = disruptor_journal::Reader::open(stream.join("journal")).ok()?;
    let mut events = journal.replay(journal.first_sequence()).ok()?;
    let mut found = BTreeMap::<_, Vec<_>>::new();
    let begins_at_zero = journal.first_sequence() == 0;
    let mut has_earlier_output = false;
    while let Some(stored) = events.next_event().ok()? {
        let event = Event::decode(stored.sequence, stored.bytes)?;
        // An output's `causation` names the log entry that has caused it. An event without one is no output.
        let Some(cause) = parse_causation(&event) else { continue };
        if cause.sequence < entries.start {
            has_earlier_output = true;
        } else if cause.sequence < entries.end {
            found.entry(cause.sequence).or_default().push(event.payload().to_vec());
        } else {
            // The outputs are in the order of their entries.
            break;
        }
    }
    // Retention removes the oldest outputs first. So the wanted outputs are complete if it has removed
    // nothing, or if an output of an earlier entry is still there.
    if begins_at_zero || has_earlier_output { Some(found) } else { None }
}

pub(super) fn unreadable(error: impl fmt::Display) -> Failure {
    Failure::new(FailureKind::Unreadable, error)
}
