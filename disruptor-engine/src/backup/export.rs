//! Reads the parts of an open stream. Nothing here wakes an idle stream, or delays retention.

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
use crate::{ConsumeError, Error, Stream, group};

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
    unread_states: Vec<Arc<Named>>,
    /// The consumers whose position hasn't been read yet. The last consumer is read first.
    unread_positions: Vec<Arc<Named>>,
    /// The first event that each group needs, according to the state that was read.
    first_needed_by_group: HashMap<String, Sequence>,
}

impl State {
    /// Starts to read the state of a stream.
    ///
    /// # Errors
    /// Fails like [`Stream::first_sequence`].
    pub fn of(stream: &Stream) -> Result<Self, Error> {
        // The backup's events start at `first`. Read it before any consumer's position. Retention keeps
        // raising the first sequence, so a later value could be past a position that was already exported.
        let first = stream.first_sequence()?;
        let core = Arc::clone(stream.core());
        let mut consumers = core.consumers.all();
        // The confirmer and the note with the leader's decisions on retention belong to this stream's
        // replication, so leave them out.
        consumers.retain(|named| !core.is_confirmer(named) && named.name != RETENTION_NOTE);
        // Consumers keep moving during the export, so a position that is read later may be further ahead. A
        // consumer must not be ahead of its upstream consumers in the backup, so read it before them.
        let mut unread_positions = downstream_first(consumers.clone());
        // `next_part` pops from the end.
        unread_positions.reverse();
        Ok(Self {
            // The timers that were set from `first` on are copied as part of the events.
            timers: core.timers.pending_below(first),
            core,
            first,
            unread_states: consumers,
            unread_positions,
            first_needed_by_group: HashMap::new(),
        })
    }

    /// Returns the sequence of the first event that the copy needs.
    #[must_use]
    pub fn first_sequence(&self) -> Sequence {
        self.first
    }

    /// Returns the next part: first the timers, then the saved states, and then the consumers' positions.
    fn next_part(&mut self) -> Result<Option<Part>, Error> {
        if let Some((sequence, stored)) = self.timers.pop() {
            return Ok(Some(Part::Timer(sequence, stored)));
        }
        // A consumer keeps moving. Read its state before its position, so that the state isn't ahead.
        if let Some(state) = self.next_state()? {
            return Ok(Some(Part::State(state)));
        }

        // Positions come last, because a group's depends on its exported state (see `max_position`).
        while let Some(named) = self.unread_positions.pop() {
            if let Some(progress) = self.progress_of(&named) {
                return Ok(Some(Part::Progress(progress)));
            }
        }
        Ok(None)
    }

    fn next_state(&mut self) -> Result<Option<SavedState>, Error> {
        while let Some(named) = self.unread_states.pop() {
            let Some(state) = self.load_state(&named)? else { continue };
            if named.is_group() {
                // Record the first event that this state still needs, for `max_position`. If the state can't
                // be decoded, assume that it needs every event.
                let first_needed = group::stored_position(state.next, &state.bytes).unwrap_or(self.first);
                self.first_needed_by_group.insert(named.name.clone(), first_needed);
            }
            return Ok(Some(state));
        }
        Ok(None)
    }

    /// Loads the saved state of `named`, if it has one. The state covers the events below its `next`, which
    /// is capped at the stream's committed sequence.
    fn load_state(&self, named: &Named) -> Result<Option<SavedState>, Error> {
        // `group::saved::load` works for any consumer, and not only for groups.
        let Some((next, bytes)) = group::saved::load(&self.core.consumers, named)? else { return Ok(None) };
        let committed = self.core.signal.committed();
        // A state that is ahead of `committed` is damaged, unless it belongs to a group or is a note.
        if next > committed && !named.is_group() && named.position().is_some() {
            let reason = "it includes events that the stream hasn't committed";
            return Err(Error::Damaged { path: named.snapshot_path(), reason });
        }
        Ok(Some(SavedState { consumer: named.name.clone(), next: next.min(committed), bytes }))
    }

    /// Returns `None` if the backup gets no position for the consumer.
    fn progress_of(&self, named: &Arc<Named>) -> Option<Progress> {
        // Leave out a consumer that was removed since the export began. Its position would never move in the
        // restored stream, and so would block retention there.
        if !self.core.consumers.has(named) {
            return None;
        }
        let max_position = self.max_position(named)?;
        let max_bytes = usize::MAX;
        // This is `None` if `named` has no position, such as a consumer that has never started.
        let (outcomes, position) = named.export_progress(self.first, max_position, max_bytes)?;
        let consumer = named.name.clone();
        // The backup gets only committed events, so no position may be beyond them.
        let position = position.min(self.core.signal.committed());
        Some(Progress { consumer, from: self.first, position, outcomes })
    }

    /// Returns the highest position that a consumer may have in the backup. Returns `None` for a consumer
    /// group whose state wasn't exported.
    fn max_position(&self, named: &Named) -> Option<Sequence> {
        // A group's position keeps retention from removing the events that the group's saved state needs. The
        // position may have advanced since the state was exported, and then no longer protects all events
        // that the exported state needs. So cap it at the first of those events.
        if named.is_group() {
            self.first_needed_by_group.get(&named.name).copied()
        } else if named.is_hold() {
            // Which events a hold protects isn't known here, so protect all of them.
            Some(self.first)
        } else {
            Some(Sequence::MAX)
        }
    }
}

impl Iterator for State {
    type Item = Result<Part, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_part().transpose()
    }
}

/// Sorts consumers so that each comes before its upstream consumers.
fn downstream_first(mut remaining: Vec<Arc<Named>>) -> Vec<Arc<Named>> {
    // Put the consumers that aren't running first, because they might be downstream of any running one. The
    // loop below keeps this order among the consumers that it takes in one round.
    remaining.sort_by_cached_key(|named| named.is_running());
    let mut sorted = Vec::new();
    // Each round takes the consumers that no remaining consumer waits for, and appends them to `sorted`.
    while !remaining.is_empty() {
        let upstream: HashSet<_> =
            remaining.iter().flat_map(|named| &named.direct_upstream).map(Arc::as_ptr).collect();
        let most_downstream = remaining.extract_if(.., |named| !upstream.contains(&Arc::as_ptr(named)));
        sorted.extend(most_downstream);
    }
    sorted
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
        // A consumer normally sets `next` from its `Start` at its first read. But `Events::read` uses `next`
        // directly, so set it here.
        consumer.next = range.start;
        Self { consumer: Some(consumer), end: range.end.min(stream.committed()) }
    }

    /// Reads the dead letters with these numbers.
    ///
    /// # Errors
    /// Fails like [`Stream::dead_letters`].
    pub fn dead_letters(stream: &Stream, range: Range<Sequence>) -> Result<Self, Error> {
        let Some(letters) = DeadLetters::existing(stream.core())? else {
            return Ok(Self { consumer: None, end: 0 });
        };
        Ok(Self::of(&letters.stream, range))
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
            consumer.load_next_event()?;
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
        // With `Options::share_retention`, the leader decides which events expire, and the local journal may
        // still have some of them.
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
