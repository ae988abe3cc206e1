//! Reads the events of the leader's stream, and what its consumers have done with them.
//!
//! A source is a named consumer, so retention keeps the events that aren't replicated yet. Its position moves
//! only with [`Source::confirm`]. If the stream's option `commit_after` names the source, that call is also
//! what commits and acknowledges the events.
//!
//! A replica that catches up needs more than events: the progress and the saved states of the consumers, the
//! dead letters, and the timers whose events retention has removed. The source remembers what it has told of
//! each consumer, so that it returns only changes. That memory isn't stored. A new source tells everything
//! again unless its user says what the replicas have, which is safe, because applying it twice does no harm.
//!
//! A consumer's *progress* is its position and its *outcomes*, which say which events it has rejected or
//! dead-lettered. Its *state* is its snapshot. Notes and groups are also stored as named consumers with a
//! state.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::{Batch, NoteWatch, Progress, SavedState};
use crate::consumer::{Consumer, Start};
use crate::dead::DeadLetters;
use crate::registry::Named;
use crate::stream::StreamCore;
use crate::{ConsumeError, Error, Stream};

/// The interval at which the position is stored.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// A named consumer that reads stored events with their envelopes, to replicate them.
///
/// With [`Options::commit_after`](crate::Options::commit_after), it reads events before they are committed.
#[derive(Debug)]
pub struct Source {
    consumer: Consumer,
    /// When the position was last stored.
    stored_at: Instant,
    /// For each other consumer, the position that was returned last.
    told: HashMap<String, Sequence>,
    /// For each consumer, the save whose state was returned last.
    told_states: HashMap<String, SaveId>,
    /// The consumers that have been reported to the replicas. A consumer that is removed and recreated counts
    /// as a new one.
    known: HashMap<String, Weak<Named>>,
}

/// Identifies one save of a state. The count alone doesn't, because a recreated consumer counts from zero.
#[derive(Debug)]
struct SaveId {
    named: Weak<Named>,
    saves: u64,
}

impl SaveId {
    fn latest(named: &Arc<Named>) -> Self {
        Self { named: Arc::downgrade(named), saves: named.saves() }
    }
}

impl PartialEq for SaveId {
    fn eq(&self, other: &Self) -> bool {
        self.named.ptr_eq(&other.named) && self.saves == other.saves
    }
}

impl Source {
    /// Creates the source with this name. It resumes at the last confirmed position.
    ///
    /// # Errors
    /// Fails like [`Stream::named`].
    pub fn new(stream: &Stream, name: &str) -> Result<Self, Error> {
        let mut consumer = stream.named(name, Start::First)?;
        // Reading an event must not move the position, because the event isn't replicated yet.
        consumer.confirm_by_hand();
        Ok(Self {
            consumer,
            stored_at: Instant::now(),
            told: HashMap::new(),
            told_states: HashMap::new(),
            known: HashMap::new(),
        })
    }

