//! Writes records into the stream of a standby.
//!
//! The *log* is the pipeline's replicated log in JetStream. Each of its *records* holds events, a change to
//! the consumers, or a new leader, and has headers, which are its *stamp*. The *checkpoint* stores how far
//! this replica has read the log, and which leader it follows. A *snapshot* is here the state of the log up
//! to one record. A replica that can't catch up from the log alone gets it from the leader, and then copies
//! the events up to that record.
//!
//! A *term* begins when a leader is elected, and has one or more *epochs*. Each epoch begins with a
//! `Record::Leader`. A standby is a *former leader* while the last leader in its checkpoint is the standby
//! itself, as after a crash.

use std::cmp::Ordering;

use disruptor_engine::replica::{Batch, Progress, Replica, SavedState, Source};
use disruptor_engine::{Sequence, Stream};

use super::record::{Extension, Record, damaged, unpack_events, unpack_events_from};
use super::snapshot::Snapshot;
use super::stamp::Stamp;
use crate::Error;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::term::{History, Leader, MIN_QUORUM_VOTERS, Term};
use crate::replication::consumers::{
    ConsumerProgress, GROUP_PREFIX, StatePart, is_group_or_awaited_note, uncommitted_groups_and_notes,
};

/// A standby's stream, with its position in the log.
pub(super) struct StreamCopy<'a> {
    pub(super) stream: &'a Stream,
    pub(super) source: &'a mut Source,
    pub(super) replica: Replica,
    pub(super) checkpoint: &'a mut NatsCheckpoint,
    pub(super) is_quorum: bool,
    /// The snapshot whose events are being copied.
    pub(super) snapshot: Option<Snapshot>,
    /// The chunks that have arrived so far of a saved state, a dead letter or a leader's list of consumers.
    update_chunks: SavedState,
    /// The same for a [large record of events](Extension::Events), and that record once it is complete.
    record_chunks: SavedState,
    assembled_record: Option<Record>,
    batch: Batch,
}

/// The outcome of applying a record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Accepted,
    /// The record doesn't continue this replica's history. Only a leader can decide which events to keep.
    Rejected,
    /// The stream must first be truncated at this sequence.
    MustTruncateAt(Sequence),
}

impl<'a> StreamCopy<'a> {
    pub(super) fn new(
        stream: &'a Stream,
        source: &'a mut Source,
        checkpoint: &'a mut NatsCheckpoint,
        is_quorum: bool,
    ) -> Result<Self, Error> {
        let replica = Replica::new(stream)?;
        // The replica has fewer events than its checkpoint says if a truncation was interrupted, or if an
        // operator has truncated the stream. The replica must then catch up from a snapshot of the leader.
        if replica.next_sequence() < checkpoint.next {
            checkpoint.next = replica.next_sequence();
            checkpoint.needs_snapshot = true;
            checkpoint.drop_to_lowest_rank();
        }
        // A stream that has events but has never had a leader was local until now. Its events aren't in the
        // log, so it also needs a snapshot.
        let was_local_stream = checkpoint.leader.is_none() && replica.next_sequence() > 0;
        if was_local_stream {
            checkpoint.needs_snapshot = true;
        }

        Ok(Self {
            stream,
            source,
            replica,
            checkpoint,
            is_quorum,
            snapshot: None,
            update_chunks: SavedState::default(),
            record_chunks: SavedState::default(),
            assembled_record: None,
            batch: Batch::default(),
        })
    }

    /// Whether this replica may accept `term` before a majority has accepted it.
    ///
    /// With fewer than three voters, it always may. Otherwise it must not be ahead of where the term's leader
    /// was at its election.
    pub(super) fn may_accept_before_majority(&self, term: &Term) -> bool {
        let own_history = History { ballot: self.checkpoint.rank(), end: self.replica.next_sequence() };
        term.is_acceptable_before_majority(own_history, self.checkpoint.ranked_record())
    }

    /// Returns the sequence below which all events are known to be acknowledged, and so must be kept. Without
    /// `quorum` consistency this is 0, because a failover may then lose acknowledged events.
    pub(super) fn acknowledged_end(&self) -> Sequence {
        if self.is_quorum { self.stream.committed() } else { 0 }
    }

