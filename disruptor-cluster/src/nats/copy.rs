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
//! itself, as after a crash. `checkpoint.is_leader()` is then true, and the standby rereads its own records.

use std::cmp::Ordering;

use disruptor_engine::replica::{Batch, Replica, SavedState, Source};
use disruptor_engine::{Sequence, Stream};

use super::node::Next;
use super::record::{Extension, Record, fill};
use super::snapshot::Snapshot;
use super::stamp::Stamp;
use crate::Error;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::term::{History, Leader, MIN_QUORUM_VOTERS, Term};
use crate::replication::consumers::{ConsumerProgress, StatePart, is_awaited};

/// A standby's stream, with its position in the log.
pub(super) struct StreamCopy<'a> {
    pub(super) stream: &'a Stream,
    pub(super) source: &'a mut Source,
    pub(super) replica: Replica,
    pub(super) checkpoint: &'a mut NatsCheckpoint,
    pub(super) is_quorum: bool,
    /// The snapshot whose events are being copied.
    pub(super) snapshot: Option<Snapshot>,
    /// The parts of a saved state or dead letter that have arrived so far.
    parts: SavedState,
    /// The same for a [large record of events](Extension::Events), and that record once it is complete.
    event_parts: SavedState,
    large_events: Option<Record>,
    batch: Batch,
}

/// The outcome of applying a record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Taken {
    Yes,
    /// The record doesn't continue this replica's history. Only a leader can decide which events to keep.
    Foreign,
    /// The stream's files must be modified first.
    After(Next),
}

impl<'a> StreamCopy<'a> {
    pub(super) fn new(
        stream: &'a Stream,
        source: &'a mut Source,
        checkpoint: &'a mut NatsCheckpoint,
        is_quorum: bool,
    ) -> Result<Self, Error> {
        let replica = Replica::new(stream)?;
        // The replica has fewer events than its checkpoint says, which happens if a truncation was
        // interrupted, or an operator has truncated it. It must catch up from the leader. Until then it gives
        // up its rank, which is its standing in elections.
        if replica.next_sequence() < checkpoint.next {
            checkpoint.next = replica.next_sequence();
            checkpoint.needs_snapshot = true;
            checkpoint.forget_rank();
        }
        // A stream that has events but has never had a leader was local until now. Its events aren't in the
        // log, so it also needs a snapshot.
        checkpoint.needs_snapshot |= checkpoint.leader.is_none() && replica.next_sequence() > 0;

        Ok(Self {
            stream,
            source,
            replica,
            checkpoint,
            is_quorum,
            snapshot: None,
            parts: SavedState::default(),
            event_parts: SavedState::default(),
            large_events: None,
            batch: Batch::default(),
        })
    }

    /// Whether this replica may accept a new term before a majority has. With three or more voters, the
    /// replica must not be ahead of where the term's leader was at its election.
    pub(super) fn is_admitted_by(&self, term: &Term) -> bool {
        // "Ahead" compares, in this order: the last term that the replica has caught up with (its rank), the
        // end of its events, and the number of its last record.
        let own_history = History { ballot: self.checkpoint.rank(), end: self.replica.next_sequence() };
        let own_last_record = self.checkpoint.record();
        term.admits(own_history, own_last_record)
    }

    /// Returns the sequence below which all events are known to be acknowledged, and so must be kept. Without
    /// `quorum` consistency this is 0, because a failover may then lose acknowledged events.
    pub(super) fn promised(&self) -> Sequence {
        if self.is_quorum { self.stream.committed() } else { 0 }
    }

    /// Applies the log's next record. The caller has checked that the record is
    /// [valid](NatsCheckpoint::counts), so it isn't a late one from an earlier epoch. The checkpoint advances
    /// only if the result is `Taken::Yes`.
    pub(super) fn take(&mut self, record: &Record, stamp: &Stamp) -> Result<Taken, Error> {
        // A record of events that is too large for the log arrives in chunks, and the last chunk leaves the
        // assembled record in `large_events`. A placeholder, which is a record with no events, comes next and
        // means: apply the large record. Any other record discards the large one.
        let is_placeholder = matches!(record, Record::Events { lengths, .. } if lengths.is_empty());
        let large = self.large_events.take();
        match &large {
            Some(large) if is_placeholder => self.take_whole(large, stamp),
            _ => self.take_whole(record, stamp),
        }
    }

