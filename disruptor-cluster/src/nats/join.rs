//! Catches a replica up directly from the leader. This is needed if the replica is too far behind for the
//! log, or if the log was rebuilt.
//!
//! The replica compares its events with the leader's, discards those that differ, and fetches the rest. It
//! never discards an acknowledged event by itself: it reports a divergence, or moves its stream aside.
//!
//! The checkpoint says that a snapshot is needed until the last step, so a restart begins again. Positions
//! are written last, so that none passes an event or a dead letter that the replica lacks.
//!
//! The *log* is the pipeline's replicated log in JetStream, and the *checkpoint* stores how far this replica
//! has read it. A *snapshot* is here the leader's state at one record of the log: its consumers, timers and
//! dead letters, but not its events. `next`, in both, is the sequence after the last event. A *term* lasts
//! from one election to the next, and its *ballot* orders it among the terms. To *move a stream aside* is to
//! keep its files under another name, and start an empty replica.

use std::ops::Range;

use bytes::Bytes;
use disruptor_engine::Sequence;
use disruptor_engine::replica::{Batch, Progress, SavedState};

use super::copy::{Outcome, StreamCopy};
use super::node::Next;
use super::record::{Record, unpack_events};
use super::rpc::{Ask, Rpc};
use super::snapshot::{Snapshot, download};
use crate::Error;
use crate::replication::checkpoint::term::{Divergence, MIN_QUORUM_VOTERS};
use crate::replication::consumers::Letters;

/// How many events are compared at each step of the search for the first difference.
const PROBE_EVENTS: Sequence = 16;

/// The result of a step.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// There is more to fetch.
    Unfinished,
    Joined,
    /// The stream must be closed for this change to its files.
    ReopenAfter(Next),
    /// The events of the leader of the term with this id differ from the acknowledged events on this replica.
    Diverged(u64, Divergence),
}

/// Events with consecutive sequences, as the leader has sent them.
struct Page {
    first: Sequence,
    lengths: Vec<u32>,
    bytes: Bytes,
}

/// What becomes of a replica's own events when it joins a leader.
enum OwnEvents {
    /// The leader has them all.
    Keep,
    /// Those that the leader lacks may be discarded.
    Truncate,
    /// The leader lacks some that must not be erased.
    MoveAside,
    /// The leader lacks some that are known to be acknowledged.
    Diverged,
}

