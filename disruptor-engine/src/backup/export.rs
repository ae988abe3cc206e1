//! Reads the parts of an open stream. Nothing here wakes an idle stream, or delays retention.
//!
//! The *copy* is the backup that is made from these parts. The stream's table of named consumers also has
//! notes, which are saved states without a position, and consumer groups. It has *holds* too: positions that
//! only keep retention from removing events.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use crate::consumer::{Consumer, Start};
use crate::dead::DeadLetters;
use crate::registry::Named;
use crate::replica::{Batch, Progress, SavedState};
use crate::stream::StreamCore;
use crate::stream::retention::RETENTION_NOTE;
use crate::{ConsumeError, Error, HOLD_PREFIX, Stream, group};

/// A part of a stream's [`State`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Part {
    /// A consumer's snapshot, or a note.
    State(SavedState),
    /// A consumer's position, with its outcomes and counts.
    Progress(Progress),
    /// A pending timer whose event was removed by retention: its sequence, and the stored event.
    Timer(Sequence, Vec<u8>),
}

/// Iterates over everything that a stream stores besides events and dead letters. Each part is read when it
/// is requested, so only one snapshot is in memory at a time.
#[derive(Debug)]
pub struct State {
    core: Arc<StreamCore>,
    /// The stream's oldest event when the export began. The copy's events start there.
    first: Sequence,
    timers: Vec<(Sequence, Vec<u8>)>,
    /// The consumers whose snapshot hasn't been read yet.
    states: Vec<Arc<Named>>,
    /// The consumers whose position hasn't been read yet. The last consumer is read first.
    positions: Vec<Arc<Named>>,
    /// The first event that each group needs, according to the state that was read.
    groups: HashMap<String, Sequence>,
}

impl State {
    /// Starts to read the state of a stream.
    ///
    /// # Errors
    /// Fails like [`Stream::first_sequence`].
    pub fn of(stream: &Stream) -> Result<Self, Error> {
        // Read `first` now, before the iterator reads the positions. If it were read later, retention could
        // have moved it past a copied position.
        let first = stream.first_sequence()?;
        let core = Arc::clone(stream.core());
        let mut states = core.consumers.all();
        // Leave out what belongs to this stream's replication. The *confirmer* is the consumer whose position
        // commits the events (`Options::commit_after`). The retention note has the leader's decision on which
        // events to keep.
        states.retain(|named| !core.is_confirmer(named) && named.name != RETENTION_NOTE);
        // Consumers keep moving during the export. Downstream positions are read first, so that none ends up
        // ahead of an upstream position in the copy. The list is reversed, because it is read from its end.
        let mut positions = downstream_first(states.clone());
        positions.reverse();
        // Export only the timers whose events retention has removed. The events of all other timers are in
        // the copy.
        Ok(Self { timers: core.timers.before(first), core, first, states, positions, groups: HashMap::new() })
    }

    /// Returns the sequence of the first event that the copy needs.
    #[must_use]
    pub fn first_sequence(&self) -> Sequence {
        self.first
    }

    /// Returns the next part: first the timers, then the snapshots and notes, and then the positions.
    fn read(&mut self) -> Result<Option<Part>, Error> {
        if let Some((sequence, stored)) = self.timers.pop() {
            return Ok(Some(Part::Timer(sequence, stored)));
        }
        // Snapshots come before positions, so that no snapshot is ahead of its consumer's position.
        if let Some(state) = self.next_state()? {
            return Ok(Some(Part::State(state)));
        }
        Ok(self.next_progress().map(Part::Progress))
    }

    /// Reads the next snapshot or note. For a group, this also records the first event that it needs.
    fn next_state(&mut self) -> Result<Option<SavedState>, Error> {
        while let Some(named) = self.states.pop() {
            let Some(state) = self.load_state(&named)? else { continue };
            if named.is_group() {
                // `max_position` later limits the group's position to this event. If the state can't be
                // decoded, assume that the group needs every event.
                let first_needed = group::stored_position(state.next, &state.bytes).unwrap_or(self.first);
                self.groups.insert(named.name.clone(), first_needed);
            }
            return Ok(Some(state));
        }
        Ok(None)
    }

    /// Loads a consumer's snapshot or a note, if there is one. Its `next` is capped at the committed
    /// sequence.
    fn load_state(&self, named: &Named) -> Result<Option<SavedState>, Error> {
        // Despite its module, `load` reads any saved state. For a group, it also merges in the changes that
        // were saved separately. `next` is the first event that the state doesn't include.
        let Some((next, bytes)) = group::saved::load(&self.core.consumers, named)? else { return Ok(None) };
        let committed = self.core.signal.committed();
        let is_note = || named.position().is_none();
        // Only a group or a note may be ahead of the committed events.
        if next > committed && !named.is_group() && !is_note() {
            let reason = "it includes events that the stream hasn't committed";
            return Err(Error::Damaged { path: named.snapshot_path(), reason });
        }
        Ok(Some(SavedState { consumer: named.name.clone(), next: next.min(committed), bytes }))
    }

    /// Reads the next position. All states must have been read before, because a group's position is limited
    /// by its state.
    fn next_progress(&mut self) -> Option<Progress> {
        while let Some(named) = self.positions.pop() {
            if let Some(progress) = self.progress_of(&named) {
                return Some(progress);
            }
        }
        None
    }