    /// Applies the log's next record, which must be [valid](NatsCheckpoint::is_valid_record). The checkpoint
    /// advances only if the record is accepted.
    pub(super) fn apply(&mut self, record: &Record, stamp: &Stamp) -> Result<Outcome, Error> {
        // A very large record of events arrives in chunks, which `collect_record_chunk` joins into
        // `assembled_record`. The leader then sends a placeholder, an `Events` record with no events.
        let is_placeholder = matches!(record, Record::Events { lengths, .. } if lengths.is_empty());
        // Apply `assembled` instead of the placeholder. If `record` is anything else, discard `assembled`.
        let assembled = self.assembled_record.take();
        match &assembled {
            Some(assembled) if is_placeholder => self.apply_whole(assembled, stamp),
            _ => self.apply_whole(record, stamp),
        }
    }

    /// Applies a complete record, and moves the checkpoint past it if it is accepted. The record is rejected
    /// if this replica lacks something that comes before it.
    fn apply_whole(&mut self, record: &Record, stamp: &Stamp) -> Result<Outcome, Error> {
        if !self.follows_on(record, stamp) {
            return Ok(Outcome::Rejected);
        }
        let outcome = match record {
            Record::Events { first, lengths, bytes } => self.compare_and_append(*first, lengths, bytes)?,
            Record::Leader(leader) => self.check_leader(leader, stamp),
            other => {
                self.apply_other(other)?;
                Outcome::Accepted
            }
        };
        if outcome == Outcome::Accepted {
            self.checkpoint.advance_past(record, stamp);
        }
        Ok(outcome)
    }

    /// Whether this replica wrote the record itself, at a time when it was the leader.
    fn is_own_record(&self, record: &Record) -> bool {
        match record {
            // `instance` identifies a replica's directory.
            Record::Leader(leader) => leader.instance == self.checkpoint.instance,
            // Other records don't name their writer. They come from the log's most recent leader.
            _ => self.checkpoint.is_leader(),
        }
    }

    /// Whether this record continues what this replica has, with nothing missing in between.
    fn follows_on(&self, record: &Record, stamp: &Stamp) -> bool {
        // To apply the record, this replica must have all events below `needed_end`.
        let needed_end = record.needed_events_end();
        let has_gap = if self.is_own_record(record) {
            // As the leader, this replica got its events directly, and some may never have reached the log.
            // So all events in its stream count, not just those that it has read from the log.
            needed_end > self.replica.next_sequence()
        } else {
            // The log can have gaps. The leader skips events that retention removed before they were sent,
            // and this replica may have missed a chunk of a large record.
            let end_read_from_log = self.checkpoint.next;
            needed_end > end_read_from_log || self.lacks_start_of_needed_value(record)
        };
        // `stamp`, the record's headers, has the checksum of the previous record. That must match the last
        // record that this replica has read.
        !has_gap && self.checkpoint.is_continued_by(stamp)
    }

    /// Whether `record` is a chunk of a value that this replica must not skip, but whose earlier chunks it
    /// lacks, as after a restart.
    fn lacks_start_of_needed_value(&self, record: &Record) -> bool {
        let chunk = match record {
            // A state must not be skipped if clients wait for its replication, as they do for a group's.
            Record::State(chunk) if is_group_or_awaited_note(&chunk.consumer) => chunk,
            Record::Extension(Extension::Names(chunk)) => chunk,
            _ => return false,
        };
        let is_later_chunk = chunk.offset > 0;
        is_later_chunk && !continues(&self.update_chunks, chunk)
    }

    /// Decides whether this replica can follow the leader of a new epoch by reading the log. It may first
    /// have to truncate events that this leader lacks.
    fn check_leader(&self, leader: &Leader, stamp: &Stamp) -> Outcome {
        match stamp.term() {
            Some(term) => self.check_term(&term),
            // A leader of an earlier version sends no term.
            None => self.check_leader_without_term(leader),
        }
    }

