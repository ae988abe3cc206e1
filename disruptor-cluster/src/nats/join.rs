//! Catches a replica up directly from the leader. This is needed if the replica is too far behind for the
//! log, or if the log was rebuilt.
//!
//! The replica compares its events with the leader's, discards those that differ, and fetches the rest. It
//! never discards an acknowledged event by itself: it reports a divergence, or moves its stream aside.
//!
//! The checkpoint says that a snapshot is needed until the last step, so a restart begins again. Positions
//! are written last, so that none passes an event or a dead letter that the replica lacks.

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

impl StreamCopy<'_> {
    /// Returns the error for a catch-up that can't continue now. The standby retries after a later heartbeat.
    fn gap(&self) -> Error {
        Error::Gap { next: self.checkpoint.next }
    }

    /// Takes one step of catching up with the leader. The steps fetch a snapshot, then the events up to that
    /// snapshot, then the remaining pages of dead letters, and finally apply the snapshot.
    pub(super) async fn join(&mut self, rpc: &Rpc, own_name: &str) -> Result<Step, Error> {
        let Some(mut snapshot) = self.snapshot.take() else { return self.begin_join(rpc, own_name).await };
        if self.checkpoint.next != snapshot.next {
            return self.copy_events(rpc, snapshot).await;
        }
        let Some((next_letter, theirs)) = snapshot.next_letter.zip(snapshot.term.as_mut()) else {
            return self.finish_join(snapshot).map(|()| Step::Joined);
        };
        // The snapshot holds one page of dead letters at a time, so store that page before fetching the next.
        for letter in &theirs.dead_letters {
            self.add_dead_letter(letter)?;
        }
        let response = download(rpc, &Ask::DeadLetters { term: theirs.term.id, from: next_letter }).await;
        let page: Letters =
            response.and_then(|it| postcard::from_bytes(&it).ok()).ok_or_else(|| self.gap())?;
        snapshot.next_letter = page.has_more.then_some(next_letter + page.stored.len() as Sequence);
        theirs.dead_letters = page.stored;
        self.snapshot = Some(snapshot);
        Ok(Step::More)
    }

    /// Fetches and stores the next page of the events up to the snapshot. The snapshot is kept for the next
    /// step only if the result is `More`.
    async fn copy_events(&mut self, rpc: &Rpc, snapshot: Snapshot) -> Result<Step, Error> {
        let from = self.checkpoint.next;
        let Page { first, lengths, bytes } = self.fetch(rpc, &snapshot, from..snapshot.next).await?;
        // The leader's retention has removed the events that would continue this replica.
        if first > from && first <= snapshot.next {
            return Ok(Step::After(Next::Reset(first)));
        }
        if first != from || lengths.is_empty() {
            return Err(self.gap());
        }
        match self.take_events(first, &lengths, &bytes)? {
            Taken::Yes => self.checkpoint.next = first + lengths.len() as Sequence,
            Taken::Foreign => return Err(self.gap()),
            Taken::After(next) => return Ok(Step::After(next)),
        }
        self.snapshot = Some(snapshot);
        Ok(Step::More)
    }

    /// Fetches a snapshot, and finds out which of this replica's events the leader has too. If the leader has
    /// them all, the replica accepts the leader's term, and the result is `More`. Otherwise the result asks
    /// for a truncation or a reset, or reports that acknowledged events differ.
    async fn begin_join(&mut self, rpc: &Rpc, own_name: &str) -> Result<Step, Error> {
        let snapshot =
            Snapshot::fetch(rpc).await.filter(|it| self.may_follow(it)).ok_or_else(|| self.gap())?;
        let own_end = self.replica.next_sequence();
        let term = snapshot.term.as_ref().map(|it| &it.term);
        let common = self.common_end(rpc, &snapshot).await?;
        let has_extra_events = common < own_end;
        let was_local_stream = self.checkpoint.leader.is_none() && own_end > 0;
        if has_extra_events && was_local_stream {
            return Ok(Step::After(Next::Reset(0)));
        }
        if common < self.promised() {
            // The histories have diverged. Only an operator's resolve lets this replica give up its events.
            let nodes = [own_name.to_owned(), snapshot.leader.map(|leader| leader.node).unwrap_or_default()];
            let divergence = Divergence { nodes, from: common, ballot: self.checkpoint.ballot() };
            if term.is_some_and(|it| divergence.is_resolved_by(it.ballot)) {
                return Ok(Step::After(Next::Reset(0)));
            }
            return Ok(Step::Diverged(term.map_or(0, |term| term.id), divergence));
        }
        // With fewer than three voters, a former leader may have acknowledged events that no other replica
        // has. After a crash, it doesn't know which ones. Move its stream aside instead of truncating it.
        let may_be_acknowledged = self.is_quorum
            && self.checkpoint.is_leader()
            && self.checkpoint.voters().len() < MIN_QUORUM_VOTERS;
        if has_extra_events && may_be_acknowledged {
            return Ok(Step::After(Next::Reset(0)));
        }
        self.checkpoint.next = common.min(snapshot.next);
        self.checkpoint.needs_snapshot = true;
        if has_extra_events {
            return Ok(Step::After(Next::Cut(common)));
        }
        self.replica.add_timers(&snapshot.timers)?;
        self.checkpoint.accept(snapshot.leader.clone(), term.cloned());
        self.snapshot = Some(snapshot);
        Ok(Step::More)
    }

    /// Whether the snapshot comes from a leader that this replica may follow, which must be checked because a
    /// former leader may still respond. The leader's term must be the one that this replica has accepted, or
    /// a later one that a majority has accepted or that `is_admitted_by` allows.
    fn may_follow(&self, snapshot: &Snapshot) -> bool {
        // A leader of an earlier release sends no term.
        let Some(theirs) = &snapshot.term else {
            let epoch = snapshot.leader.as_ref().map_or(0, |leader| leader.epoch);
            return epoch >= self.checkpoint.epoch() && snapshot.next >= self.checkpoint.next;
        };
        theirs.term.id == self.checkpoint.term_id()
            || theirs.term.ballot > self.checkpoint.ballot()
                && (theirs.is_established || self.is_admitted_by(&theirs.term))
    }

    /// Returns the sequence up to which this replica has the same events as the leader. Each event includes
    /// its publication time, so histories that have diverged never match again.
    async fn common_end(&mut self, rpc: &Rpc, snapshot: &Snapshot) -> Result<Sequence, Error> {
        let leader_end = snapshot.term.as_ref().map_or(snapshot.next, |it| it.end);
        let mut high = self.replica.next_sequence().min(leader_end);
        let mut low = self.stream.first_sequence()?.min(high);
        // This is a binary search that compares a few events below `probe_end` at each step.
        // Invariant: the events below `low` match, and the event at `high` differs or is missing.
        let mut probe_end = high;
        while low < high {
            let probe_start = low.max(probe_end - PROBE_EVENTS);
            match self.compare_events(rpc, snapshot, probe_start..probe_end).await? {
                Some(difference) => high = difference,
                None => low = probe_end,
            }
            probe_end = low + (high - low + 1) / 2;
        }
        Ok(high)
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
            fill(&mut batch, first, &lengths, &bytes, first);
            if let Some(difference) = self.first_difference(&batch)? {
                return Ok(Some(difference));
            }
            // Events that the leader's retention has removed can't be compared.
            if lengths.is_empty() {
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
            None => rpc.ask(&Ask::Events { from }).await,
        };
        let Record::Events { first, mut lengths, bytes } =
            Record::decode(&response.ok_or_else(|| self.gap())?)?
        else {
            return Err(self.gap());
        };
        lengths.truncate((to - first).max(0) as usize);
        Ok(Page { first, lengths, bytes })
    }

    /// Applies the rest of a snapshot once its events are stored.
    fn finish_join(&mut self, snapshot: Snapshot) -> Result<(), Error> {
        let progress: Vec<Progress> = snapshot.progress.into_iter().map(Into::into).collect();
        let positions = progress.iter().map(|it| (it.consumer.clone(), it.position)).collect();
        let before = std::mem::replace(&mut self.checkpoint.positions, positions);
        for removed in before.keys().filter(|consumer| !self.checkpoint.positions.contains_key(*consumer)) {
            self.replica.remove_consumer(removed)?;
        }
        for (consumer, next, bytes) in snapshot.states {
            self.replica.save_state(&SavedState { consumer, next, bytes })?;
        }
        for letter in snapshot.term.iter().flat_map(|it| &it.dead_letters) {
            self.add_dead_letter(letter)?;
        }
        for progress in &progress {
            self.replica.apply(progress)?;
        }
        self.checkpoint.log = snapshot.log;
        self.checkpoint.checksum = snapshot.term.and_then(|it| it.checksum);
        self.checkpoint.is_interrupted = snapshot.is_interrupted;
        self.checkpoint.needs_snapshot = false;
        Ok(())
    }
}
