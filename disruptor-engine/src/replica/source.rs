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

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use disruptor_runtime::Sequence;

use super::{Batch, NoteWatch, Progress, SavedState};
use crate::consumer::{Consumer, Start};
use crate::dead::DeadLetters;
use crate::registry::Named;
use crate::stream::StreamCore;
use crate::stream::time_of;
use crate::{ConsumeError, Error, Stream};

/// The interval at which the position is stored.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// The `end` of a read that doesn't stop at any particular sequence.
const NO_END: Sequence = Sequence::MAX;

/// A named consumer that reads stored events with their envelopes, to replicate them.
///
/// With [`Options::commit_after`](crate::Options::commit_after), it reads events before they are committed.
#[derive(Debug)]
pub struct Source {
    consumer: Consumer,
    /// When the position was last stored.
    stored_at: Instant,
    /// For each other consumer, the position that was returned last.
    reported_positions: HashMap<String, Sequence>,
    /// For each consumer, the save whose state was returned last.
    reported_saves: HashMap<String, SaveId>,
    /// The consumers that have been reported to the replicas. A consumer that is removed and recreated counts
    /// as a new one.
    reported_consumers: HashMap<String, Weak<Named>>,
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
            reported_positions: HashMap::new(),
            reported_saves: HashMap::new(),
            reported_consumers: HashMap::new(),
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

    /// Returns the sequence of the oldest event in the journal's files.
    ///
    /// With [shared retention](crate::Options::share_retention), the event may have expired already, by the
    /// leader's decision. Readers then no longer get it.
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

    /// Waits in an async task until there is an event to read. Returns false if no more events will arrive.
    ///
    /// # Errors
    /// Fails like [`Consumer::next`].
    pub async fn wait(&mut self) -> Result<bool, ConsumeError> {
        self.consumer.wait_async().await
    }

    /// Reads the available events, up to `max_bytes`. The batch is empty if there are none. An event larger
    /// than `max_bytes` is returned alone.
    ///
    /// # Errors
    /// Fails like [`Consumer::next`].
    pub fn read(&mut self, into: &mut Batch, max_bytes: usize) -> Result<(), ConsumeError> {
        read_events(&mut self.consumer, NO_END, into, max_bytes)
    }

    /// Reads the committed events from `from` on, regardless of this source's position. If retention has
    /// removed that event, the batch begins with the oldest remaining one. The batch exceeds `max_bytes`
    /// rather than split the events of a [conditional append](crate::Publisher::publish_if).
    ///
    /// # Errors
    /// Fails like [`Consumer::next`].
    pub fn read_whole_from(
        &self,
        from: Sequence,
        into: &mut Batch,
        max_bytes: usize,
    ) -> Result<(), ConsumeError> {
        read_units(&mut reader_at(&self.consumer.core, from)?, NO_END, into, max_bytes, Batch::is_joined)
    }

    /// Makes publishers reject all events with this reason, until a call with `None`.
    pub fn refuse_events(&self, reason: Option<String>) {
        self.consumer.core.refuse_events(reason);
    }

    /// Returns a handle that signals when [notes](Stream::save_note) are saved.
    ///
    /// After a signal, get the saved notes from [`new_states`](Self::new_states), replicate them, and call
    /// `confirm` on the handle. Once `watch_notes` has been called, [`Stream::wait_for_notes`] waits for that
    /// confirmation.
    #[must_use]
    pub fn watch_notes(&self) -> NoteWatch {
        NoteWatch::new(Arc::clone(&self.consumer.core))
    }

    /// Returns the dead letters starting at number `from`, in their stored format, up to about `max_bytes`.
    ///
    /// # Errors
    /// Fails like [`Stream::dead_letters`] and [`Consumer::next`].
    pub fn dead_letters(&self, from: Sequence, max_bytes: usize) -> Result<Vec<Vec<u8>>, ConsumeError> {
        let Some(letters) = DeadLetters::existing(&self.consumer.core)? else { return Ok(Vec::new()) };
        letters.stored(from, max_bytes)
    }

    /// Confirms that every event below this sequence is replicated.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the position can't be stored. The position is stored once a second.
    pub fn confirm(&mut self, next: Sequence) -> Result<(), Error> {
        let named = self.consumer.named.as_ref().expect("a source has a name");
        if self.consumer.core.is_confirmer(named) {
            // The option `commit_after` names this source, so confirming the events also commits them.
            self.commit_below(named, next)?;
        } else if named.position() != Some(next) {
            // Commits don't wait for this source, so only move its position, and wake whoever waits for that.
            named.move_to(next);
            self.consumer.core.announce_position(named, next);
        }
        if self.stored_at.elapsed() >= STORE_INTERVAL {
            self.stored_at = Instant::now();
            self.consumer.store()?;
        }
        Ok(())
    }