    /// Decides whether this replica can follow the leader of this term by reading the log. It may first have
    /// to truncate events that the leader lacks.
    fn check_term(&self, term: &Term) -> Outcome {
        // A leader names its term again whenever it begins an epoch, so the term may be accepted already.
        let is_current_term = term.id == self.checkpoint.term_id();
        if is_current_term {
            return Outcome::Accepted;
        }
        // With `quorum`, reject the term if this replica is ahead of the new leader. This replica may then
        // have acknowledged events that the leader lacks.
        if self.is_quorum && !self.may_accept_before_majority(term) {
            return Outcome::Rejected;
        }
        // This term's leader has restarted the log from its own replica, so the log no longer continues the
        // records that this replica has read.
        if term.is_rebuild {
            return Outcome::Rejected;
        }
        let leader_end_at_election = term.basis.end;
        self.follow_from(leader_end_at_election)
    }

    /// Decides how to follow a leader that runs an earlier version, and so sends no term. Before this replica
    /// follows a new leader, it may have to truncate events that the leader lacks.
    fn check_leader_without_term(&self, leader: &Leader) -> Outcome {
        let is_this_replica = leader.instance == self.checkpoint.instance;
        let is_same_leader = self.checkpoint.leader.as_ref().is_some_and(|it| it.instance == leader.instance);
        if is_this_replica || is_same_leader { Outcome::Accepted } else { self.follow_from(leader.next) }
    }

    /// Decides how to follow a new leader whose events end at `leader_end`. If this replica has
    /// unacknowledged events from `leader_end` on, it must truncate them first.
    fn follow_from(&self, leader_end: Sequence) -> Outcome {
        // Never truncate acknowledged events. This replica can have some beyond `leader_end` if it is
        // rereading the record of an old leader, and has already applied later records.
        let kept_end = leader_end.max(self.acknowledged_end());
        let has_extra_events = self.replica.next_sequence() > kept_end;
        if has_extra_events { Outcome::MustTruncateAt(kept_end) } else { Outcome::Accepted }
    }

    /// Compares the events that this replica already has with the given ones, and appends the rest. The given
    /// events begin at the sequence `first`, and `lengths` divides `bytes` among them.
    ///
    /// If an event differs, nothing is appended. The result is then `Rejected` if this replica's event is
    /// acknowledged, and otherwise asks for a truncation at that event.
    pub(super) fn compare_and_append(
        &mut self,
        first: Sequence,
        lengths: &[u32],
        bytes: &[u8],
    ) -> Result<Outcome, Error> {
        let own_end = self.replica.next_sequence();
        if first < own_end {
            let mut theirs = Batch::default();
            unpack_events(&mut theirs, first, lengths, bytes);
            match self.first_difference(&theirs)? {
                Some(sequence) if sequence < self.acknowledged_end() => return Ok(Outcome::Rejected),
                Some(sequence) => return Ok(Outcome::MustTruncateAt(sequence)),
                None => {}
            }
        }
        unpack_events_from(&mut self.batch, first, lengths, bytes, own_end);
        let has_new_events = !self.batch.ends().is_empty();
        if has_new_events {
            self.replica.append_whole(&self.batch)?;
        }
        Ok(Outcome::Accepted)
    }

    /// Returns the first of these events that differs from this replica's. Events that this replica doesn't
    /// have aren't compared.
    pub(super) fn first_difference(&mut self, theirs: &Batch) -> Result<Option<Sequence>, Error> {
        // `read_stored` sees only events that are on the disk. It reads them into `self.batch`.
        self.sync()?;
        self.source.read_stored(theirs.first()..theirs.end(), &mut self.batch, usize::MAX)?;
        let own = &self.batch;
        Ok((own.first()..own.end()).find(|sequence| own.get(*sequence) != theirs.get(*sequence)))
    }

    /// Waits until all events are on the disk.
    pub(super) fn sync(&self) -> Result<(), Error> {
        self.replica.wait(self.replica.next_sequence()).map_err(|error| Error::Unfit {
            reason: self.stream.unavailable().unwrap_or_else(|| error.to_string()),
        })
    }

    /// Whether this standby is the last leader in its own checkpoint, and so rereads its own records.
    fn is_former_leader(&self) -> bool {
        self.checkpoint.is_leader()
    }