    /// Applies a record as it is. `take` has already replaced a placeholder by its large record. Returns
    /// `Foreign` if something is missing between this replica and the record. If the result is `Taken::Yes`,
    /// the checkpoint has moved past the record.
    fn take_whole(&mut self, record: &Record, stamp: &Stamp) -> Result<Taken, Error> {
        if !self.follows_on(record, stamp) {
            return Ok(Taken::Foreign);
        }
        let taken = match record {
            Record::Events { first, lengths, bytes } => self.take_events(*first, lengths, bytes)?,
            Record::Leader(leader) => self.check_leader(leader, stamp),
            other => {
                self.take_other(other)?;
                Taken::Yes
            }
        };
        if taken == Taken::Yes {
            self.checkpoint.advance_past(record, stamp);
        }
        Ok(taken)
    }

    /// Whether this replica wrote the record. A former leader rereads its own records.
    fn has_written(&self, record: &Record) -> bool {
        match record {
            // `instance` identifies a replica's directory.
            Record::Leader(leader) => leader.instance == self.checkpoint.instance,
            // Other records don't name their writer, which is the last leader that the log has named.
            _ => self.checkpoint.is_leader(),
        }
    }

    /// Whether this record continues what this replica has, with nothing missing in between.
    fn follows_on(&self, record: &Record, stamp: &Stamp) -> bool {
        // The record may be applied only by a replica that has all events below this sequence.
        let needed_end = record.needs();
        let has_gap = if self.has_written(record) {
            // A former leader rereads its own record. Its stream may have events that never reached the log,
            // so compare with the end of the stream, and not with what was read from the log.
            needed_end > self.replica.next_sequence()
        } else {
            // The log can have gaps. The leader skips events that retention removed before they were sent,
            // and this replica may have missed a chunk of a large record.
            let end_read_from_log = self.checkpoint.next;
            needed_end > end_read_from_log || self.lacks_start_of_awaited_state(record)
        };
        // The stamp has the checksum of the record before it, which must be the last one that was read.
        !has_gap && self.checkpoint.is_continued_by(stamp)
    }

    /// Whether the record is a later chunk of a consumer's saved state, and this replica lacks the earlier
    /// chunks, as after a restart. Only *awaited* states count: those of notes and groups. Their changes are
    /// acknowledged to a client once they are replicated, so this replica must not skip one.
    fn lacks_start_of_awaited_state(&self, record: &Record) -> bool {
        let Record::State(part) = record else { return false };
        let is_later_chunk = part.offset > 0;
        is_awaited(&part.consumer) && is_later_chunk && !continues(&self.parts, part)
    }

    /// Decides whether this replica can follow the leader of a new epoch. Returns `Foreign` if it can't do so
    /// through the log, and `After` if it must first truncate events that this leader lacks.
    fn check_leader(&self, leader: &Leader, stamp: &Stamp) -> Taken {
        match stamp.term() {
            Some(term) => self.check_term(&term),
            // A leader of an earlier version sends no term.
            None => self.check_leader_without_term(leader),
        }
    }

    /// Decides whether this replica can follow the leader of this term. `Foreign` means that it can't do so
    /// through the log, and `After` that it must first truncate events that the leader lacks.
    fn check_term(&self, term: &Term) -> Taken {
        // A leader begins further epochs within its term. This replica has accepted that term already.
        let is_current_term = term.id == self.checkpoint.term_id();
        if is_current_term {
            return Taken::Yes;
        }
        // With `quorum`, a replica that is ahead of the new leader may have acknowledged events that the
        // leader lacks, so it must not accept the term.
        let may_accept = !self.is_quorum || self.is_admitted_by(term);
        // A rebuild restarts the log, so it doesn't continue the records that this replica has read.
        if term.is_rebuild || !may_accept {
            return Taken::Foreign;
        }
        let leader_end_at_election = term.basis.end;
        self.follow_from(leader_end_at_election)
    }

