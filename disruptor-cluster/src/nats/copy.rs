//! Writes records into the stream of a standby.

use disruptor_engine::replica::{Batch, Replica, SavedState, Source};
use disruptor_engine::{Sequence, Stream};

use super::node::Next;
use super::record::{Extension, Record, fill};
use super::snapshot::Snapshot;
use super::stamp::Stamp;
use crate::Error;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::term::{History, Leader, MIN_QUORUM_VOTERS, Term};
use crate::replication::consumers::{StatePart, is_awaited};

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
        // interrupted, or an operator has truncated it. It must catch up from the leader.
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

    /// Whether this replica may accept a term that no majority has accepted yet. With three or more voters,
    /// it may only if the term's leader, when elected, had everything that this replica has.
    pub(super) fn is_admitted_by(&self, term: &Term) -> bool {
        let history = History { ballot: self.checkpoint.rank(), end: self.replica.next_sequence() };
        term.admits(history, self.checkpoint.record())
    }

    /// Returns the sequence below which all events are known to be acknowledged, and so must be kept. Without
    /// `quorum` consistency this is 0, because a failover may then lose acknowledged events.
    pub(super) fn promised(&self) -> Sequence {
        if self.is_quorum { self.stream.committed() } else { 0 }
    }

    /// Applies the log's next record, which must be [valid](NatsCheckpoint::counts). The checkpoint advances
    /// only if the result is `Taken::Yes`.
    pub(super) fn take(&mut self, record: &Record, stamp: &Stamp) -> Result<Taken, Error> {
        // An empty record of events stands for the large record whose chunks came just before it.
        let ends_large = matches!(record, Record::Events { lengths, .. } if lengths.is_empty());
        let large = self.large_events.take();
        let record = match &large {
            Some(large) if ends_large => large,
            _ => record,
        };
        // A former leader rereads the records that it wrote itself.
        let is_own = match record {
            Record::Leader(leader) => leader.instance == self.checkpoint.instance,
            _ => self.checkpoint.is_leader(),
        };
        if !self.follows_on(record, stamp, is_own) {
            return Ok(Taken::Foreign);
        }
        let taken = match record {
            Record::Events { first, lengths, bytes } => self.take_events(*first, lengths, bytes)?,
            Record::Leader(leader) => self.check_leader(leader, stamp, is_own),
            other => {
                self.take_consumers(other)?;
                Taken::Yes
            }
        };
        if taken == Taken::Yes {
            self.checkpoint.advance_past(record, stamp);
        }
        Ok(taken)
    }

    /// Whether this record continues what this replica has, with nothing missing in between. `is_own` says
    /// that this replica wrote the record.
    fn follows_on(&self, record: &Record, stamp: &Stamp, is_own: bool) -> bool {
        // The log can have gaps. The leader skips events that retention removed before they were sent, and
        // this replica may have missed a chunk of a large record.
        let events_end = if is_own { self.replica.next_sequence() } else { self.checkpoint.next };
        if record.needs() > events_end {
            return false;
        }
        // After a restart, this replica lacks the first chunks of a note. It must not confirm that note.
        if !is_own
            && let Record::State(part) = record
            && is_awaited(&part.consumer)
            && part.offset > 0
            && !continues(&self.parts, part)
        {
            return false;
        }
        self.checkpoint.is_continued_by(stamp)
    }

    /// Decides whether this replica can follow the leader of a new epoch. Returns `Foreign` if it can't do so
    /// through the log, and `After` if it must first truncate events that this leader lacks. `is_own` says
    /// that this replica wrote the record.
    fn check_leader(&self, leader: &Leader, stamp: &Stamp, is_own: bool) -> Taken {
        let leader_end = if let Some(term) = stamp.term() {
            let is_accepted = term.id == self.checkpoint.term_id();
            if is_accepted {
                return Taken::Yes;
            }
            let may_accept = !self.is_quorum || self.is_admitted_by(&term);
            if term.is_rebuild || !may_accept {
                return Taken::Foreign;
            }
            term.basis.end
        } else {
            // A leader of an earlier version sends no term.
            let is_same_leader =
                self.checkpoint.leader.as_ref().is_some_and(|it| it.instance == leader.instance);
            if is_own || is_same_leader {
                return Taken::Yes;
            }
            leader.next
        };
        // Never truncate acknowledged events. This replica may be rereading an old leader record, and have
        // acknowledged events from later in the log.
        let kept_end = leader_end.max(self.promised());
        if self.replica.next_sequence() > kept_end { Taken::After(Next::Cut(kept_end)) } else { Taken::Yes }
    }

    /// Compares the events that this replica already has with the given ones, and appends the rest. If an
    /// event differs, nothing is appended: the result is `Foreign` if that event is acknowledged, and
    /// otherwise asks for a truncation at that event.
    pub(super) fn take_events(
        &mut self,
        first: Sequence,
        lengths: &[u32],
        bytes: &[u8],
    ) -> Result<Taken, Error> {
        let next = self.replica.next_sequence();
        if first < next {
            let mut theirs = Batch::default();
            fill(&mut theirs, first, lengths, bytes, first);
            match self.first_difference(&theirs)? {
                Some(sequence) if sequence < self.promised() => return Ok(Taken::Foreign),
                Some(sequence) => return Ok(Taken::After(Next::Cut(sequence))),
                None => {}
            }
        }
        fill(&mut self.batch, first, lengths, bytes, next);
        if !self.batch.ends().is_empty() {
            self.replica.append_whole(&self.batch)?;
        }
        Ok(Taken::Yes)
    }

    /// Returns the first of these events that differs from this replica's.
    pub(super) fn first_difference(&mut self, theirs: &Batch) -> Result<Option<Sequence>, Error> {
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

    /// Whether the consumers on this disk take precedence over those in the log. They do on a former leader
    /// that rereads its own records, because it may be the only replica with later acknowledged changes.
    ///
    /// The exception is `quorum` consistency with three or more voters. Other replicas then have those
    /// changes too, and this disk may have been rolled back, so the log decides.
    fn trusts_own_disk(&self) -> bool {
        self.checkpoint.is_leader()
            && !(self.is_quorum && self.checkpoint.voters().len() >= MIN_QUORUM_VOTERS)
    }

    /// Whether a former leader keeps its own saved state of this consumer, instead of applying the log's
    /// state, which was saved at `next`.
    ///
    /// It keeps a state with a later sequence, because retention may have removed the events in between.
    /// Equal sequences don't show which state is newer, since a group's ack adds no event. `trusts_own_disk`
    /// then decides.
    fn keeps_own(&self, consumer: &str, next: Sequence) -> bool {
        self.checkpoint.is_leader()
            && self
                .replica
                .saved_up_to(consumer)
                .is_some_and(|own| own > next || own == next && self.trusts_own_disk())
    }

    /// Applies a record about the consumers or the dead letters, or collects a chunk of a large record of
    /// events.
    fn take_consumers(&mut self, record: &Record) -> Result<(), Error> {
        match record {
            Record::Progress(consumers) => {
                for progress in consumers {
                    // A leader rereads its own records after a crash. Skip this position if the consumer has
                    // since saved a state beyond it.
                    let is_outdated = self.checkpoint.is_leader()
                        && self.replica.saved_up_to(&progress.consumer) > Some(progress.position);
                    if !is_outdated {
                        self.replica.apply(&progress.clone().into())?;
                    }
                }
            }
            Record::State(part) if self.keeps_own(&part.consumer, part.next) => {}
            Record::State(part) => {
                if let Some(state) = assemble(&mut self.parts, part) {
                    self.replica.save_state(&state)?;
                }
            }
            Record::Extension(Extension::DeadLetter(part)) => {
                if let Some(letter) = assemble(&mut self.parts, part) {
                    self.add_dead_letter(&letter.bytes)?;
                }
            }
            Record::Extension(Extension::Events(part)) => {
                let message = assemble(&mut self.event_parts, part);
                self.large_events = message.map(|it| Record::decode(&it.bytes)).transpose()?;
            }
            Record::Extension(Extension::Removed(consumer)) if !self.trusts_own_disk() => {
                self.replica.remove_consumer(consumer)?;
            }
            Record::Extension(_) | Record::Events { .. } | Record::Leader(_) | Record::Handover { .. } => {}
        }
        Ok(())
    }

    /// Stores a dead letter that the leader has sent.
    pub(super) fn add_dead_letter(&mut self, stored: &[u8]) -> Result<(), Error> {
        // Advance the count only while the log's dead letters match this replica's, without a gap. If this
        // replica becomes the leader, it resends all dead letters beyond the count.
        if self.replica.add_dead_letter(stored)? == self.checkpoint.dead_letters {
            self.checkpoint.dead_letters += 1;
        }
        Ok(())
    }
}

/// Whether `part` is the next chunk of the value that `parts` collects.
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