    /// Reads a consumer's position, and its *outcomes*: the records of what it did with events, such as
    /// rejecting them. Returns `None` if the copy gets no position for the consumer.
    fn progress_of(&self, named: &Arc<Named>) -> Option<Progress> {
        // Leave out a consumer that was removed since the export began. Its position would never move in the
        // copy, and so would block retention there.
        if !self.core.consumers.has(named) {
            return None;
        }
        let max_position = self.max_position(named)?;
        let max_bytes = usize::MAX;
        // A note, or a consumer that has never started, has no position to export.
        let (outcomes, position) = named.export(self.first, max_position, max_bytes)?;
        let consumer = named.name.clone();
        // The copy gets only committed events, so no position may be beyond them.
        let position = position.min(self.core.signal.committed());
        Some(Progress { consumer, from: self.first, position, outcomes })
    }

    /// Returns the highest position that a consumer may have in the copy, or `None` for a group whose state
    /// the copy lacks.
    fn max_position(&self, named: &Named) -> Option<Sequence> {
        // The positions of groups and holds only protect events from retention, on behalf of a state that is
        // saved separately. The states were read earlier, and the positions may have advanced since. So limit
        // the positions, to keep the events that the copied states need.
        if named.is_group() {
            // This is the first event that the group's copied state needs.
            self.groups.get(&named.name).copied()
        } else if named.name.starts_with(HOLD_PREFIX) {
            // It isn't known here which events the hold's state needs, so keep every event.
            Some(self.first)
        } else {
            Some(Sequence::MAX)
        }
    }
}

impl Iterator for State {
    type Item = Result<Part, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}

/// Sorts consumers so that each comes before its upstream consumers.
fn downstream_first(mut remaining: Vec<Arc<Named>>) -> Vec<Arc<Named>> {
    // Put the consumers that aren't running first, since each might be downstream of any running one. The
    // rounds below keep that order within each round.
    let is_running = |named: &Arc<Named>| named.is_read();
    remaining.sort_by_cached_key(is_running);
    let mut sorted = Vec::new();
    // Each round takes the consumers that aren't upstream of any remaining one.
    while !remaining.is_empty() {
        let upstream = direct_upstream(&remaining);
        sorted.extend(remaining.extract_if(.., |named| !upstream.contains(&Arc::as_ptr(named))));
    }
    sorted
}

/// Returns the addresses of the consumers that are directly upstream of any of these.
fn direct_upstream(consumers: &[Arc<Named>]) -> HashSet<*const Named> {
    consumers.iter().flat_map(|named| &named.before).map(Arc::as_ptr).collect()
}

/// Reads a range of committed events in their stored format, including timers.
#[derive(Debug)]
pub struct Events {
    /// `None` for the dead letters of a stream that has none.
    consumer: Option<Consumer>,
    end: Sequence,
}

impl Events {
    /// Reads these events of a stream.
    #[must_use]
    pub fn of(stream: &Stream, range: Range<Sequence>) -> Self {
        let mut consumer = stream.consumer(Start::At(range.start));
        // `read` loads batches directly, and so skips the step in which a consumer applies its `Start`.
        consumer.next = range.start;
        Self { consumer: Some(consumer), end: range.end.min(stream.committed()) }
    }

    /// Reads the dead letters with these numbers.
    ///
    /// # Errors
    /// Fails like [`Stream::dead_letters`].
    pub fn dead_letters(stream: &Stream, range: Range<Sequence>) -> Result<Self, Error> {
        let letters = DeadLetters::existing(stream.core())?;
        Ok(letters.map_or(Self { consumer: None, end: 0 }, |letters| Self::of(&letters.stream, range)))
    }

    /// Reads the next events, until the batch has at least `min_bytes` or the range ends. Returns whether
    /// any event was read.
    ///
    /// # Errors
    /// Fails like [`Consumer::next`].
    pub fn read(&mut self, into: &mut Batch, min_bytes: usize) -> Result<bool, ConsumeError> {
        let Some(consumer) = &mut self.consumer else { return Ok(false) };
        into.begin(consumer.next);
        while consumer.next < self.end && into.size() < min_bytes {
            consumer.load()?;
            into.push(consumer.batch.get(consumer.next).expect("it was just loaded"));
            consumer.next += 1;
        }
        Ok(into.end() > into.first())
    }
}

impl Stream {
    /// Returns the sequence below which retention has removed the events.
    ///
    /// If it is less than the [first sequence](Self::first_sequence), something other than retention has
    /// removed the events in between.
    ///
    /// # Errors
    /// Fails like [`first_sequence`](Self::first_sequence).
    pub fn expired_sequence(&self) -> Result<Sequence, Error> {
        let expired_in_journal = self.core().tail().expired_sequence()?;
        // With shared retention, the journal may still have events that the leader has let expire.
        let expired_on_leader = self.core().first_visible();
        Ok(expired_in_journal.max(expired_on_leader))
    }

    /// Returns the number of dead letters. Unlike [`dead_letters`](Self::dead_letters), this never creates
    /// the dead-letter stream.
    ///
    /// # Errors
    /// Fails like [`dead_letters`](Self::dead_letters).
    pub fn dead_letter_count(&self) -> Result<Sequence, Error> {
        Ok(DeadLetters::existing(self.core())?.map_or(0, |letters| letters.stream.committed()))
    }
}
