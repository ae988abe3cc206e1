//! Rolls back everything that stores a sequence, in case the stream has lost its newest events.
//!
//! A sequence alone doesn't name an event. After a truncation, a restore, the rollback of a disk or a
//! failover that loses events, new events get the sequences of the lost ones. A stream often can't tell that
//! this has happened. But its events never change while it is open and leads. So whenever it begins to lead,
//! and before it accepts an event, it rolls everything back to its end, the sequence after its last event:
//!
//! | holder of a sequence | what happens at the stream's end |
//! |---|---|
//! | a position, an outcome, a timer, a saved id | it is rolled back, if it lies beyond the end |
//! | a consumer's snapshot | if it includes lost events, it is moved aside, and the consumer starts over |
//! | a group | it is rolled back, and the run that gave out its leases is sealed at the end |
//! | a worker's lease | it names its run, and counts only for the events before that run's end |
//!
//! A consumer that stays ahead would skip the new events, so the stream doesn't open if such a consumer can't
//! be rolled back. A standby doesn't roll its consumers back: its missing events come back from the leader
//! unchanged.
//!
//! Whatever outlives a lost event names the event by more than its sequence: readers, routes and resent dead
//! letters by its time, and dead letters, backups and the index by a checksum.

use std::ops::Range;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use crate::group::{self, GROUP_STAGE_PREFIX, saved};
use crate::lock::lock;
use crate::registry::{Consumers, GROUP_PREFIX, Named};
use crate::stream::StreamCore;
use crate::{Error, Stream, id_notes};

/// Whether a consumer's position or saved state includes events from `end` on.
pub(crate) fn is_ahead(consumers: &Consumers, named: &Named, end: Sequence) -> bool {
    named.position().is_some_and(|position| position > end)
        || named.has_state_beyond(end)
        // A consumer group may save the latest changes to its state separately.
        || consumers.changes_of(named).is_some_and(|changes| changes.has_state_beyond(end))
}

/// Rolls a consumer back after the stream has lost its newest events. `events` is the range that remains.
pub(crate) fn roll_back(consumers: &Consumers, named: &Named, events: Range<Sequence>) -> Result<(), Error> {
    if named.is_group() {
        // `cut` doesn't change a group's saved state and leases, so roll those back first.
        saved::roll_back(consumers, named, events.end)?;
        named.cut(events)
    } else if named.is_note() && is_ahead(consumers, named, events.end) {
        // `cut` would set aside a snapshot that is ahead of the events, and the note would lose its value.
        move_note_back(named, events.end)
    } else {
        named.cut(events)
    }
}

/// Lowers the sequence that is stored with a note to `end`, the stream's new end. Replication sends a note
/// only once the stream has reached the note's sequence, so a higher sequence would delay the note.
fn move_note_back(note: &Named, end: Sequence) -> Result<(), Error> {
    // A damaged note is reported when it is read.
    if let Ok(Some((_, value))) = note.load_snapshot() {
        // Some notes list event ids. Drop the ids of the lost events, or those events would count as
        // duplicates when they are sent again.
        let value = if id_notes::is_id_note(&note.name) { id_notes::keep_below(&value, end) } else { value };
        note.save_snapshot(end, &value)?;
    }
    Ok(())
}

impl StreamCore {
    /// Rolls back the timers and the consumers of a stream that was just opened, in case the stream has lost
    /// its newest events.
    pub(crate) fn roll_back_after_opening(self: &Arc<Self>) -> Result<(), Error> {
        let end = self.synced();
        if self.timers.covered_end() > end {
            self.timers.roll_back_and_save(end)?;
        }
        let covered_end = self.timers.covered_end();
        assert!(covered_end <= end, "the file of timers covers no sequence that a new event can get");
        // A standby gets lost events back from the leader, so its consumers stay as they are until it leads.
        if self.is_standby() { Ok(()) } else { self.roll_back_consumers(end) }
    }

    /// Makes the consumers and groups forget any events from `end` on, in case the stream has lost such
    /// events. If one rollback fails, this still does the others, and then returns the first error.
    pub(crate) fn roll_back_consumers(self: &Arc<Self>, end: Sequence) -> Result<(), Error> {
        let mut result = Ok(());
        // A crash may have damaged the last save in a consumer's file. This stream is about to lead, so no
        // other replica can supply that save any more. Go on without it.
        self.consumers.accept_torn_files();
        for named in self.consumers.all() {
            if named.is_running() {
                // A running consumer got its events from this open stream, and needs no rollback.
                continue;
            }
            let rolled_back = if is_ahead(&self.consumers, &named, end) {
                let first = self.first_sequence()?;
                self.roll_back_ahead(&named, first..end)
            } else {
                // Even this consumer may refer to lost events: it may have rejected them, or leased them out.
                let rolled_back = self.unload_and_roll_back(&named, 0..end);
                // Ignore a group's failure, so that a full disk doesn't keep the stream from opening.
                if named.is_group() { Ok(()) } else { rolled_back }
            };
            result = result.and(rolled_back);
        }
        result
    }

    /// Rolls back a consumer that is ahead of the remaining `events`, and lists it for `Stream::rolled_back`.
    /// Every failure is returned, because a consumer or group whose files stay ahead could skip events after
    /// a restart.
    fn roll_back_ahead(self: &Arc<Self>, named: &Named, events: Range<Sequence>) -> Result<(), Error> {
        let rolled_back = self.unload_and_roll_back(named, events);
        // A note isn't a real consumer, but a value that is stored like one, so it isn't listed.
        if !named.is_note() {
            let name = match named.name.strip_prefix(GROUP_PREFIX) {
                Some(group) => format!("{GROUP_STAGE_PREFIX}{group}"),
                None => named.name.clone(),
            };
            lock(&self.consumers.rolled_back).push(name);
        }
        rolled_back
    }

    /// Rolls a consumer back to the remaining `events`. A consumer group is first unloaded from memory, so
    /// that it can't overwrite its rolled-back files.
    fn unload_and_roll_back(self: &Arc<Self>, named: &Named, events: Range<Sequence>) -> Result<(), Error> {
        let end = events.end;
        let rolled_back =
            group::with_group_unloaded(self, &named.name, || roll_back(&self.consumers, named, events));
        if named.is_group() {
            if rolled_back.is_err() {
                // The files couldn't be changed, so roll the group back in memory. Its next save stores the
                // result. The error is still returned: the callers decide whether it matters.
                group::roll_back_in_memory(self, named, end);
            }
            self.notes.announce_save();
        }
        rolled_back
    }
}

impl Stream {
    /// Returns the consumers and groups that were ahead of the events when the stream was opened or began to
    /// [lead](Self::lead), for example because its journal had been truncated. They were rolled back, so they
    /// get all new events.
    #[must_use]
    pub fn rolled_back(&self) -> Vec<String> {
        lock(&self.core().consumers.rolled_back).clone()
    }
}
