//! Writes records and snapshots into the stream of a standby.

use disruptor_engine::Sequence;
use disruptor_engine::replica::{Batch, Replica, SavedState};

use super::node::Next;
use super::place::Place;
use super::record::{Record, StatePart, fill};
use super::snapshot::Snapshot;
use super::talk::{Ask, Talk};
use crate::Error;

/// The stream of a standby, with its place in the log.
pub(super) struct StreamCopy<'a> {
    pub(super) replica: Replica,
    pub(super) place: &'a mut Place,
    /// The snapshot whose events are being copied.
    snapshot: Option<Snapshot>,
    /// The parts of a saved state that have come so far.
    state: SavedState,
    batch: Batch,
}

impl<'a> StreamCopy<'a> {
    pub(super) fn new(replica: Replica, place: &'a mut Place) -> Self {
        // An interrupted cut has removed too many events.
        if replica.next_sequence() < place.next {
            (place.next, place.needs_snapshot) = (replica.next_sequence(), true);
        }
        Self { replica, place, snapshot: None, state: SavedState::default(), batch: Batch::default() }
    }

    /// Takes the next record, which [counts](Place::counts). Returns what to do if that isn't possible yet.
    pub(super) fn take(&mut self, record: &Record) -> Result<Option<Next>, Error> {
        let next = self.replica.next_sequence();
        let is_own = matches!(record, Record::Leader(leader) if leader.instance == self.place.instance);
        if record.needs() > if is_own { next } else { self.place.next } {
            // The leader's retention has removed events that never reached the log.
            self.place.needs_snapshot = true;
            return Ok(Some(Next::Open));
        }
        match record {
            Record::Events { first, lengths, bytes } => self.append(*first, lengths, bytes)?,
            Record::Leader(leader) => {
                let stays = self.place.leader.as_ref().is_some_and(|last| last.instance == leader.instance);
                if next > leader.next && !is_own && !stays {
                    return Ok(Some(Next::Cut(leader.next)));
                }
            }
            Record::Progress(consumers) => {
                for progress in consumers {
                    self.replica.apply(&progress.clone().into())?;
                }
            }
            Record::State(part) => self.take_state(part)?,
            Record::Handover { .. } => {}
        }
        self.place.pass(record);
        Ok(None)
    }

    /// Appends those of the events that this copy lacks.
    fn append(&mut self, first: Sequence, lengths: &[u32], bytes: &[u8]) -> Result<(), Error> {
        fill(&mut self.batch, first, lengths, bytes, self.replica.next_sequence());
        if !self.batch.ends().is_empty() {
            self.replica.append(&self.batch)?;
        }
        Ok(())
    }

    fn take_state(&mut self, part: &StatePart) -> Result<(), Error> {
        // A leader reads its own records again after a crash. It may have saved a newer state since, and
        // retention may have removed the events in between.
        if self.place.is_leader() && self.replica.saved_up_to(&part.consumer) >= Some(part.next) {
            return Ok(());
        }
        if part.offset == 0 {
            self.state = SavedState { consumer: part.consumer.clone(), next: part.next, bytes: Vec::new() };
        }
        // A copy that has missed the first parts keeps the state before, and the events since.
        let SavedState { consumer, next, bytes } = &mut self.state;
        if (&*consumer, *next, bytes.len()) == (&part.consumer, part.next, part.offset) {
            bytes.extend_from_slice(&part.bytes);
            if bytes.len() == part.total {
                self.replica.save_state(&std::mem::take(&mut self.state))?;
            }
        }
        Ok(())
    }

    /// Takes one step towards a snapshot of the leader. Returns what to do if the files must be changed first.
    pub(super) async fn catch_up(&mut self, talk: &Talk) -> Result<Option<Next>, Error> {
        let from = self.place.next;
        let gap = || Error::Gap { next: from };
        let Some(snapshot) = self.snapshot.take() else {
            // A former leader may answer with less than this copy has.
            let is_ahead = |snapshot: &Snapshot| snapshot.log >= self.place.log && snapshot.next >= from;
            let snapshot = Snapshot::fetch(talk).await.filter(is_ahead).ok_or_else(gap)?;
            self.place.needs_snapshot = true;
            if self.replica.next_sequence() > from {
                // The log no longer shows whether these events were ever in it.
                return Ok(Some(Next::Cut(from)));
            }
            self.replica.add_timers(&snapshot.timers)?;
            self.place.leader.clone_from(&snapshot.leader);
            self.snapshot = Some(snapshot);
            return Ok(None);
        };
        if from == snapshot.next {
            return self.finish(snapshot).map(|()| None);
        }
        let answer = talk.ask(&Ask::Events { from }).await.ok_or_else(gap)?;
        let Record::Events { first, mut lengths, bytes } = Record::decode(&answer)? else {
            return Err(gap());
        };
        if first > from && first <= snapshot.next {
            self.place.next = first;
            return Ok(Some(Next::Anew(first)));
        }
        if first != from || lengths.is_empty() {
            return Err(gap());
        }
        lengths.truncate((snapshot.next - from) as usize);
        self.append(first, &lengths, &bytes)?;
        self.place.next = self.replica.next_sequence();
        self.snapshot = Some(snapshot);
        Ok(None)
    }

    /// Takes the rest of a snapshot whose events are here.
    fn finish(&mut self, snapshot: Snapshot) -> Result<(), Error> {
        for (consumer, next, bytes) in snapshot.states {
            self.replica.save_state(&SavedState { consumer, next, bytes })?;
        }
        for progress in snapshot.progress {
            self.replica.apply(&progress.into())?;
        }
        self.place.log = snapshot.log;
        self.place.is_interrupted = snapshot.is_interrupted;
        self.place.needs_snapshot = false;
        Ok(())
    }
}