    /// Accepts a leader of an earlier version, which sends no term. If the leader is new to this replica, the
    /// result may first ask to truncate the events that the leader lacks.
    fn check_leader_without_term(&self, leader: &Leader) -> Taken {
        let is_this_replica = leader.instance == self.checkpoint.instance;
        let is_same_leader = self.checkpoint.leader.as_ref().is_some_and(|it| it.instance == leader.instance);
        if is_this_replica || is_same_leader { Taken::Yes } else { self.follow_from(leader.next) }
    }

    /// Accepts a new leader whose events end at `leader_end`. If this replica has more events, the result
    /// asks for a truncation first.
    fn follow_from(&self, leader_end: Sequence) -> Taken {
        // Never truncate acknowledged events, which are those below `promised`. They can lie beyond
        // `leader_end` if this replica is rereading an old leader record, and got them from later in the log.
        let kept_end = leader_end.max(self.promised());
        if self.replica.next_sequence() > kept_end { Taken::After(Next::Cut(kept_end)) } else { Taken::Yes }
    }

    /// Compares the events that this replica already has with the given ones, and appends the rest. The given
    /// events begin at the sequence `first`, and `lengths` divides `bytes` among them.
    ///
    /// If an event differs, nothing is appended. The result is then `Foreign` if this replica's event is
    /// acknowledged, and otherwise asks for a truncation at that event.
    pub(super) fn take_events(
        &mut self,
        first: Sequence,
        lengths: &[u32],
        bytes: &[u8],
    ) -> Result<Taken, Error> {
        let own_end = self.replica.next_sequence();
        if first < own_end {
            let mut theirs = Batch::default();
            // The last argument of `fill` is the first sequence to keep, so this keeps all events.
            fill(&mut theirs, first, lengths, bytes, first);
            match self.first_difference(&theirs)? {
                Some(sequence) if sequence < self.promised() => return Ok(Taken::Foreign),
                Some(sequence) => return Ok(Taken::After(Next::Cut(sequence))),
                None => {}
            }
        }
        // Keep only the events from `own_end` on, which this replica lacks.
        fill(&mut self.batch, first, lengths, bytes, own_end);
        let has_new_events = !self.batch.ends().is_empty();
        if has_new_events {
            self.replica.append_whole(&self.batch)?;
        }
        Ok(Taken::Yes)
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

    /// Whether the consumers' states on this disk take precedence over those in the log. That can only be so
    /// for a former leader, which is rereading the records that it has written.
    fn trusts_own_disk(&self) -> bool {
        let is_former_leader = self.checkpoint.is_leader();
        if !is_former_leader {
            return false;
        }
        // Without a quorum, this disk may be the only one that has an acknowledged change to a consumer. With
        // a quorum, a majority has each such change. The log is then safer, because this disk may have been
        // rolled back.
        let has_quorum = self.is_quorum && self.checkpoint.voters().len() >= MIN_QUORUM_VOTERS;
        !has_quorum
    }

    /// Whether this replica keeps its own saved state of this consumer, and ignores the one in the log. Only
    /// a former leader does so, because it may have saved a newer state than it has sent. `logged_at` is the
    /// position at which the log's state was saved.
    fn keeps_own(&self, consumer: &str, logged_at: Sequence) -> bool {
        let is_former_leader = self.checkpoint.is_leader();
        if !is_former_leader {
            return false;
        }
        let Some(own_at) = self.replica.saved_up_to(consumer) else { return false };
        match own_at.cmp(&logged_at) {
            // The log's state is older, and may need events that retention has since removed.
            Ordering::Greater => true,
            // Either state may be the newer one, since a group's ack adds no event.
            Ordering::Equal => self.trusts_own_disk(),
            Ordering::Less => false,
        }
    }

    /// Applies a record of a kind that needs no decision, unlike events and a new leader.
    fn take_other(&mut self, record: &Record) -> Result<(), Error> {
        match record {
            Record::Progress(consumers) => self.take_progress(consumers),
            Record::State(part) => self.take_state_part(part),
            Record::Extension(Extension::DeadLetter(part)) => self.take_letter_part(part),
            Record::Extension(Extension::Events(part)) => self.take_events_part(part),
            Record::Extension(Extension::Removed(consumer)) => self.take_removal(consumer),
            // `take_whole` handles the first two. A handover changes nothing in the stream.
            Record::Events { .. } | Record::Leader(_) | Record::Handover { .. } => Ok(()),
        }
    }

    /// Applies the consumers' positions, apart from outdated ones.
    fn take_progress(&mut self, consumers: &[ConsumerProgress]) -> Result<(), Error> {
        for progress in consumers {
            // A former leader wrote this position itself, and the consumer may since have saved a later state
            // on this disk. The position is then outdated.
            let is_former_leader = self.checkpoint.is_leader();
            let is_outdated = is_former_leader
                && self
                    .replica
                    .saved_up_to(&progress.consumer)
                    .is_some_and(|saved| saved > progress.position);
            if !is_outdated {
                self.replica.apply(&progress.clone().into())?;
            }
        }
        Ok(())
    }

    /// Collects a chunk of a consumer's state, and saves the state after its last chunk.
    fn take_state_part(&mut self, part: &StatePart) -> Result<(), Error> {
        if self.keeps_own(&part.consumer, part.next) {
            return Ok(());
        }
        if let Some(state) = assemble(&mut self.parts, part) {
            self.replica.save_state(&state)?;
        }
        Ok(())
    }

    /// Collects a chunk of a dead letter, and stores the dead letter after its last chunk.
    fn take_letter_part(&mut self, part: &StatePart) -> Result<(), Error> {
        if let Some(letter) = assemble(&mut self.parts, part) {
            self.add_dead_letter(&letter.bytes)?;
        }
        Ok(())
    }

    /// Collects a chunk of a large record of events. After the last chunk, `large_events` holds that record.
    fn take_events_part(&mut self, part: &StatePart) -> Result<(), Error> {
        let message = assemble(&mut self.event_parts, part);
        self.large_events = message.map(|it| Record::decode(&it.bytes)).transpose()?;
        Ok(())
    }

    /// Removes a consumer, as the log says. A former leader that trusts its own disk more than the log
    /// ignores the removal.
    fn take_removal(&mut self, consumer: &str) -> Result<(), Error> {
        if !self.trusts_own_disk() {
            self.replica.remove_consumer(consumer)?;
        }
        Ok(())
    }

    /// Stores a dead letter that the leader has sent.
    pub(super) fn add_dead_letter(&mut self, stored: &[u8]) -> Result<(), Error> {
        let own_number = self.replica.add_dead_letter(stored)?;
        // This replica's letters below `checkpoint.dead_letters` are known to be in the log, so as a leader,
        // it wouldn't send them. Advance that number only if the new letter is the very next one. Otherwise
        // the number would pass an earlier letter, which might then never be sent.
        if own_number == self.checkpoint.dead_letters {
            self.checkpoint.dead_letters += 1;
        }
        Ok(())
    }
}

/// Whether `part` is the next chunk of the value that `parts` collects. A value is identified by its consumer
/// and by `next`, which for a saved state is its position.
fn continues(parts: &SavedState, part: &StatePart) -> bool {
    (&parts.consumer, parts.next, parts.bytes.len()) == (&part.consumer, part.next, part.offset)
}

/// Adds a part to those that have arrived so far, and returns the complete value after the last part.
fn assemble(parts: &mut SavedState, part: &StatePart) -> Option<SavedState> {
    if part.offset == 0 {
        *parts = SavedState { consumer: part.consumer.clone(), next: part.next, bytes: Vec::new() };
    }
    // Ignore a chunk that doesn't continue the chunks received so far. The replica then keeps the consumer's
    // previous state, and all events since that state.
    if !continues(parts, part) {
        return None;
    }
    parts.bytes.extend_from_slice(&part.bytes);
    (parts.bytes.len() == part.total).then(|| std::mem::take(parts))
}
