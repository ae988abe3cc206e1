//! Notes: small named values that are stored and replicated alongside the events.
//!
//! A note is stored as the saved state of a consumer without a position, in `consumers/_note-NAME`. A note
//! therefore never delays retention, and is replicated to standbys like any other saved state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use event_listener::Event;

use crate::registry::NOTE_PREFIX;
use crate::stream::{StreamCore, wait};
use crate::{Error, Stream, files};

/// Counts the saves of notes and of consumer groups since the stream was opened, and how many of those saves
/// are replicated.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    saved: AtomicU64,
    replicated: AtomicU64,
    /// Whether the replication code has created a `NoteWatch`. Without one, `wait_for_notes` doesn't wait.
    has_replicas: AtomicBool,
    changed: Event,
}

/// Notifies the replication code when notes are saved, and receives its confirmation that they are
/// replicated.
#[derive(Clone, Debug)]
pub struct NoteWatch(Arc<StreamCore>);

impl NoteWatch {
    /// Creates the watch. From now on, `wait_for_notes` waits until the notes are confirmed as replicated.
    pub(crate) fn new(core: Arc<StreamCore>) -> Self {
        // Relaxed: the flag guards no other data.
        core.notes.has_replicas.store(true, Ordering::Relaxed);
        Self(core)
    }

    /// Returns the number of notes that were saved since the stream was opened.
    #[must_use]
    pub fn saved(&self) -> u64 {
        self.0.notes.saved()
    }

    /// Waits in an async task until `saved` returns more than `known`.
    pub async fn wait(&self, known: u64) {
        loop {
            // Listen before checking, so that a save between the two isn't missed.
            let listener = self.0.notes.changed.listen();
            if self.saved() > known {
                return;
            }
            listener.await;
        }
    }

    /// Confirms that the first `count` saves of notes are replicated. `count` is an earlier result of
    /// `saved`.
    pub fn confirm(&self, count: u64) {
        // Relaxed: the number guards no other data, and `notify` orders it before the waiter's next check.
        if self.0.notes.replicated.fetch_max(count, Ordering::Relaxed) < count {
            // The leader saves its proposal to remove old events as a note. The proposal takes effect once
            // that note is replicated.
            self.0.decide_retention_if_replicated(count);
            self.0.notes.changed.notify(usize::MAX);
        }
    }
}

impl Notes {
    /// Tells the replication code that a note or a group has been saved. Returns the number of saves.
    pub(crate) fn announce_save(&self) -> u64 {
        // Release: pairs with the Acquire in `saved`.
        let before = self.saved.fetch_add(1, Ordering::Release);
        self.wake();
        before + 1
    }

    /// Returns how often a note or a consumer group has been saved since the stream was opened.
    pub(crate) fn saved(&self) -> u64 {
        // Acquire: pairs with the Release in `announce_save`, so this thread sees what those saves stored.
        self.saved.load(Ordering::Acquire)
    }

    /// Whether the first `count` saves are replicated. That is always so for a stream without replicas.
    fn are_replicated(&self, count: u64) -> bool {
        // Relaxed: neither value guards other data.
        !self.has_replicas.load(Ordering::Relaxed) || self.replicated.load(Ordering::Relaxed) >= count
    }

    /// Wakes every thread and task that waits for notes. Called after a save, and when the stream is closed.
    pub(crate) fn wake(&self) {
        self.changed.notify(usize::MAX);
    }
}

impl Stream {
    /// Saves a small value durably under a name. The name follows the rules for consumer names, and has at
    /// most 90 bytes. The value is replicated: see [`wait_for_notes`](Self::wait_for_notes).
    ///
    /// # Errors
    /// Returns [`Error::Name`] if the name isn't valid, and [`Error::Io`] if the note can't be written.
    pub fn save_note(&self, name: &str, value: &[u8]) -> Result<(), Error> {
        let core = self.core();
        core.consumers.get_or_add(&format!("{NOTE_PREFIX}{name}"))?.save_snapshot(self.committed(), value)?;
        // Wake the replication code, which sends the note to the standbys.
        core.notes.announce_save();
        Ok(())
    }

    /// Returns the value that was last [saved](Self::save_note) under this name.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] or [`Error::Io`] if the note can't be read, and on a replica
    /// [`Error::Lost`] if its file has vanished.
    pub fn note(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let Some(note) = self.core().consumers.get(&format!("{NOTE_PREFIX}{name}")) else { return Ok(None) };
        if let Some((_, value)) = note.load_snapshot()? {
            return Ok(Some(value));
        }
        // A replica is opened as a standby, and this option stays set even while the replica leads.
        if self.core().options.is_standby {
            // The note has no file. If the file was lost, fail instead of acting as if the note had never
            // been saved. The other replicas can supply the note again.
            files::check_not_lost(&note.snapshot_path())?;
        }
        Ok(None)
    }

    /// Returns a number that changes whenever the note is saved, replicated to this stream, or removed. The
    /// removal of another note or consumer changes it too. This is much cheaper than reading the note. The
    /// number starts at zero each time the stream is opened.
    #[must_use]
    pub fn note_version(&self, name: &str) -> u64 {
        self.core().consumers.note_version(&format!("{NOTE_PREFIX}{name}"))
    }

    /// Waits until all saved notes are replicated. Returns false after `limit`, or if the stream is closed
    /// first. For a stream that isn't replicated, this returns true at once.
    #[must_use]
    pub fn wait_for_notes(&self, limit: Duration) -> bool {
        self.core().wait_for_notes(limit)
    }
}

impl StreamCore {
    /// Waits until the notes that were saved so far are replicated. Returns false after `limit`, or if the
    /// stream is closed first.
    pub(crate) fn wait_for_notes(&self, limit: Duration) -> bool {
        // Relaxed: the number guards no other data.
        let saved = self.notes.saved.load(Ordering::Relaxed);
        let deadline = Instant::now().checked_add(limit);
        let result_if_over =
            || if self.notes.are_replicated(saved) { Some(true) } else { self.is_closed().then_some(false) };
        wait(&self.notes.changed, deadline, result_if_over).unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_does_not_return_after_its_note_was_removed() {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = Stream::open(scratch.path()).expect("opened");
        let mut versions = vec![stream.note_version("plan")];
        for _ in 0..2 {
            stream.save_note("plan", b"value").expect("saved");
            versions.push(stream.note_version("plan"));
            stream.remove_consumer("_note-plan").expect("removed");
            versions.push(stream.note_version("plan"));
        }
        assert!(versions.is_sorted_by(|earlier, later| earlier < later), "{versions:?}");
    }
}