    /// Whether this replica prefers the consumers' states on its own disk to those in the log. Only a former
    /// leader can, while it rereads the records that it wrote itself.
    fn trusts_own_disk(&self) -> bool {
        if !self.is_former_leader() {
            return false;
        }
        // If commits need a majority, every acknowledged change is on several replicas. The log is then safer
        // than this disk, which may have been rolled back. Otherwise this disk may have the only copy of an
        // acknowledged change.
        let commits_by_majority = self.is_quorum && self.checkpoint.voters().len() >= MIN_QUORUM_VOTERS;
        !commits_by_majority
    }

    /// Whether this replica keeps its own saved state of `consumer`, instead of applying a state from the
    /// log. The state in the log covers the events below `logged_at`.
    fn keeps_own_state(&self, consumer: &str, logged_at: Sequence) -> bool {
        if !self.is_former_leader() {
            return false;
        }
        // As the leader, this replica may have saved a newer state than it has sent to the log.
        let Some(own_at) = self.replica.saved_up_to(consumer) else { return false };
        match own_at.cmp(&logged_at) {
            // The log's state is older, and may need events that retention has since removed.
            Ordering::Greater => true,
            // Either state may be the newer one, because a state can change without a new event, as when a
            // consumer group acknowledges one.
            Ordering::Equal => self.trusts_own_disk(),
            Ordering::Less => false,
        }
    }

    /// Applies a record other than `Events` and `Leader`, which the caller handles.
    fn apply_other(&mut self, record: &Record) -> Result<(), Error> {
        match record {
            Record::Progress(consumers) => self.apply_progress(consumers),
            Record::State(chunk) => self.collect_state_chunk(chunk),
            Record::Extension(Extension::DeadLetter(chunk)) => self.collect_letter_chunk(chunk),
            Record::Extension(Extension::Events(chunk)) => self.collect_record_chunk(chunk),
            Record::Extension(Extension::Removed(consumer)) => self.apply_removal(consumer),
            Record::Extension(Extension::Names(chunk)) => self.collect_names_chunk(chunk),
            // A handover changes nothing in the stream.
            Record::Events { .. } | Record::Leader(_) | Record::Handover { .. } => Ok(()),
        }
    }

    /// Applies the consumers' positions, apart from outdated ones.
    fn apply_progress(&mut self, consumers: &[ConsumerProgress]) -> Result<(), Error> {
        for progress in consumers {
            if !self.is_outdated(progress) {
                self.replica.apply(&progress.clone().into())?;
            }
        }
        Ok(())
    }

    /// Whether `progress`, a consumer's position from the log, is behind the state that this replica has
    /// saved for that consumer. This is checked only on a former leader, which rereads the old positions that
    /// it wrote to the log itself.
    fn is_outdated(&self, progress: &ConsumerProgress) -> bool {
        if !self.is_former_leader() {
            return false;
        }
        self.replica.saved_up_to(&progress.consumer).is_some_and(|saved| saved > progress.position)
    }

    /// Collects a chunk of a consumer's state, and saves the state after its last chunk.
    fn collect_state_chunk(&mut self, chunk: &StatePart) -> Result<(), Error> {
        if self.keeps_own_state(&chunk.consumer, chunk.next) {
            return Ok(());
        }
        let Some(state) = assemble(&mut self.update_chunks, chunk) else { return Ok(()) };
        self.replica.save_state(&state)?;
        if state.consumer.starts_with(GROUP_PREFIX) && !self.is_former_leader() {
            self.reset_position(state.consumer)?;
        }
        Ok(())
    }

    /// Moves a group to the position that the log has for it, from which on retention keeps its events.
    ///
    /// While it led, this replica may have moved or deleted the group without a commit. The new leader
    /// resends the group's state, but sends its position only when that changes.
    fn reset_position(&self, group: String) -> Result<(), Error> {
        let Some(&position) = self.checkpoint.positions.get(&group) else { return Ok(()) };
        // Progress over an empty range sets the position, even if that moves the group back.
        let reset = Progress { consumer: group, from: position, position, outcomes: Vec::new() };
        Ok(self.replica.apply(&reset)?)
    }