    /// Returns the sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.consumer.next
    }

    /// Returns the sequence below which events can be read now.
    #[must_use]
    pub fn limit(&self) -> Sequence {
        self.consumer.limit()
    }

    /// Returns the oldest event in the journal's files, even if a leader has let it expire.
    ///
    /// # Errors
    /// Fails like [`Stream::first_sequence`].
    pub fn first_stored(&self) -> Result<Sequence, Error> {
        Ok(self.consumer.core.tail().first_sequence()?)
    }

    /// Moves the source to this event.
    pub fn seek(&mut self, next: Sequence) {
        self.consumer.next = next;
    }

    /// Applies backpressure: blocks the journal, and so the publishers, whenever more than `events` are
    /// unconfirmed.
    pub fn hold(&mut self, events: u32) {
        self.consumer.hold(events);
    }

    /// Waits in an async task until there is an event to read. Returns false if no more events will arrive.
    ///
    /// # Errors
    /// Fails like [`Consumer::next`].
    pub async fn wait(&mut self) -> Result<bool, ConsumeError> {
        self.consumer.wait_async().await
    }

    /// Reads the available events, up to `most` bytes. The batch is empty if there are none. An event larger
    /// than `most` is returned alone.
    ///
    /// # Errors
    /// Fails like [`Consumer::next`].
    pub fn read(&mut self, into: &mut Batch, most: usize) -> Result<(), ConsumeError> {
        read(&mut self.consumer, Sequence::MAX, into, most)
    }

    /// Like [`read`](Self::read), but never ends within a [conditional append](crate::Publisher::publish_if).
    /// The batch may therefore exceed `most` with several events. Store it with
    /// [`Replica::append_whole`](super::Replica::append_whole), so that a failover keeps all events of an
    /// append or none.
    ///
    /// # Errors
    /// Fails like [`Consumer::next`].
    pub fn read_whole(&mut self, into: &mut Batch, most: usize) -> Result<(), ConsumeError> {
        read_units(&mut self.consumer, Sequence::MAX, into, most, Batch::is_joined)
    }

    /// Reads the committed events in this range, up to `most` bytes, regardless of this source's position. If
    /// retention has removed the start of the range, the batch begins with the oldest remaining event.
    ///
    /// # Errors
    /// Fails like [`Consumer::next`].
    pub fn read_from(
        &self,
        events: Range<Sequence>,
        into: &mut Batch,
        most: usize,
    ) -> Result<(), ConsumeError> {
        read(&mut reader(&self.consumer.core, events.start)?, events.end, into, most)
    }

    /// Like [`read_from`](Self::read_from), but never ends within a conditional append, as in
    /// [`read_whole`](Self::read_whole).
    ///
    /// # Errors
    /// Fails like [`Consumer::next`].
    pub fn read_whole_from(&self, from: Sequence, into: &mut Batch, most: usize) -> Result<(), ConsumeError> {
        read_units(&mut reader(&self.consumer.core, from)?, Sequence::MAX, into, most, Batch::is_joined)
    }

    /// Like [`read_from`](Self::read_from), but includes events that are on disk and not yet committed.
    ///
    /// # Errors
    /// Fails like [`Consumer::next`].
    pub fn read_stored(
        &self,
        events: Range<Sequence>,
        into: &mut Batch,
        most: usize,
    ) -> Result<(), ConsumeError> {
        read(&mut self.stored_reader(events.start)?, events.end, into, most)
    }

    /// Like [`read_stored`](Self::read_stored), but `most` never splits a conditional append, as in
    /// [`read_whole`](Self::read_whole).
    ///
    /// # Errors
    /// Fails like [`Consumer::next`].
    pub fn read_stored_whole(
        &self,
        events: Range<Sequence>,
        into: &mut Batch,
        most: usize,
    ) -> Result<(), ConsumeError> {
        read_units(&mut self.stored_reader(events.start)?, events.end, into, most, Batch::is_joined)
    }

    /// Like `reader`, but the consumer also gets the events that are on disk and not yet committed.
    fn stored_reader(&self, from: Sequence) -> Result<Consumer, Error> {
        let mut reader = reader(&self.consumer.core, from)?;
        reader.reads_uncommitted = true;
        Ok(reader)
    }

    /// Makes publishers reject events larger than this, replacing any limit from an earlier call.
    /// [`Options::max_event`](crate::Options::max_event) still applies.
    pub fn limit_event_size(&self, bytes: usize) {
        let core = &self.consumer.core;
        // Relaxed: the limit guards no other data.
        core.max_event_bytes.store(bytes.min(core.options.max_event), Ordering::Relaxed);
    }

    /// Makes publishers reject all events with this reason, until a call with `None`.
    pub fn refuse_events(&self, reason: Option<String>) {
        self.consumer.core.refuse_events(reason);
    }

    /// Returns a handle that signals when [notes](Stream::save_note) are saved. Saved notes appear among the
    /// [new states](Self::new_states). From now on, [`Stream::wait_for_notes`] waits for a confirmation
    /// through this handle.
    #[must_use]
    pub fn watch_notes(&self) -> NoteWatch {
        NoteWatch::new(Arc::clone(&self.consumer.core))
    }

    /// Returns the dead letters starting at number `from`, in their stored format, up to about `most` bytes.
    ///
    /// # Errors
    /// Fails like [`Stream::dead_letters`] and [`Consumer::next`].
    pub fn dead_letters(&self, from: Sequence, most: usize) -> Result<Vec<Vec<u8>>, ConsumeError> {
        let letters = DeadLetters::existing(&self.consumer.core)?;
        letters.map_or(Ok(Vec::new()), |letters| letters.stored(from, most))
    }

    /// Confirms that every event below this sequence is replicated.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the position can't be stored. The position is stored once a second.
    pub fn confirm(&mut self, next: Sequence) -> Result<(), Error> {
        let named = self.consumer.named.as_ref().expect("a source has a name");
        if self.consumer.core.is_confirmer(named) {
            // The stream commits only the events that this source has confirmed.
            self.commit_below(named, next)?;
        } else if named.position() != Some(next) {
            // Commits don't wait for this source, so only move its position, and wake whoever waits for that.
            named.move_to(next);
            self.consumer.core.has_moved(named, next);
        }
        if self.stored_at.elapsed() >= STORE_INTERVAL {
            self.stored_at = Instant::now();
            self.consumer.store()?;
        }
        Ok(())
    }

    /// Moves `confirmer`, the consumer that commits wait for, to `next`. That commits the events below it.
    fn commit_below(&self, confirmer: &Arc<Named>, next: Sequence) -> Result<(), Error> {
        let core = &self.consumer.core;
        // A position at `next` doesn't prove that the events below it are committed. A new source's position
        // begins at the oldest retained event, although the source has committed nothing yet.
        if core.signal.committed() >= next && confirmer.position() == Some(next) {
            return Ok(());
        }
        // Write the position before any event is acknowledged. After a crash, it shows which events were
        // acknowledged, and which later events may be truncated.
        confirmer.write_unsynced(next)?;
        confirmer.move_to(next);
        core.has_moved(confirmer, next);
        Ok(())
    }

    /// Returns the position of every other named consumer with all outcomes, up to the event `limit`.
    #[must_use]
    pub fn all_progress(&self, limit: Sequence) -> Vec<Progress> {
        let own = self.consumer.named.as_ref().expect("a source has a name");
        let consumers = self.consumer.core.consumers.all();
        let progress = |named: &Arc<Named>| {
            let (outcomes, position) = named.export(0, limit, usize::MAX)?;
            Some(Progress { consumer: named.name.clone(), from: 0, position, outcomes })
        };
        consumers.iter().filter(|named| named.name != own.name).filter_map(progress).collect()
    }

    /// Returns the progress of the other named consumers since the last call, up to the event `limit`. A call
    /// returns up to about `most` bytes for each consumer; call again until the result is empty.
    #[must_use]
    pub fn progress(&mut self, limit: Sequence, most: usize) -> Vec<Progress> {
        let own = self.consumer.named.as_ref().expect("a source has a name");
        let mut changes = Vec::new();
        for named in self.consumer.core.consumers.all() {
            if named.name == own.name {
                continue;
            }
            let Some(from) = self.start_of_new_progress(&named, limit) else { continue };
            // The replicas now learn of this consumer, so `removed_consumers` must report its removal.
            self.known.entry(named.name.clone()).or_insert_with(|| Arc::downgrade(&named));
            // `end` is the consumer's position, unless `limit` or `most` ends the report earlier. The next
            // report continues there.
            let Some((outcomes, end)) = named.export(from, limit, most) else { continue };
            self.told.insert(named.name.clone(), end);
            changes.push(Progress { consumer: named.name.clone(), from, position: end, outcomes });
        }
        changes
    }

    /// Returns the sequence at which the next report of a consumer's progress begins, or `None` if there is
    /// nothing new to report up to `limit`.
    fn start_of_new_progress(&self, named: &Named, limit: Sequence) -> Option<Sequence> {
        let position = named.position()?;
        let end = position.min(limit);
        match self.told.get(&named.name).copied() {
            // The first report begins at 0, unless a negative `limit` makes it end before that.
            None => Some(end.min(0)),
            // The consumer has advanced.
            Some(told) if end > told => Some(told),
            // The consumer was rewound. Report an empty range at `end`, which moves the replicas back.
            Some(told) if position < told => Some(end),
            Some(_) => None,
        }
    }

    /// Makes [`progress`](Self::progress) start at the current positions. Call this when the stream becomes
    /// the leader, because its replicas already have all earlier progress.
    pub fn skip_progress(&mut self) {
        for named in self.consumer.core.consumers.all() {
            if let Some(position) = named.position() {
                self.told.insert(named.name.clone(), position);
            }
        }
    }

    /// Makes [`progress`](Self::progress) resume from the positions that the replicas have. For a consumer
    /// that isn't in `positions`, progress is reported from its first event.
    pub fn resume_progress(&mut self, positions: impl IntoIterator<Item = (String, Sequence)>) {
        self.told = positions.into_iter().collect();
        // A consumer that only the replicas have gets an empty `Weak`, so that it is reported as removed.
        let find = |name: &str| self.consumer.core.consumers.get(name).as_ref().map(Arc::downgrade);
        self.known = self.told.keys().map(|name| (name.clone(), find(name).unwrap_or_default())).collect();
    }

    /// Returns the consumers that were removed since the last call, and that the replicas know about. Call
    /// this before [`progress`](Self::progress), which may report a new consumer with the same name.
    #[must_use]
    pub fn removed_consumers(&mut self) -> Vec<String> {
        let consumers = &self.consumer.core.consumers;
        let is_removed = |name: &String, known: &mut Weak<Named>| match consumers.get(name) {
            // The name may belong to a new consumer by now.
            Some(current) => Arc::as_ptr(&current) != known.as_ptr(),
            None => true,
        };
        let removed: Vec<_> = self.known.extract_if(is_removed).map(|(name, _)| name).collect();
        for name in &removed {
            self.forget_told(name);
        }
        // Also forget the saves of removed notes, whose `Weak` is dead. The loop above misses them, because
        // `known` has no notes.
        self.told_states.retain(|_, save| save.named.strong_count() > 0);
        removed
    }

    /// Forgets what was returned about a removed consumer, so that a new one with its name is told in full.
    fn forget_told(&mut self, name: &str) {
        self.told.remove(name);
        self.told_states.remove(name);
        // When a replica removes a group, it also removes the note with the group's changes. If the group has
        // been recreated, that note must therefore be sent again.
        let consumers = &self.consumer.core.consumers;
        if let Some(changes) = consumers.get(name).and_then(|recreated| consumers.changes_of(&recreated)) {
            self.told_states.remove(&changes.name);
        }
    }

    /// Returns the names of all consumers, including those that hold notes and groups.
    #[must_use]
    pub fn consumers(&self) -> Vec<String> {
        self.consumer.core.consumers.all().iter().map(|named| named.name.clone()).collect()
    }

    /// Returns the saved states of all consumers.
    ///
    /// # Errors
    /// Fails like [`Consumer::load_snapshot`].
    pub fn all_states(&self) -> Result<Vec<SavedState>, Error> {
        self.consumer.core.consumers.all().iter().filter_map(|named| saved_state(named).transpose()).collect()
    }

    /// Makes [`new_states`](Self::new_states) omit a consumer's current state if that state was saved at
    /// `next`. Call this if the replicas already have the state.
    pub fn skip_state(&mut self, consumer: &str, next: Sequence) {
        if let Some(named) =
            self.consumer.core.consumers.get(consumer).filter(|it| it.snapshot() == Some(next))
        {
            self.told_states.insert(consumer.to_owned(), SaveId::latest(&named));
        }
    }

    /// Returns the states that consumers have saved since the last call. The first call returns all states.
    ///
    /// # Errors
    /// Fails like [`Consumer::load_snapshot`].
    pub fn new_states(&mut self) -> Result<Vec<SavedState>, Error> {
        // A consumer group is saved as a full state, and a note with the changes since that state. The note
        // must be read first. Otherwise, if the group saved both between the two reads, a replica would get
        // changes to a full state that it lacks. The list has the note after its group, so go backwards.
        let backwards = self.consumer.core.consumers.all().into_iter().rev();
        let mut states = self.read_new_states(backwards)?;
        // A replica must get the full state before the changes that build on it.
        states.reverse();
        Ok(states)
    }

    /// Reads the states of these consumers that the replicas haven't been told yet, and marks them as told.
    fn read_new_states(
        &mut self,
        consumers: impl Iterator<Item = Arc<Named>>,
    ) -> Result<Vec<SavedState>, Error> {
        let mut states = Vec::new();
        let mut saves = Vec::new();
        for named in consumers {
            let Some(save) = self.untold_save(&named) else { continue };
            states.extend(saved_state(&named)?);
            saves.push((named.name.clone(), save));
            // The replicas now learn of this consumer, so `removed_consumers` must report its removal.
            if !named.is_note() {
                self.known.entry(named.name.clone()).or_insert_with(|| Arc::downgrade(&named));
            }
        }
        // Mark the states as told only after all reads have succeeded, because after an error the caller gets
        // none of the states.
        self.told_states.extend(saves);
        Ok(states)
    }

    /// Returns a consumer's latest save, if it has a state that the replicas haven't been told yet.
    fn untold_save(&self, named: &Arc<Named>) -> Option<SaveId> {
        let save = SaveId::latest(named);
        let is_untold = named.snapshot().is_some() && self.told_states.get(&named.name) != Some(&save);
        is_untold.then_some(save)
    }

    /// Returns the pending timers whose events were removed by retention, with their sequences. A new replica
    /// finds all other timers in the replicated events.
    ///
    /// # Errors
    /// Fails like [`Stream::first_sequence`].
    pub fn old_timers(&self) -> Result<Vec<(Sequence, Vec<u8>)>, Error> {
        let core = &self.consumer.core;
        Ok(core.timers.before(core.first_sequence()?))
    }
}