    /// Commits the events below `next`, by moving `confirmer`, this source's own consumer, there.
    fn commit_below(&self, confirmer: &Arc<Named>, next: Sequence) -> Result<(), Error> {
        let core = &self.consumer.core;
        // A new source starts at the oldest retained event. Its position may then equal `next` before it has
        // committed anything. So check `committed` too.
        if core.signal.committed() >= next && confirmer.position() == Some(next) {
            return Ok(());
        }
        // Write the position to its file before `announce_position` commits and acknowledges the events.
        // After a crash, the file shows which events were acknowledged, and which may be truncated.
        confirmer.write_unsynced(next)?;
        confirmer.move_to(next);
        core.announce_position(confirmer, next);
        Ok(())
    }

    /// Returns the position of every other named consumer with all outcomes, up to the event `limit`.
    #[must_use]
    pub fn all_progress(&self, limit: Sequence) -> Vec<Progress> {
        let own = self.consumer.named.as_ref().expect("a source has a name");
        let consumers = self.consumer.core.consumers.all();
        let progress = |named: &Arc<Named>| {
            let (from, max_bytes) = (0, usize::MAX);
            let (outcomes, position) = named.export_progress(from, limit, max_bytes)?;
            Some(Progress { consumer: named.name.clone(), from, position, outcomes })
        };
        consumers.iter().filter(|named| named.name != own.name).filter_map(progress).collect()
    }

    /// Returns the progress of the other named consumers since the last call, up to the event `limit`. A call
    /// returns up to about `max_bytes` for each consumer; call again until the result is empty.
    #[must_use]
    pub fn progress(&mut self, limit: Sequence, max_bytes: usize) -> Vec<Progress> {
        let own = self.consumer.named.as_ref().expect("a source has a name");
        let mut changes = Vec::new();
        for named in self.consumer.core.consumers.all() {
            if named.name == own.name {
                continue;
            }
            let Some(from) = self.start_of_new_progress(&named, limit) else { continue };
            // The replicas now learn of this consumer, so `removed_consumers` must report its removal.
            self.reported_consumers.entry(named.name.clone()).or_insert_with(|| Arc::downgrade(&named));
            // `end` is the consumer's position, unless `limit` or `max_bytes` ends the report earlier. The
            // next report continues there.
            let Some((outcomes, end)) = named.export_progress(from, limit, max_bytes) else { continue };
            self.reported_positions.insert(named.name.clone(), end);
            changes.push(Progress { consumer: named.name.clone(), from, position: end, outcomes });
        }
        changes
    }

    /// Returns the start of the range of events that `progress` reports next for the consumer `named`.
    /// Returns `None` if there is nothing new to report up to `limit`.
    fn start_of_new_progress(&self, named: &Named, limit: Sequence) -> Option<Sequence> {
        let position = named.position()?;
        let end = position.min(limit);
        let Some(&reported) = self.reported_positions.get(&named.name) else {
            // The first range starts at 0. But a negative `limit` makes `end` negative, and a range must not
            // start after its end.
            return Some(end.min(0));
        };
        if end > reported {
            return Some(reported);
        }
        // If the consumer was rewound, report the empty range `end..end`. The replicas then move the consumer
        // back to `end` too.
        (position < reported).then_some(end)
    }

    /// Makes [`progress`](Self::progress) resume from the positions that the replicas have. For a consumer
    /// that isn't in `positions`, progress is reported from its first event.
    pub fn resume_progress(&mut self, positions: impl IntoIterator<Item = (String, Sequence)>) {
        self.reported_positions = positions.into_iter().collect();
        let consumers = &self.consumer.core.consumers;
        // If the consumer no longer exists here, the replicas still have it. Add an entry anyway, so
        // that `removed_consumers` reports the consumer as removed.
        let find = |name: &str| consumers.get(name).as_ref().map_or_else(Weak::new, Arc::downgrade);
        self.reported_consumers =
            self.reported_positions.keys().map(|name| (name.clone(), find(name))).collect();
    }

    /// Returns the consumers that were removed since the last call, and that the replicas know about. Call
    /// this before [`progress`](Self::progress), which may report a new consumer with the same name.
    #[must_use]
    pub fn removed_consumers(&mut self) -> Vec<String> {
        let consumers = &self.consumer.core.consumers;
        // The name may belong to a new consumer by now.
        let is_removed = |name: &String, reported: &mut Weak<Named>| {
            consumers.get(name).is_none_or(|current| Arc::as_ptr(&current) != reported.as_ptr())
        };
        let removed: Vec<_> = self.reported_consumers.extract_if(is_removed).map(|(name, _)| name).collect();
        for name in &removed {
            self.forget_reported(name);
        }
        // A note is a consumer too, but is never in `reported_consumers`. So forget removed notes separately.
        self.reported_saves.retain(|_, save| save.named.strong_count() > 0);
        removed
    }

