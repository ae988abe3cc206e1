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

use super::copy::{StreamCopy, Taken};
use super::node::Next;
use super::record::{Record, fill};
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
    More,
    Joined,
    /// The stream's files must be modified first.
    After(Next),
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

    /// Takes one step of catching up with the leader. The steps fetch a snapshot, then the events up to that
    /// snapshot, then the remaining pages of dead letters, and finally apply the snapshot.
    pub(super) async fn join(&mut self, rpc: &Rpc, own_name: &str) -> Result<Step, Error> {
        let Some(mut snapshot) = self.snapshot.take() else { return self.begin_join(rpc, own_name).await };
        if self.checkpoint.next != snapshot.next {
            return self.copy_events(rpc, snapshot).await;
        }
        // The events are complete. The snapshot's `term` carries one page of dead letters, which isn't on the
        // disk yet. `next_letter` is set while the leader has further pages.
        if let Some(from) = snapshot.next_letter
            && let Some(theirs) = &mut snapshot.term
        {
            snapshot.next_letter =
                self.turn_letter_page(rpc, theirs.term.id, &mut theirs.dead_letters, from).await?;
            self.snapshot = Some(snapshot);
            return Ok(Step::More);
        }
        self.finish_join(snapshot)?;
        Ok(Step::Joined)
    }

    /// Stores a snapshot's `page` of dead letters, and replaces it with the leader's next page, which begins
    /// at the number `from`. Returns where the page after that begins, or `None` if there is none.
    async fn turn_letter_page(
        &mut self,
        rpc: &Rpc,
        term: u64,
        page: &mut Vec<Vec<u8>>,
        from: Sequence,
    ) -> Result<Option<Sequence>, Error> {
        // A snapshot holds one page at a time, so store that page before fetching the next.
        for letter in page.iter() {
            self.add_dead_letter(letter)?;
        }
        let response = download(rpc, &Ask::DeadLetters { term, from }).await;
        let next: Letters =
            response.and_then(|it| postcard::from_bytes(&it).ok()).ok_or_else(|| self.retry_later())?;
        *page = next.stored;
        Ok(next.has_more.then_some(from + page.len() as Sequence))
    }

    /// Fetches and stores the next page of the events up to the snapshot. The snapshot is kept for the next
    /// step only if the result is `More`.
    async fn copy_events(&mut self, rpc: &Rpc, snapshot: Snapshot) -> Result<Step, Error> {
        let from = self.checkpoint.next;
        let Page { first, lengths, bytes } = self.fetch(rpc, &snapshot, from..snapshot.next).await?;
        if first > from && first <= snapshot.next {
            // The leader's retention has removed the events before `first`, so start an empty replica there.
            return Ok(Step::After(Next::Reset(first)));
        }
        let continues_replica = first == from && !lengths.is_empty();
        if !continues_replica {
            return Err(self.retry_later());
        }
        // `take_events` compares the events that this replica already has, and appends the others.
        match self.take_events(first, &lengths, &bytes)? {
            Taken::Yes => self.checkpoint.next = first + lengths.len() as Sequence,
            // An acknowledged event differs. The retry begins with a new snapshot, and searches for the first
            // difference again.
            Taken::Foreign => return Err(self.retry_later()),
            // An unacknowledged event differs, so the stream must be truncated first.
            Taken::After(next) => return Ok(Step::After(next)),
        }
        self.snapshot = Some(snapshot);
        Ok(Step::More)
    }

    /// Fetches a snapshot, compares this replica's events with the leader's, and returns what must happen
    /// next. If the leader has all of this replica's events, the replica accepts the leader's term.
    async fn begin_join(&mut self, rpc: &Rpc, own_name: &str) -> Result<Step, Error> {
        let snapshot =
            Snapshot::fetch(rpc).await.filter(|it| self.may_follow(it)).ok_or_else(|| self.retry_later())?;
        let own_end = self.replica.next_sequence();
        let common = self.common_end(rpc, &snapshot).await?;
        match self.judge_own_events(common, own_end) {
            OwnEvents::Keep => {
                self.plan_copy(common, &snapshot);
                self.accept_snapshot(snapshot)?;
                Ok(Step::More)
            }
            OwnEvents::Truncate => {
                self.plan_copy(common, &snapshot);
                // Truncate the stream at `common`. The checkpoint asks for a snapshot, so the join then
                // begins again.
                Ok(Step::After(Next::Cut(common)))
            }
            // `Reset` moves the stream aside, and starts an empty replica at sequence 0.
            OwnEvents::MoveAside => Ok(Step::After(Next::Reset(0))),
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
        } else if common < self.promised() {
            // The leader lacks events that are known to be acknowledged.
            OwnEvents::Diverged
        } else if !has_extra_events {
            OwnEvents::Keep
        } else if self.may_have_acknowledged_alone() {
            // The extra events may be acknowledged, although `promised` doesn't cover them.
            OwnEvents::MoveAside
        } else {
            OwnEvents::Truncate
        }
    }

    /// Whether this replica may have acknowledged events that no other replica has. A former leader with
    /// fewer than three voters may have, and after a crash it doesn't know which ones.
    fn may_have_acknowledged_alone(&self) -> bool {
        self.is_quorum && self.checkpoint.is_leader() && self.checkpoint.voters().len() < MIN_QUORUM_VOTERS
    }

    /// Notes in the checkpoint that a snapshot is needed, and where the copying of events begins. The replica
    /// already has the events below `common`. If these reach past the snapshot, no event is copied.
    fn plan_copy(&mut self, common: Sequence, snapshot: &Snapshot) {
        self.checkpoint.next = common.min(snapshot.next);
        self.checkpoint.needs_snapshot = true;
    }

    /// Takes over the snapshot's timers, leader and term, and keeps the snapshot for the next steps. The
    /// timers must be stored before the events are copied, because those events may show that a timer has
    /// fired.
    fn accept_snapshot(&mut self, snapshot: Snapshot) -> Result<(), Error> {
        self.replica.add_timers(&snapshot.timers)?;
        let term = snapshot.term.as_ref().map(|it| &it.term);
        self.checkpoint.accept(snapshot.leader.clone(), term.cloned());
        self.snapshot = Some(snapshot);
        Ok(())
    }

    /// Returns the next step when acknowledged events differ from the leader's, beginning at `from`.
    fn step_after_divergence(&self, from: Sequence, snapshot: Snapshot, own_name: &str) -> Step {
        let nodes = [own_name.to_owned(), snapshot.leader.map(|leader| leader.node).unwrap_or_default()];
        let divergence = Divergence { nodes, from, ballot: self.checkpoint.ballot() };
        match snapshot.term {
            // An operator has resolved the divergence, so this replica may start again empty, at sequence 0.
            Some(theirs) if divergence.is_resolved_by(theirs.term.ballot) => Step::After(Next::Reset(0)),
            Some(theirs) => Step::Diverged(theirs.term.id, divergence),
            // A leader of an earlier release sends no term. The id 0 stands for none.
            None => Step::Diverged(0, divergence),
        }
    }

    /// Whether the snapshot comes from a leader that this replica may follow. This must be checked because a
    /// former leader may still respond.
    fn may_follow(&self, snapshot: &Snapshot) -> bool {
        let Some(theirs) = &snapshot.term else {
            // A leader of an earlier release sends no term. It must not be behind this replica's checkpoint.
            let epoch = snapshot.leader.as_ref().map_or(0, |leader| leader.epoch);
            return epoch >= self.checkpoint.epoch() && snapshot.next >= self.checkpoint.next;
        };
        let is_accepted_term = theirs.term.id == self.checkpoint.term_id();
        if is_accepted_term {
            return true;
        }
        let is_later_term = theirs.term.ballot > self.checkpoint.ballot();
        if !is_later_term {
            return false;
        }
        // Follow the later term if a majority has accepted it. Before that, follow it only if this replica
        // isn't ahead of where the term's leader was at its election, which `is_admitted_by` checks.
        theirs.is_established || self.is_admitted_by(&theirs.term)
    }

    /// Returns the sequence up to which this replica has the same events as the leader.
    ///
    /// Each event includes its publication time, so histories that have diverged never match again. A binary
    /// search therefore works: if a few events match, so do all before them.
    async fn common_end(&mut self, rpc: &Rpc, snapshot: &Snapshot) -> Result<Sequence, Error> {
        // The events below `unknown.start` match. The event at `unknown.end` differs or is missing.
        let mut unknown = self.comparable_events(snapshot)?;
        // Begin with the last few events. If they match, the search is over.
        let mut probe_end = unknown.end;
        while !unknown.is_empty() {
            let probe_start = unknown.start.max(probe_end - PROBE_EVENTS);
            match self.compare_events(rpc, snapshot, probe_start..probe_end).await? {
                Some(difference) => unknown.end = difference,
                None => unknown.start = probe_end,
            }
            // Go on in the middle, rounded up so that the next probe isn't empty.
            probe_end = unknown.start + (unknown.end - unknown.start + 1) / 2;
        }
        Ok(unknown.end)
    }

    /// Returns the sequences of this replica's events, without those beyond the leader's end.
    fn comparable_events(&self, snapshot: &Snapshot) -> Result<Range<Sequence>, Error> {
        // A leader of an earlier release doesn't say where its events end, so use the snapshot's end.
        let leader_end = snapshot.term.as_ref().map_or(snapshot.next, |it| it.end);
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
            let Page { first, lengths, bytes } = self.fetch(rpc, snapshot, from..events.end).await?;
            // Replace the batch's events with all events of the page.
            let keep_from = first;
            fill(&mut batch, first, &lengths, &bytes, keep_from);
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
    async fn fetch(
        &self,
        rpc: &Rpc,
        snapshot: &Snapshot,
        Range { start: from, end: to }: Range<Sequence>,
    ) -> Result<Page, Error> {
        let response = match &snapshot.term {
            Some(it) => download(rpc, &Ask::Stored { term: it.term.id, from, to }).await.map(Into::into),
            // A leader of an earlier release sends no term, and can't be asked to stop at `to`.
            None => rpc.ask(&Ask::Events { from }).await,
        };
        let Record::Events { first, mut lengths, bytes } =
            Record::decode(&response.ok_or_else(|| self.retry_later())?)?
        else {
            return Err(self.retry_later());
        };
        // Drop any events from `to` on. Their bytes stay in `bytes`, but only `lengths` says what is read.
        let max_events = (to - first).max(0) as usize;
        lengths.truncate(max_events);
        Ok(Page { first, lengths, bytes })
    }

    /// Applies the rest of a snapshot once its events are stored: the consumers' states, the last page of
    /// dead letters, and the positions. The checkpoint then continues in the log after the snapshot's record.
    fn finish_join(&mut self, snapshot: Snapshot) -> Result<(), Error> {
        let progress: Vec<Progress> = snapshot.progress.into_iter().map(Into::into).collect();
        self.replace_consumers(&progress)?;
        for (consumer, next, bytes) in snapshot.states {
            self.replica.save_state(&SavedState { consumer, next, bytes })?;
        }
        for letter in snapshot.term.iter().flat_map(|it| &it.dead_letters) {
            self.add_dead_letter(letter)?;
        }
        // Positions are written last, so that none passes a dead letter that the replica lacks.
        for progress in &progress {
            self.replica.apply(progress)?;
        }
        self.checkpoint.log = snapshot.log;
        self.checkpoint.checksum = snapshot.term.and_then(|it| it.checksum);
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