fn saved_state(named: &Named) -> Result<Option<SavedState>, Error> {
    Ok(named.load_snapshot()?.map(|(next, bytes)| SavedState { consumer: named.name.clone(), next, bytes }))
}

/// Returns an unnamed consumer at `from`, or at the oldest event if retention has removed that one.
pub(super) fn reader(core: &Arc<StreamCore>, from: Sequence) -> Result<Consumer, Error> {
    let first = from.max(core.first_sequence()?);
    let mut consumer = Consumer::new(Arc::clone(core), Start::At(first));
    // `read_units` loads batches directly, and so skips the step in which a consumer applies its `Start`.
    consumer.next = first;
    Ok(consumer)
}

/// Reads the available events below `end`, up to `most` bytes but at least one event.
pub(super) fn read(
    consumer: &mut Consumer,
    end: Sequence,
    into: &mut Batch,
    most: usize,
) -> Result<(), ConsumeError> {
    let never_joined = |_: &Batch, _: Sequence| false;
    read_units(consumer, end, into, most, never_joined)
}

/// Reads the available events below `end` into `into`, up to `most` bytes, without splitting a unit. A unit
/// is a run of events that must stay together: `is_joined` says whether an event belongs with the next one.
fn read_units(
    consumer: &mut Consumer,
    end: Sequence,
    into: &mut Batch,
    most: usize,
    is_joined: impl Fn(&Batch, Sequence) -> bool,
) -> Result<(), ConsumeError> {
    let limit = consumer.limit().min(end);
    // The first event of the unit that is being read.
    let mut unit_start = consumer.next;
    into.begin(consumer.next);
    while consumer.next < limit {
        let Some(event) = consumer.batch.get(consumer.next) else {
            consumer.load()?;
            continue;
        };
        // The first unit is read even if it is larger than `most`. Otherwise the reader could never get past
        // it.
        let is_after_first_unit = unit_start > into.first();
        if is_after_first_unit && into.size() + event.len() > most {
            // Leave this whole unit to the next read.
            into.truncate(unit_start);
            consumer.next = unit_start;
            return Ok(());
        }
        into.push(event);
        let ends_unit = !is_joined(&consumer.batch, consumer.next);
        consumer.next += 1;
        if ends_unit {
            unit_start = consumer.next;
        }
    }
    assert_eq!(into.end(), consumer.next, "the next read continues where this batch ends");
    Ok(())
}

impl Drop for Source {
    fn drop(&mut self) {
        // If the position can't be stored, some events are replicated again.
        let _ = self.consumer.store();
    }
}
