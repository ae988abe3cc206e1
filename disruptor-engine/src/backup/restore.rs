//! Creates a stream from the parts of a backup.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use disruptor_journal::{Journal, Retention};
use disruptor_runtime::Sequence;

use super::Part;
use crate::memory::Account;
use crate::registry::{Consumers, NOTE_PREFIX};
use crate::stream::timer::Timers;
use crate::stream::{DEAD_LETTERS, append_event, time_of};
use crate::{Error, files, group};

/// Younger events needn't be divided.
const MIN_AGE: Duration = Duration::from_secs(1);

/// Writes a new stream. The stream's directory appears only when [`finish`](Self::finish) succeeds.
#[derive(Debug)]
pub struct Restore {
    directory: PathBuf,
    first: Sequence,
    /// The first events create each of these.
    journal: Option<Journal>,
    dead_letters: Option<Journal>,
    consumers: Consumers,
    timers: Timers,
    /// This field is dropped last, after the journals have closed their files.
    unfinished: Unfinished,
}

/// A temporary directory, which is removed when this value is dropped.
#[derive(Debug)]
struct Unfinished(PathBuf);

impl Drop for Unfinished {
    fn drop(&mut self) {
        // After a successful restore, this finds nothing to remove: `finish` has renamed the directory.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// `oldest` is the first event, if there is one.
fn create_journal(
    stream_directory: &Path,
    first: Sequence,
    oldest: Option<&&[u8]>,
) -> Result<Journal, Error> {
    files::create_directories(stream_directory).map_err(Error::io("create", stream_directory))?;
    // This removes nothing, but divides the events by their times, so that any retention finds their ages.
    let age = oldest.and_then(|event| time_of(event).elapsed().ok()).unwrap_or_default();
    let options = disruptor_journal::Options::new().start_small(true).first_sequence(first);
    let options = options.retention(Retention::Age(age.max(MIN_AGE))).keep_from(0);
    Ok(options.open(stream_directory.join("journal"))?)
}

fn close(mut journal: Journal) -> Result<(), Error> {
    // Only a sealed segment's file has the time of its events.
    journal.apply_retention()?;
    Ok(journal.close()?)
}

/// Appends stored events, and syncs them after the last one.
fn append_and_sync(journal: &mut Journal, events: &[&[u8]]) -> Result<(), Error> {
    // The journal can join an event to the next, so that a crash keeps both or neither. That isn't used here.
    let is_joined_to_next = false;
    for (index, event) in events.iter().enumerate() {
        let is_last = index + 1 == events.len();
        append_event(journal, event, is_joined_to_next, is_last)?;
    }
    Ok(())
}

impl Restore {
    /// Starts a stream whose first event has the sequence `first`.
    ///
    /// # Errors
    /// Returns an [`Error`] if the directory exists, or if its parent directory can't be written.
    pub fn new(directory: &Path, first: Sequence) -> Result<Self, Error> {
        let directory = std::path::absolute(directory).map_err(Error::io("find", directory))?;
        if directory.symlink_metadata().is_ok() {
            return Err(Error::io("create", &directory)(io::ErrorKind::AlreadyExists.into()));
        }
        // Build the stream in a temporary sibling directory, which `finish` renames.
        let unfinished = Unfinished(directory.with_extension(format!("unfinished-{:x}", fastrand::u64(..))));
        files::create_directories(&unfinished.0).map_err(Error::io("create", &unfinished.0))?;
        let consumer_order = None;
        Ok(Self {
            first,
            journal: None,
            dead_letters: None,
            consumers: Consumers::open(
                &unfinished.0,
                consumer_order,
                Account::default(),
                // An empty `Findings`, which collects reports of damaged files.
                Default::default(),
            )?,
            timers: Timers::open(&unfinished.0)?,
            directory,
            unfinished,
        })
    }

    /// Adds a consumer's saved state or progress, or a timer. Add all timers before the first event.
    ///
    /// # Errors
    /// Returns an [`Error`] if a consumer's name is invalid, or if the part can't be written.
    pub fn add(&mut self, part: &Part) -> Result<(), Error> {
        match part {
            Part::State(state) => {
                let named = self.consumers.get_or_add(&state.consumer)?;
                let group_state = if named.is_group() {
                    // The saved state has the workers' leases, which name events by sequence. The restored
                    // stream may reuse those sequences for other events, so end the leases.
                    group::stored::with_leases_ended(&state.bytes, state.next)
                } else {
                    None
                };
                // `group_state` is also `None` if a group's state can't be decoded. That state is saved
                // unchanged, and loading it reports the error.
                named.save_snapshot(state.next, group_state.as_ref().unwrap_or(&state.bytes))?;
                named.close_files();
            }
            Part::Progress(progress) => {
                let named = self.consumers.get_or_add(&progress.consumer)?;
                named.import_progress(progress.from, progress.position, &progress.outcomes)?;
                named.store()?;

                named.close_files();
            }
            // Add the timer as pending. If it has already fired, `append` will see the event that it
            // published, and remove the timer. That works only if the timer is added first.
            Part::Timer(sequence, stored) => self.timers.update_from_event(*sequence, stored),
        }
        Ok(())
    }

    /// Adds or replaces a [note](crate::Stream::save_note).
    ///
    /// # Errors
    /// Fails like [`add`](Self::add).
    pub fn save_note(&mut self, name: &str, value: &[u8]) -> Result<(), Error> {
        // A note is stored as the snapshot of a consumer whose name has a reserved prefix.
        self.consumers.get_or_add(&format!("{NOTE_PREFIX}{name}"))?.save_snapshot(self.next_sequence(), value)
    }

    /// Returns the sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.journal.as_ref().map_or(self.first, Journal::next_sequence)
    }

    /// Appends events in their stored format, and syncs them.
    ///
    /// # Errors
    /// Returns [`Error::Journal`] if the events can't be written.
    pub fn append(&mut self, events: &[&[u8]]) -> Result<(), Error> {
        // An event may set a timer, or show that one has fired.
        for (sequence, event) in (self.next_sequence()..).zip(events) {
            self.timers.update_from_event(sequence, event);
        }
        let journal = match &mut self.journal {
            Some(journal) => journal,
            none => none.insert(create_journal(&self.unfinished.0, self.first, events.first())?),
        };
        append_and_sync(journal, events)
    }

    /// Appends dead letters in their stored format, and syncs them.
    ///
    /// # Errors
    /// Fails like [`append`](Self::append).
    pub fn append_dead_letters(&mut self, letters: &[&[u8]]) -> Result<(), Error> {
        let journal = match &mut self.dead_letters {
            Some(journal) => journal,
            no_journal => {
                let directory = self.unfinished.0.join(DEAD_LETTERS);
                let first_letter = 0;
                no_journal.insert(create_journal(&directory, first_letter, letters.first())?)
            }
        };
        append_and_sync(journal, letters)
    }

    /// Completes the stream, which can then be opened.
    ///
    /// # Errors
    /// Returns an [`Error`] if the stream can't be written, or if its directory was created meanwhile.
    pub fn finish(self) -> Result<(), Error> {
        // Save the pending timers, so that opening the stream doesn't have to search all events for them.
        // `commit` comes first, to record that the saved timers account for all events in the journal.
        self.timers.commit(self.next_sequence());
        self.timers.save()?;
        close(self.journal.map_or_else(|| create_journal(&self.unfinished.0, self.first, None), Ok)?)?;
        if let Some(dead_letters) = self.dead_letters {
            close(dead_letters)?;
        }
        files::rename(&self.unfinished.0, &self.directory).map_err(Error::io("create", &self.directory))
    }
}
