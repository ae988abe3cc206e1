//! Keeps stored sequences true to the events, when the stream's history may have become shorter.
//!
//! A sequence alone doesn't name an event. After a truncation, a restore, the rollback of a disk or a
//! failover that loses events, new events get the sequences of the lost ones. A stream often can't tell that
//! this has happened. But its events never change while it is open and leads, so it *adopts* its history
//! whenever it begins to lead, before it accepts an event:
//!
//! | holder of a sequence | what happens at the history's end |
//! |---|---|
//! | a position, an outcome, a timer | it is rolled back, if it lies beyond the end |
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

use std::ops::Range;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use crate::group::{self, GROUP_STAGE_PREFIX, saved};
use crate::lock::lock;
use crate::registry::{Consumers, GROUP_PREFIX, Named};
use crate::stream::StreamCore;
use crate::{Error, Stream};

/// Whether a consumer's position or saved state includes events from `end` on.
pub(crate) fn is_ahead(consumers: &Consumers, named: &Named, end: Sequence) -> bool {
    named.position() > Some(end)
        || named.has_state_beyond(end)
        || consumers.changes_of(named).is_some_and(|changes| changes.has_state_beyond(end))
}

/// Rolls a consumer back after the stream has lost its newest events. `events` is the range that remains. A
/// group is also sealed. A note keeps its value, and only the sequence that is saved with it moves back.
pub(crate) fn roll_back(consumers: &Consumers, named: &Named, events: Range<Sequence>) -> Result<(), Error> {
    if named.is_group() {
        saved::seal(consumers, named, events.end)?;
    } else if named.is_note() && is_ahead(consumers, named, events.end) {
        // Replication would hold the note back until the stream had reached the note's sequence again. A
        // damaged note is reported when it is read.
        if let Ok(Some((_, value))) = named.load_snapshot() {
            named.save_snapshot(events.end, &value)?;
        }
        return Ok(());
    }
    named.cut(events)
}

impl StreamCore {
    /// Rolls back the timers and the consumers that are ahead of the events of a stream that was just opened.
    /// A standby gets its missing events back from the leader, so its consumers stay ahead until it leads.
    pub(crate) fn open_history(self: &Arc<Self>) -> Result<(), Error> {
        let end = self.synced();
        if self.timers.saved() > end {
            self.timers.cut(end)?;
        }
        assert!(self.timers.saved() <= end, "the file of timers covers no sequence that a new event can get");
        if self.is_standby() { Ok(()) } else { self.adopt_history(end) }
    }

    /// Rolls back the consumers that are ahead of `end`, the end of the stream's events. Also seals all
    /// groups, so that their earlier leases count only for the events below `end`. A failure doesn't stop the
    /// other consumers from being rolled back.
    pub(crate) fn adopt_history(self: &Arc<Self>, end: Sequence) -> Result<(), Error> {
        let consumers = &self.consumers;
        let mut result = Ok(());
        consumers.accept_torn_files();
        for named in consumers.all() {
            if named.is_read() {
                // A consumer that is reading has got its events from this stream.
                continue;
            }
            let was_ahead = is_ahead(consumers, &named, end);
            let first = if was_ahead { self.first_sequence()? } else { 0 };
            let rolled_back = self.unload_and_roll_back(&named, first..end);
            // Ignore only the failure to seal a group that isn't ahead, so that a full disk doesn't keep the
            // stream from opening. A consumer whose files stay ahead could skip events after a restart.
            let may_fail = named.is_group() && !was_ahead;
            if !may_fail {
                result = result.and(rolled_back);
            }
            if was_ahead && !named.is_note() {
                let reported_name = match named.name.strip_prefix(GROUP_PREFIX) {
                    Some(group) => format!("{GROUP_STAGE_PREFIX}{group}"),
                    None => named.name.clone(),
                };
                lock(&consumers.rolled_back).push(reported_name);
            }
        }
        result
    }

    /// Rolls a consumer back to the remaining `events`. A group is unloaded first, and announced to the
    /// replicas afterwards. If its files can't be rolled back, it is sealed in memory.
    fn unload_and_roll_back(self: &Arc<Self>, named: &Named, events: Range<Sequence>) -> Result<(), Error> {
        let end = events.end;
        let rolled_back = group::replace(self, &named.name, || roll_back(&self.consumers, named, events));
        if named.is_group() {
            if rolled_back.is_err() {
                group::seal_in_memory(self, named, end);
            }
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