    /// Collects a chunk of a dead letter, and stores the dead letter after its last chunk.
    fn collect_letter_chunk(&mut self, chunk: &StatePart) -> Result<(), Error> {
        if let Some(letter) = assemble(&mut self.update_chunks, chunk) {
            self.add_dead_letter(&letter.bytes)?;
        }
        Ok(())
    }

    /// Collects a chunk of a large record of events. After the last chunk, `assembled_record` has it.
    fn collect_record_chunk(&mut self, chunk: &StatePart) -> Result<(), Error> {
        self.assembled_record = match assemble(&mut self.record_chunks, chunk) {
            Some(message) => Some(Record::decode(&message.bytes)?),
            None => None,
        };
        Ok(())
    }

    /// Collects a chunk of the names of a new leader's consumers. After the last chunk, removes the groups
    /// and notes that this replica created as a leader, and that never reached the log. The new leader's
    /// next records replace the states of the remaining groups and notes.
    fn collect_names_chunk(&mut self, chunk: &StatePart) -> Result<(), Error> {
        // A former leader is rereading its own list, which lacks the groups and notes that it created later.
        if self.is_former_leader() {
            return Ok(());
        }
        let Some(list) = assemble(&mut self.update_chunks, chunk) else { return Ok(()) };
        let names: Vec<String> = postcard::from_bytes(&list.bytes).map_err(|_| damaged())?;
        self.remove_groups_and_notes_except(&names)
    }

    /// Removes the consumer groups and notes that aren't among the leader's consumers, `names`.
    pub(super) fn remove_groups_and_notes_except(&self, names: &[String]) -> Result<(), Error> {
        for name in uncommitted_groups_and_notes(self.source, names) {
            tracing::info!(consumer = name, "removing a group or note that the leader lacks");
            self.replica.remove_consumer(&name)?;
        }
        Ok(())
    }

    /// Removes a consumer, as the log says. A former leader that trusts its own disk more than the log
    /// ignores the removal.
    fn apply_removal(&mut self, consumer: &str) -> Result<(), Error> {
        if !self.trusts_own_disk() {
            self.replica.remove_consumer(consumer)?;
        }
        Ok(())
    }

    /// Stores a dead letter that the leader has sent.
    pub(super) fn add_dead_letter(&mut self, stored: &[u8]) -> Result<(), Error> {
        let own_number = self.replica.add_dead_letter(stored)?;
        // The letters below number `dead_letters_in_log` count as replicated: if this replica becomes the
        // leader, it doesn't send them. An earlier letter may be missing from the log, so advance the counter
        // only if it has reached this letter.
        let are_earlier_letters_counted = own_number == self.checkpoint.dead_letters_in_log;
        if are_earlier_letters_counted {
            self.checkpoint.dead_letters_in_log += 1;
        }
        Ok(())
    }
}

/// Whether `chunk` begins exactly where the bytes in `received` end, and belongs to the same value.
fn continues(received: &SavedState, chunk: &StatePart) -> bool {
    // All chunks of one value have the same `consumer` and `next`.
    let is_same_value = chunk.consumer == received.consumer && chunk.next == received.next;
    is_same_value && chunk.offset == received.bytes.len()
}

/// Appends `chunk` to `received`, which collects a value that arrives in chunks. After the last chunk, this
/// returns the complete value and empties `received`.
fn assemble(received: &mut SavedState, chunk: &StatePart) -> Option<SavedState> {
    let is_first_chunk = chunk.offset == 0;
    if is_first_chunk {
        *received = SavedState { consumer: chunk.consumer.clone(), next: chunk.next, bytes: Vec::new() };
    }
    // Ignore a chunk that doesn't continue `received`. The replica may then miss a consumer's new state, but
    // it still has the old state and all events since.
    if !continues(received, chunk) {
        return None;
    }
    received.bytes.extend_from_slice(&chunk.bytes);
    let is_complete = received.bytes.len() == chunk.total;
    if is_complete { Some(std::mem::take(received)) } else { None }
}
