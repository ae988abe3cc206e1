//! Replicates the progress and state of a stream's consumers, for a stream whose events aren't replicated.

use std::ops::Range;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use super::source::{read_events, reader_at};
use super::{Batch, Progress, SavedState};
use crate::group::{saved, stored_position, with_group_unloaded};
use crate::registry::Named;
use crate::stream::StreamCore;
use crate::stream::retention::RETENTION_NOTE;
use crate::{ConsumeError, Error, Stream};

/// If a consumer's outcomes exceed this size, only the outcomes that a downstream consumer still needs are
/// exported.
const MAX_OUTCOME_BYTES: usize = 64 << 10;

/// Exports and imports the named consumers of a stream. Use a mirror if every machine computes the same
/// events with the same sequences, and the consumers run on only one machine at a time.
#[derive(Debug)]
pub struct Mirror(Arc<StreamCore>);

impl Mirror {
    /// Creates the mirror of this stream's consumers.
    #[must_use]
    pub fn new(stream: &Stream) -> Self {
        Self(Arc::clone(stream.core()))
    }

    /// Makes publishers reject all events with this reason, until a call with `None`.
    pub fn refuse_events(&self, reason: Option<String>) {
        self.0.refuse_events(reason);
    }

    /// Returns the reason with which publishers reject all events, if one is set.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        self.0.refusal()
    }

    /// Reads the committed events in this range, to send them to a machine
    /// that can't compute these events itself. It reads up to `max_bytes`, but at least one event.
    ///
    /// # Errors
    /// Fails like [`Consumer::next`](crate::Consumer::next).
    pub fn read(
        &self,
        events: Range<Sequence>,
        into: &mut Batch,
        max_bytes: usize,
    ) -> Result<(), ConsumeError> {
        read_events(&mut reader_at(&self.0, events.start)?, events.end, into, max_bytes)
    }

    /// Returns the progress of every consumer that has started, except groups.
    ///
    /// A consumer's progress is its position, and a list of the events that it has rejected or dead-lettered.
    /// If the list is long, it omits the events before the slowest consumer's position.
    ///
    /// Positions that only hold back retention are left out, because each machine manages its own retention.
    #[must_use]
    pub fn progress(&self) -> Vec<Progress> {
        let mut consumers = self.0.consumers.all();
        consumers.retain(|named| !named.is_hold() && !named.is_group());
        let slowest = consumers.iter().filter_map(|named| named.position()).min().unwrap_or(0);
        consumers.iter().filter_map(|named| progress_of(named, slowest)).collect()
    }

    /// Returns a number that grows whenever a consumer saves its state or is removed, or a note is saved.
    #[must_use]
    pub fn saves(&self) -> u64 {
        self.0.consumers.mirrored_saves()
    }

    /// Returns the notes, and the saved states of all consumers except [groups](Self::groups).
    ///
    /// # Errors
    /// Fails like [`Consumer::load_snapshot`](crate::Consumer::load_snapshot).
    pub fn states(&self) -> Result<Vec<SavedState>, Error> {
        self.saved_states(|named| !named.is_group())
    }

    fn saved_states(&self, is_wanted: fn(&Named) -> bool) -> Result<Vec<SavedState>, Error> {
        let mut states = Vec::new();
        for named in self.0.consumers.all() {
            if is_wanted(&named)
                && let Some(state) = self.saved_state(&named)?
            {
                states.push(state);
            }
        }
        Ok(states)
    }

    /// Returns a consumer's saved state, or `None` if it has none. A group may save only the changes since
    /// its last whole state, and then this returns the two merged.
    fn saved_state(&self, named: &Named) -> Result<Option<SavedState>, Error> {
        let saved = saved::load(&self.0.consumers, named)?;
        Ok(saved.map(|(next, bytes)| SavedState { consumer: named.name.clone(), next, bytes }))
    }

    /// Returns the stored state of every [group](crate::Group). `progress`, `states` and `saves` leave groups
    /// out.
    ///
    /// # Errors
    /// Fails like [`Consumer::load_snapshot`](crate::Consumer::load_snapshot).
    pub fn groups(&self) -> Result<Vec<SavedState>, Error> {
        self.saved_states(Named::is_group)
    }

    /// Returns the first event that any of these groups still needs.
    #[must_use]
    pub fn needed_by(groups: &[SavedState]) -> Option<Sequence> {
        groups.iter().filter_map(|group| stored_position(group.next, &group.bytes)).min()
    }

    /// Replaces all groups with the groups of another machine.
    ///
    /// # Errors
    /// Returns an [`Error`] if a group can't be stored or removed.
    pub fn set_groups(&self, groups: &[SavedState]) -> Result<(), Error> {
        let consumers = &self.0.consumers;
        for named in consumers.all().iter().filter(|named| named.is_group()) {
            if groups.iter().all(|group| group.consumer != named.name) {
                with_group_unloaded(&self.0, &named.name, || consumers.remove(&named.name))?;
            }
        }
        for group in groups {
            let named = self.0.consumers.get_or_add(&group.consumer)?;
            // Unload the group even if the stored state stays the same, because the loaded group may have
            // changes that were never saved.
            with_group_unloaded(&self.0, &named.name, || self.store_group(&named, group))?;
        }
        self.0.update_retention();
        Ok(())
    }

    /// Stores `group`, a group's state from another machine, unless the same state is stored already. `named`
    /// is the consumer under which this machine stores the group.
    fn store_group(&self, named: &Named, group: &SavedState) -> Result<(), Error> {
        if self.saved_state(named).is_ok_and(|own| own.as_ref() == Some(group)) {
            return Ok(());
        }
        named.save_snapshot(group.next, &group.bytes)?;
        // Move the position to the first event that the group still needs. If the state can't be decoded,
        // assume that the group needs every event.
        let first_needed = stored_position(group.next, &group.bytes).unwrap_or(0);
        named.move_to(first_needed);
        named.store()
    }

    /// Stores the progress of a consumer on another machine, unless a consumer with the same name is running
    /// on this machine.
    ///
    /// # Errors
    /// Returns an [`Error`] if the progress can't be stored.
    pub fn apply(&self, progress: &Progress) -> Result<(), Error> {
        let named = self.0.consumers.get_or_add(&progress.consumer)?;
        if !named.is_running() {
            named.import_progress(progress.from, progress.position, &progress.outcomes)?;
            named.store()?;
            self.0.announce_position(&named, progress.position);
            self.0.update_retention();
        }
        Ok(())
    }

    /// Stores a note or a consumer's state that comes from another machine.
    ///
    /// A consumer's state is ignored in two cases:
    ///
    /// - A consumer with the same name is running on this machine.
    /// - The state is ahead of the consumer's position, so call `apply` with the progress first.
    ///
    /// # Errors
    /// Returns an [`Error`] if the state can't be stored.
    pub fn save_state(&self, state: &SavedState) -> Result<(), Error> {
        let named = self.0.consumers.get_or_add(&state.consumer)?;
        if named.is_running() || named.position().is_some_and(|position| position < state.next) {
            return Ok(());
        }
        named.save_snapshot(state.next, &state.bytes)?;
        if named.name == RETENTION_NOTE {
            // In this note, the leader proposes which events all machines keep. Retention acts only on a
            // replicated proposal. The note has just come from the leader, so it counts as replicated.
            self.0.load_retention_proposal();
        }
        Ok(())
    }

    /// Sets whether this machine decides which events all machines keep, if the stream has
    /// [`Options::share_retention`](crate::Options::share_retention).
    ///
    /// Each decision is saved as a note, so it reaches the other machines with the [states](Self::states).
    pub fn lead_retention(&self, leads: bool) {
        self.0.set_retention_leader(leads);
    }

    /// While `is_suspended` is true, this machine lets no events expire when it
    /// [leads](Self::lead_retention). It still follows another leader's decisions. Set this before the
    /// machine leads, if its limits of retention may be outdated.
    pub fn suspend_expiry(&self, is_suspended: bool) {
        self.0.suspend_expiry(is_suspended);
    }

    /// Returns the number of saves of notes and consumer groups since the stream was opened.
    ///
    /// To report these saves as replicated, get this number first. Then send the [`states`](Self::states) to
    /// the other machines. Once they have arrived, pass the number to [`confirm_notes`](Self::confirm_notes).
    #[must_use]
    pub fn saved_notes(&self) -> u64 {
        self.0.notes.saved()
    }

    /// Confirms that the other machines have the first `count` saves, as counted by
    /// [`saved_notes`](Self::saved_notes).
    ///
    /// With shared retention, the leader saves a note that says which events to remove. Those events may be
    /// removed once the latest save of that note is confirmed.
    pub fn confirm_notes(&self, count: u64) {
        self.0.decide_retention_if_replicated(count);
    }
}

/// Returns `None` if the consumer has never started.
fn progress_of(named: &Named, slowest_position: Sequence) -> Option<Progress> {
    let (first_event, no_event_limit, no_byte_limit) = (0, Sequence::MAX, usize::MAX);
    // This first export only measures the outcomes. It stops just beyond `MAX_OUTCOME_BYTES`.
    let (sample, _) = named.export_progress(first_event, no_event_limit, MAX_OUTCOME_BYTES)?;
    // Every consumer has passed the events below `slowest_position`, so their outcomes can be left out.
    let from = if sample.len() > MAX_OUTCOME_BYTES { slowest_position } else { first_event };
    let (outcomes, position) = named.export_progress(from, no_event_limit, no_byte_limit)?;
    Some(Progress { consumer: named.name.clone(), from, position, outcomes })
}
