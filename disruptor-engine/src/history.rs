//! Rolls back everything that stores a sequence, in case the stream has lost its newest events. The stream's
//! *history* is its events, and the history's *end* is the sequence after the last one.
//!
//! A sequence alone doesn't name an event. After a truncation, a restore, the rollback of a disk or a
//! failover that loses events, new events get the sequences of the lost ones. A stream often can't tell that
//! this has happened. But its events never change while it is open and leads, so it *adopts* its history
//! whenever it begins to lead, before it accepts an event:
//!
//! | holder of a sequence | what happens at the history's end |
//! |---|---|
//! | a position, an outcome, a timer, a saved id | it is rolled back, if it lies beyond the end |
//! | a consumer's snapshot | if it includes lost events, it is moved aside, and the consumer starts over |
//! | a group | it is rolled back, and the run that gave out its leases is sealed at the end |
//! | a worker's lease | it names its run, and counts only for the events before that run's end |
//!
//! A consumer that stays ahead would skip the new events, so the stream doesn't open if such a consumer can't
//! be rolled back. A standby doesn't adopt its history: its missing events come back from the leader
//! unchanged.
//!
//! Whatever outlives a lost event names the event by more than its sequence: readers, routes and resent dead
//! letters by its time, and dead letters, backups and the index by a checksum.
//!
//! A group's *run* is a period in which it gave out leases. A `Named` is a named consumer. Groups and notes
//! are stored as named consumers too: a note's value is its consumer's snapshot.

use std::ops::Range;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use crate::group::{self, GROUP_STAGE_PREFIX, saved};
use crate::lock::lock;
use crate::registry::{Consumers, GROUP_PREFIX, Named};
use crate::stream::StreamCore;
use crate::{Error, Stream, id_notes};

/// Whether a consumer's position or saved state includes events from `end` on. A group may save the latest
/// changes to its state in a separate note, so that note counts too.
pub(crate) fn is_ahead(consumers: &Consumers, named: &Named, end: Sequence) -> bool {
    named.position() > Some(end)
        || named.has_state_beyond(end)
        || consumers.changes_of(named).is_some_and(|changes| changes.has_state_beyond(end))
}

/// Rolls a consumer back after the stream has lost its newest events. `events` is the range that remains.
pub(crate) fn roll_back(consumers: &Consumers, named: &Named, events: Range<Sequence>) -> Result<(), Error> {
    if named.is_group() {
        // `cut` rolls back the position and the outcomes, but leaves a group's saved state as it is. So first
        // limit that state, and the leases that the group has given out, to the remaining events.
        saved::seal(consumers, named, events.end)?;
        named.cut(events)
    } else if named.is_note() && is_ahead(consumers, named, events.end) {
        // A note keeps its value. `cut` would move the value aside, like any snapshot that is ahead.
        move_note_back(named, events.end)
    } else {
        named.cut(events)
    }
}

/// Saves a note's value again, with the sequence `end`. A note is replicated only once the stream has reached
/// the sequence that is saved with it, so a note beyond the end would be held back.
fn move_note_back(note: &Named, end: Sequence) -> Result<(), Error> {
    // A damaged note is reported when it is read.
    if let Ok(Some((_, value))) = note.load_snapshot() {
        // An id note lists events' ids, by which the stream drops duplicates. Remove the ids of the lost
        // events, or the stream would drop these events when they are sent again.
        let value = if id_notes::is_id_note(&note.name) { id_notes::cut(&value, end) } else { value };
        note.save_snapshot(end, &value)?;
    }
    Ok(())
}

/// Returns the name under which users know a consumer or a group.
fn reported_name(named: &Named) -> String {
    match named.name.strip_prefix(GROUP_PREFIX) {
        Some(group) => format!("{GROUP_STAGE_PREFIX}{group}"),
        None => named.name.clone(),
    }
}

impl StreamCore {
    /// Rolls back the timers and the consumers that are ahead of the events of a stream that was just opened.
    /// A standby gets its missing events back from the leader, so its consumers stay ahead until it leads.
    pub(crate) fn open_history(self: &Arc<Self>) -> Result<(), Error> {
        let end = self.synced();
        // The file of timers covers the events below `saved()`. If some of those are lost, drop their timers.
        if self.timers.saved() > end {
            self.timers.cut(end)?;
        }
        assert!(self.timers.saved() <= end, "the file of timers covers no sequence that a new event can get");
        if self.is_standby() { Ok(()) } else { self.adopt_history(end) }
    }

    /// Limits the consumers and the groups' earlier leases to the events below `end`, the end of the stream's
    /// events. If a consumer can't be rolled back, the others still are, and the first error is returned.
    pub(crate) fn adopt_history(self: &Arc<Self>, end: Sequence) -> Result<(), Error> {
        let mut result = Ok(());
        // Rewrite each torn file of a consumer from its readable copy, although that copy might lack the last
        // save. This replica is about to lead, so no other replica can supply that save any more.
        self.consumers.accept_torn_files();
        for named in self.consumers.all() {
            let has_open_reader = named.is_read();
            if has_open_reader {
                // The reader has got its events from this open stream, so there is nothing to roll back.
                continue;
            }
            let limited = if is_ahead(&self.consumers, &named, end) {
                let first = self.first_sequence()?;
                self.limit_consumer_ahead(&named, first..end)
            } else {
                // Even this consumer can have outcomes or leases for lost events.
                self.limit_consumer_not_ahead(&named, end)
            };
            result = result.and(limited);
        }
        result
    }

    /// Rolls back a consumer that is ahead of the remaining `events`, and lists it for `Stream::rolled_back`.
    /// A failure is returned even for a group, because a consumer whose files stay ahead could skip events
    /// after a restart.
    fn limit_consumer_ahead(self: &Arc<Self>, named: &Named, events: Range<Sequence>) -> Result<(), Error> {
        let rolled_back = self.unload_and_roll_back(named, events);
        if !named.is_note() {
            let name = reported_name(named);
            lock(&self.consumers.rolled_back).push(name);
        }
        rolled_back
    }

    /// Rolls back a consumer whose position and state aren't beyond `end`. It may still hold outcomes for the
    /// lost events or, if it is a group, leases on them.
    fn limit_consumer_not_ahead(self: &Arc<Self>, named: &Named, end: Sequence) -> Result<(), Error> {
        let rolled_back = self.unload_and_roll_back(named, 0..end);
        // Ignore a group's failure, so that a full disk doesn't keep the stream from opening.
        if named.is_group() { Ok(()) } else { rolled_back }
    }

    /// Rolls a consumer of an open stream back to the remaining `events`.
    fn unload_and_roll_back(self: &Arc<Self>, named: &Named, events: Range<Sequence>) -> Result<(), Error> {
        let end = events.end;
        // `replace` first unloads a group, which could otherwise overwrite the changed files.
        let rolled_back = group::replace(self, &named.name, || roll_back(&self.consumers, named, events));
        if named.is_group() {
            if rolled_back.is_err() {
                // The files couldn't be changed, so roll the group back in memory. Its next save stores the
                // result. The error is still returned: the callers decide whether it matters.
                group::seal_in_memory(self, named, end);
            }
            // Tell the replication code that the group has changed.
            self.notes.announce();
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