impl StreamCopy<'_> {
    /// Returns the error for a catch-up that can't continue now. The standby retries after a later heartbeat.
    fn retry_later(&self) -> Error {
        Error::Gap { next: self.checkpoint.next }
    }

    /// Takes one step of catching up with the leader. The first step fetches a snapshot of the leader's
    /// state. Later steps copy the events up to that snapshot, store its dead letters, and finally apply the
    /// rest.
    pub(super) async fn take_catch_up_step(&mut self, rpc: &Rpc, own_name: &str) -> Result<Step, Error> {
        let Some(mut snapshot) = self.snapshot.take() else { return self.begin_join(rpc, own_name).await };
        if self.checkpoint.next != snapshot.next {
            return self.copy_events(rpc, snapshot).await;
        }
        // All events are copied. The dead letters come in pages. While another page follows, store the
        // current page and fetch the next one. `finish_join` stores the last page.
        if let Some(from) = snapshot.next_letter
            && let Some(term_snapshot) = &mut snapshot.term
        {
            let term_id = term_snapshot.term.id;
            let page = &mut term_snapshot.dead_letters;
            snapshot.next_letter = self.store_and_fetch_letters(rpc, term_id, page, from).await?;
            self.snapshot = Some(snapshot);
            return Ok(Step::Unfinished);
        }
        self.finish_join(snapshot)?;
        Ok(Step::Joined)
    }

    /// Stores the dead letters in `page`, and then refills `page` from the leader, starting at letter number
    /// `from`. Returns the number of the first letter after the new page, or `None` if the leader has no more
    /// letters.
    async fn store_and_fetch_letters(
        &mut self,
        rpc: &Rpc,
        term: u64,
        page: &mut Vec<Vec<u8>>,
        from: Sequence,
    ) -> Result<Option<Sequence>, Error> {
        for letter in page.iter() {
            self.add_dead_letter(letter)?;
        }
        let response = download(rpc, &Ask::DeadLetters { term, from }).await;
        let Some(response) = response else { return Err(self.retry_later()) };
        let letters: Letters = postcard::from_bytes(&response).map_err(|_| self.retry_later())?;
        *page = letters.stored;
        let page_end = from + page.len() as Sequence;
        Ok(letters.has_more.then_some(page_end))
    }

    /// Fetches the next page of the leader's events before `snapshot.next`, and stores it in this replica.
    async fn copy_events(&mut self, rpc: &Rpc, snapshot: Snapshot) -> Result<Step, Error> {
        let from = self.checkpoint.next;
        let Page { first, lengths, bytes } = self.fetch_page(rpc, &snapshot, from..snapshot.next).await?;
        let has_leader_removed_events = from < first && first <= snapshot.next;
        if has_leader_removed_events {
            // The leader's retention has removed `from..first`, so start again with an empty replica at
            // `first`.
            return Ok(Step::ReopenAfter(Next::ResetToEmpty { first }));
        }
        let continues_replica = first == from && !lengths.is_empty();
        if !continues_replica {
            return Err(self.retry_later());
        }
        match self.compare_and_append(first, &lengths, &bytes)? {
            Outcome::Accepted => self.checkpoint.next = first + lengths.len() as Sequence,
            // An acknowledged event differs. The retry begins with a new snapshot, and searches for the first
            // difference again.
            Outcome::Rejected => return Err(self.retry_later()),
            // An unacknowledged event differs.
            Outcome::MustTruncateAt(end) => return Ok(Step::ReopenAfter(Next::TruncateAt(end))),
        }
        // The next step goes on with this snapshot. After an early return above, it fetches a new one.
        self.snapshot = Some(snapshot);
        Ok(Step::Unfinished)
    }

    /// Fetches a snapshot, compares this replica's events with the leader's, and returns what must happen
    /// next. If the leader has all of this replica's events, the replica accepts the leader's term.
    async fn begin_join(&mut self, rpc: &Rpc, own_name: &str) -> Result<Step, Error> {
        let Some(snapshot) = Snapshot::fetch(rpc).await else { return Err(self.retry_later()) };
        if !self.may_follow(&snapshot) {
            return Err(self.retry_later());
        }
        let own_end = self.replica.next_sequence();
        let common = self.common_end(rpc, &snapshot).await?;
        match self.judge_own_events(common, own_end) {
            OwnEvents::Keep => {
                self.plan_copy(common, &snapshot);
                self.accept_snapshot(snapshot)?;
                Ok(Step::Unfinished)
            }
            OwnEvents::Truncate => {
                self.plan_copy(common, &snapshot);
                // `plan_copy` has set `needs_snapshot`, so the join begins again after the truncation.
                Ok(Step::ReopenAfter(Next::TruncateAt(common)))
            }
            // `ResetToEmpty` keeps the old files under another name.
            OwnEvents::MoveAside => Ok(Step::ReopenAfter(Next::ResetToEmpty { first: 0 })),
            OwnEvents::Diverged => Ok(self.step_after_divergence(common, snapshot, own_name)),
        }
    }

    /// Decides what becomes of this replica's events, which end at `own_end`. The events below `common` match
    /// the leader's.
    fn judge_own_events(&self, common: Sequence, own_end: Sequence) -> OwnEvents {
        let has_extra_events = common < own_end;
        // A stream that has events but has never had a leader wasn't replicated until this join.
        let was_local_stream = self.checkpoint.leader.is_none() && own_end > 0;
        if has_extra_events && was_local_stream {
            // These events were never replicated, so this may be their only copy.
            OwnEvents::MoveAside
        } else if common < self.acknowledged_end() {
            // The leader lacks events that are known to be acknowledged.
            OwnEvents::Diverged
        } else if !has_extra_events {
            OwnEvents::Keep
        } else if self.may_have_acknowledged_alone() {
            // The extra events aren't known to be acknowledged, but they may be, so don't erase them.
            OwnEvents::MoveAside
        } else {
            OwnEvents::Truncate
        }
    }

    /// Whether this replica may have acknowledged events that no other replica has.
    fn may_have_acknowledged_alone(&self) -> bool {
        // Even with `quorum` consistency, a leader of fewer than three voters can acknowledge events alone.
        // After a crash, that leader doesn't know which events it has acknowledged.
        self.is_quorum && self.checkpoint.is_leader() && self.checkpoint.voters().len() < MIN_QUORUM_VOTERS
    }

    /// Records in the checkpoint that this replica is catching up from a snapshot, and which event to copy
    /// next. The replica already has the leader's events below `common`.
    fn plan_copy(&mut self, common: Sequence, snapshot: &Snapshot) {
        // The copying ends at `snapshot.next`. If `common` is beyond that end, nothing is left to copy.
        self.checkpoint.next = common.min(snapshot.next);
        self.checkpoint.needs_snapshot = true;
    }

    /// Adopts the snapshot's timers, leader and term, and keeps the snapshot for the next steps of the
    /// catch-up.
    fn accept_snapshot(&mut self, snapshot: Snapshot) -> Result<(), Error> {
        // Add the timers before any event is copied, because a copied event may show that a timer has fired.
        self.replica.add_timers(&snapshot.timers)?;
        let term = snapshot.term.as_ref().map(|term_snapshot| &term_snapshot.term);
        self.checkpoint.accept(snapshot.leader.clone(), term.cloned());
        self.snapshot = Some(snapshot);
        Ok(())
    }

    /// Returns the next step after finding that this replica's acknowledged events differ from the leader's,
    /// beginning at the sequence `from`. That is normally `Diverged`, with the id of the leader's term.
    fn step_after_divergence(&self, from: Sequence, snapshot: Snapshot, own_name: &str) -> Step {
        let nodes = [own_name.to_owned(), snapshot.leader.map(|leader| leader.node).unwrap_or_default()];
        let divergence = Divergence { nodes, from, ballot: self.checkpoint.accepted_ballot() };
        let leader_term = snapshot.term.map(|term_snapshot| term_snapshot.term);
        match leader_term {
            Some(term) if divergence.is_resolved_by(term.ballot) => {
                // An operator has already chosen the leader's events over this replica's.
                Step::ReopenAfter(Next::ResetToEmpty { first: 0 })
            }
            Some(term) => Step::Diverged(term.id, divergence),
            // A leader that runs an older release sends no term, so use 0 as the term's id.
            None => Step::Diverged(0, divergence),
        }
    }

    /// Whether this replica may follow the leader that has sent `snapshot`. The sender could be a former
    /// leader that still responds.
    fn may_follow(&self, snapshot: &Snapshot) -> bool {
        let Some(theirs) = &snapshot.term else {
            // A leader that runs an older release sends no term. Follow that leader unless its epoch or its
            // events are behind this replica's checkpoint.
            let epoch = snapshot.leader.as_ref().map_or(0, |leader| leader.epoch);
            return epoch >= self.checkpoint.epoch() && snapshot.next >= self.checkpoint.next;
        };
        let is_accepted_term = theirs.term.id == self.checkpoint.term_id();
        if is_accepted_term {
            return true;
        }
        let is_later_term = theirs.term.ballot > self.checkpoint.accepted_ballot();
        if !is_later_term {
            return false;
        }
        let is_accepted_by_majority = theirs.is_established;
        is_accepted_by_majority || self.may_accept_before_majority(&theirs.term)
    }

    /// Returns the sequence below which this replica has the same events as the leader.
    ///
    /// This is a binary search. Each event includes its publication time, so after the first difference, the
    /// two streams never match again. If a few events match, all earlier events therefore match too.
    async fn common_end(&mut self, rpc: &Rpc, snapshot: &Snapshot) -> Result<Sequence, Error> {
        // `unknown` is the range that is left to search. The events below it match, and the event at
        // `unknown.end` differs or is missing.
        let mut unknown = self.comparable_events(snapshot)?;
        // Each probe compares the few events before `probe_end`. The first probe is at the very end: if those
        // events match, the search is over.
        let mut probe_end = unknown.end;
        while !unknown.is_empty() {
            let probe_start = unknown.start.max(probe_end - PROBE_EVENTS);
            match self.compare_events(rpc, snapshot, probe_start..probe_end).await? {
                Some(difference) => unknown.end = difference,
                None => unknown.start = probe_end,
            }
            // Go on in the middle, rounded up so that the next probe isn't empty.
            let unknown_events = unknown.end - unknown.start;
            let half_rounded_up = (unknown_events + 1) / 2;
            probe_end = unknown.start + half_rounded_up;
        }
        Ok(unknown.end)
    }

    /// Returns the range of the events that this replica has, cut off where the leader's events end.
    fn comparable_events(&self, snapshot: &Snapshot) -> Result<Range<Sequence>, Error> {
        // A leader that runs an older release doesn't say where its events end, so use the snapshot's end.
        let leader_end = snapshot.term.as_ref().map_or(snapshot.next, |term_snapshot| term_snapshot.end);
        let end = self.replica.next_sequence().min(leader_end);
        let start = self.stream.first_sequence()?.min(end);
        Ok(start..end)
    }

    /// Fetches the leader's events in this range, and returns the first that differs from this replica's.
    async fn compare_events(
        &mut self,
        rpc: &Rpc,
        snapshot: &Snapshot,
        events: Range<Sequence>,
    ) -> Result<Option<Sequence>, Error> {
        let mut batch = Batch::default();
        let mut from = events.start;
        while from < events.end {
            let Page { first, lengths, bytes } = self.fetch_page(rpc, snapshot, from..events.end).await?;
            unpack_events(&mut batch, first, &lengths, &bytes);
            if let Some(difference) = self.first_difference(&batch)? {
                return Ok(Some(difference));
            }
            if lengths.is_empty() {
                // The leader's retention has removed the rest of the range, which counts as matching.
                break;
            }
            from = batch.end();
        }
        Ok(None)
    }

    /// Fetches one page of the leader's events in this range. The page may end before the range does, and
    /// begins later if the leader's retention has removed the first events.
    async fn fetch_page(
        &self,
        rpc: &Rpc,
        snapshot: &Snapshot,
        Range { start: from, end: to }: Range<Sequence>,
    ) -> Result<Page, Error> {
        let response = match &snapshot.term {
            Some(theirs) => {
                let ask = Ask::Stored { term: theirs.term.id, from, to };
                download(rpc, &ask).await.map(Bytes::from)
            }
            // A leader that runs an older release sends no term, and can't be asked to stop at `to`.
            None => rpc.ask(&Ask::Events { from }).await,
        };
        let Some(response) = response else { return Err(self.retry_later()) };
        let Record::Events { first, mut lengths, bytes } = Record::decode(&response)? else {
            return Err(self.retry_later());
        };
        // Drop any events from `to` on. Their bytes stay in `bytes`, but only `lengths` says what is read.
        let max_events = (to - first).max(0) as usize;
        lengths.truncate(max_events);
        Ok(Page { first, lengths, bytes })
    }

    /// Applies the rest of a snapshot, once its events are stored. The rest is the consumers' states, the
    /// last page of dead letters, and the consumers' progress.
    fn finish_join(&mut self, snapshot: Snapshot) -> Result<(), Error> {
        let progress: Vec<Progress> = snapshot.progress.into_iter().map(Into::into).collect();
        self.replace_consumers(&progress)?;
        if let Some(names) = &snapshot.consumers {
            self.remove_groups_and_notes_except(names)?;
        }
        for (consumer, next, bytes) in snapshot.states {
            self.replica.save_state(&SavedState { consumer, next, bytes })?;
        }
        if let Some(term_snapshot) = &snapshot.term {
            for letter in &term_snapshot.dead_letters {
                self.add_dead_letter(letter)?;
            }
        }
        // Write the progress last, so that no consumer's position passes a dead letter that the replica
        // lacks.
        for consumer_progress in &progress {
            self.replica.apply(consumer_progress)?;
        }
        // The snapshot was taken at this record of the replicated log. The replica goes on reading after it.
        let snapshot_record = snapshot.log;
        self.checkpoint.last_record = snapshot_record;
        self.checkpoint.checksum = snapshot.term.and_then(|term_snapshot| term_snapshot.checksum);
        self.checkpoint.is_interrupted = snapshot.is_interrupted;
        self.checkpoint.needs_snapshot = false;
        Ok(())
    }

    /// Replaces the consumers' positions in the checkpoint with the leader's. A consumer that the checkpoint
    /// had, and that the leader lacks, is also removed from the stream.
    fn replace_consumers(&mut self, progress: &[Progress]) -> Result<(), Error> {
        let positions = progress.iter().map(|it| (it.consumer.clone(), it.position)).collect();
        let before = std::mem::replace(&mut self.checkpoint.positions, positions);
        for consumer in before.keys() {
            if !self.checkpoint.positions.contains_key(consumer) {
                self.replica.remove_consumer(consumer)?;
            }
        }
        Ok(())
    }
}