    /// Forgets what was reported of a removed consumer, so that a new one with its name is reported in full.
    fn forget_reported(&mut self, name: &str) {
        self.reported_positions.remove(name);
        self.reported_saves.remove(name);
        // A consumer group saves its latest changes in a note, `changes`. A replica that removes the group
        // also removes that note. So if the group has been recreated here, the note must be reported again.
        let consumers = &self.consumer.core.consumers;
        if let Some(recreated) = consumers.get(name)
            && let Some(changes) = consumers.changes_of(&recreated)
        {
            self.reported_saves.remove(&changes.name);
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

    /// Makes [`new_states`](Self::new_states) omit the current saved state of `consumer`, if the replicas
    /// already have it. The replicas' copy covers the events below `next`.
    pub fn skip_state(&mut self, consumer: &str, next: Sequence) {
        if let Some(named) = self.consumer.core.consumers.get(consumer)
            && named.state_end() == Some(next)
        {
            self.reported_saves.insert(consumer.to_owned(), SaveId::latest(&named));
        }
    }

    /// Returns the states that consumers have saved since the last call. The first call returns all states.
    ///
    /// # Errors
    /// Fails like [`Consumer::load_snapshot`].
    pub fn new_states(&mut self) -> Result<Vec<SavedState>, Error> {
        // A consumer group is saved in two parts: a full state, and a note with the changes since that state.
        // The group may save both while this function reads. If the full state were read first, a replica
        // could then get the old full state with the new changes. So read the note first. `all` sorts a group
        // before its note, so go backwards.
        let backwards = self.consumer.core.consumers.all().into_iter().rev();
        let mut states = Vec::new();
        let mut saves = Vec::new();
        for named in backwards {
            let save = SaveId::latest(&named);
            if named.state_end().is_none() || self.reported_saves.get(&named.name) == Some(&save) {
                continue;
            }
            if let Some(state) = saved_state(&named)? {
                states.push(state);
            }
            saves.push((named.name.clone(), save));
            // The replicas now learn of this consumer, so `removed_consumers` must report its removal.
            if !named.is_note() {
                self.reported_consumers.entry(named.name.clone()).or_insert_with(|| Arc::downgrade(&named));
            }
        }
        // Mark the states as reported only now, because after an error the caller gets none of them.
        self.reported_saves.extend(saves);
        // Restore the order, because a replica must get the full state before the changes that build on it.
        states.reverse();
        Ok(states)
    }

    /// Returns the pending timers whose events retention has removed, each with its event's sequence.
    ///
    /// A new replica needs only these, because it finds all other timers in the replicated events.
    ///
    /// # Errors
    /// Fails like [`Stream::first_sequence`].
    pub fn old_timers(&self) -> Result<Vec<(Sequence, Vec<u8>)>, Error> {
        let core = &self.consumer.core;
        Ok(core.timers.pending_below(core.first_sequence()?))
    }
}

fn saved_state(named: &Named) -> Result<Option<SavedState>, Error> {
    Ok(named.load_snapshot()?.map(|(next, bytes)| SavedState { consumer: named.name.clone(), next, bytes }))
}

/// Returns an unnamed consumer at `from`, or at the oldest event if retention has removed that one.
pub(super) fn reader_at(core: &Arc<StreamCore>, from: Sequence) -> Result<Consumer, Error> {
    let first = from.max(core.first_sequence()?);
    let mut consumer = Consumer::new(Arc::clone(core), Start::At(first));
    // A consumer normally sets `next` from its `Start` at its first read. But `read_units` uses `next`
    // directly, so set it here.
    consumer.next = first;
    Ok(consumer)
}

/// Reads the available events below `end`, up to `max_bytes` but at least one event.
pub(super) fn read_events(
    consumer: &mut Consumer,
    end: Sequence,
    into: &mut Batch,
    max_bytes: usize,
) -> Result<(), ConsumeError> {
    let never_joined = |_: &Batch, _: Sequence| false;
    read_units(consumer, end, into, max_bytes, never_joined)
}

/// Reads the available events below `end` into `into`, up to `max_bytes`, without splitting a unit. A unit is
/// a run of events that must stay together: `is_joined` says whether an event belongs with the next one.
fn read_units(
    consumer: &mut Consumer,
    end: Sequence,
    into: &mut Batch,
    max_bytes: usize,
    is_joined: impl Fn(&Batch, Sequence) -> bool,
) -> Result<(), ConsumeError> {
    let limit = consumer.limit().min(end);
    // The first event of the unit that is being read.
    let mut unit_start = consumer.next;
    into.begin(consumer.next);
    let (age, mut period_end) = (consumer.core.options.retention_age(), None);
    while consumer.next < limit {
        let Some(event) = consumer.batch.get(consumer.next) else {
            consumer.load_next_event()?;
            continue;
        };
        // The first unit is read whatever its size. Otherwise the reader could never get past it.
        let is_after_first_unit = unit_start > into.first();
        // A replica stores a batch in one segment, where old events would have to wait for the newest.
        let is_in_later_period = age.is_some_and(|age| {
            let time = time_of(event);
            period_end.get_or_insert_with(|| end_of_period(time, age)).is_some_and(|end| end <= time)
        });
        if is_after_first_unit && (is_in_later_period || into.size() + event.len() > max_bytes) {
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

/// Returns the time until which events may share a segment with one from `time`. Expired events all may.
fn end_of_period(time: SystemTime, age: Duration) -> Option<SystemTime> {
    time.checked_add(age / 4).max(SystemTime::now().checked_sub(age))
}

impl Drop for Source {
    fn drop(&mut self) {
        // If the position can't be stored, some events are replicated again.
        let _ = self.consumer.store();
    }
}
