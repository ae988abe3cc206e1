//! What a leader proposes: the batches of its publishers, and what its consumers have done.
//!
//! Each proposal names the leader's vote, so openraft rejects it once the replica has lost that term. Any
//! rejection ends the leadership, because the stream has given out sequences that the log will never have.
//!
//! Events and consumers are proposed side by side, since positions and states refer only to committed events.
//! The consumers get one last turn after the last batch, so a successor finds everything that they have done.
//! A note is confirmed only once all that was gathered with it is committed.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use disruptor_engine::replica::NoteWatch;
use futures_util::TryFutureExt;
use futures_util::future::try_join;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::backlog::{Backlog, PART_BYTES};
use super::replica::Replica;
use crate::raft::formats::types::{Ballot, Change, Events, Types, Vote};
use crate::raft::storage::machine::Shared;
use crate::raft::transport::appends::BULK_BYTES;

/// Further events gather in the open batch. More batches in flight would only make each smaller.
///
/// A batch below [`BULK_BYTES`] travels alone. Most of its cost is fixed, so a second one would take more
/// processor time from the next batch than the overlap saves.
const MAX_IN_FLIGHT_BATCHES: usize = 2;

const MAX_IN_FLIGHT_BYTES: usize = 2 * PART_BYTES;

/// A smaller change counts as this much, which limits the number of changes in flight.
const MIN_CHANGE_BYTES: usize = PART_BYTES >> 8;

/// How often the progress of the consumers is proposed while they move.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// A proposal in flight. It completes once the proposal is committed or rejected.
type Flight = oneshot::Receiver<ClientWriteResult<Types>>;

/// Waits for the commit of the oldest proposal, and only then removes it, so that cancelling loses nothing.
async fn land<T>(flights: &mut VecDeque<(Flight, T)>) -> io::Result<T> {
    let Ok(Ok(_)) = (&mut flights[0].0).await else {
        return Err(io::Error::other("this server no longer leads"));
    };
    Ok(flights.pop_front().expect("it has landed").1)
}

impl Replica {
    /// Hands a change to openraft, and returns a future for its commit. openraft rejects the change if this
    /// replica no longer leads under `vote`.
    async fn propose(&self, vote: Ballot, change: Change) -> io::Result<Flight> {
        let (responder, flight) = ProgressResponder::complete_only();
        let write = self.raft.write(change).with_leader(Vote::from(vote).leader_id).responder(responder);
        write.await.map_err(io::Error::other)?;
        Ok(flight)
    }

    /// Proposes the stream's events and its consumers' changes, until the stream is closed and everything is
    /// committed. `consumers` names the consumers that the stream had when it began to lead.
    pub(crate) async fn propose_all(
        &self,
        vote: Ballot,
        consumers: Vec<String>,
        notes: NoteWatch,
    ) -> io::Result<()> {
        assert!(vote.is_won && vote.leader == self.id, "only an elected replica proposes");
        // `Begin` makes the followers undo what an earlier leader has done to the consumers but not
        // committed. There is no need to wait for its commit, because the log commits its entries in order.
        drop(self.propose(vote, Change::Begin(consumers)).await?);
        let events_ended = Notify::new();
        let events = self.propose_events(vote).map_ok(|()| events_ended.notify_one());
        try_join(events, self.propose_consumers(vote, notes, &events_ended)).await.map(drop)
    }

    /// Proposes the stream's batches, until the stream is closed and all of them are committed.
    async fn propose_events(&self, vote: Ballot) -> io::Result<()> {
        let mut flights = VecDeque::new();
        let mut max_flights = 1;
        while max_flights > 0 || !flights.is_empty() {
            let has_flights = !flights.is_empty();
            let has_room = flights.len() < max_flights;
            tokio::select! {
                biased;
                proposed_at = land(&mut flights), if has_flights => {
                    // The commit shows that a majority still followed this leader when it proposed the batch.
                    self.renew_lease(proposed_at?);
                    self.machine.wait_if_journal_lags().await;
                }
                taken = self.machine.stream.take(), if has_room => {
                    let Some(batches) = taken else {
                        max_flights = 0;
                        continue;
                    };
                    for batch in batches {
                        let change = Change::Events(Events(batch));
                        max_flights = if change.bytes() < BULK_BYTES { 1 } else { MAX_IN_FLIGHT_BATCHES };
                        let proposed_at = Instant::now();
                        flights.push_back((self.propose(vote, change).await?, proposed_at));
                    }
                }
            }
        }
        Ok(())
    }

    /// Proposes the consumers' changes and the stream's notes, in rounds. One more follows `events_ended`.
    async fn propose_consumers(
        &self,
        vote: Ballot,
        notes: NoteWatch,
        events_ended: &Notify,
    ) -> io::Result<()> {
        let stream = &self.machine.stream;
        // The backlog skips the dead letters that are in the log already.
        let mut backlog = Backlog::new(self.machine.state().applied.dead_letters);
        let mut proposed = None;
        let mut seen_end = 0;
        let mut interval = PROGRESS_INTERVAL;
        let mut is_last = false;
        loop {
            // Count first, or a note could be confirmed that was saved too late for this round.
            let saved_notes = notes.saved();
            let end = stream.committed();
            let current = Some((saved_notes, stream.consumers_version()));
            // Rounds become rarer while nothing happens. New events give the consumers something to do.
            let is_idle = (proposed, seen_end) == (current, end);
            interval = if is_idle { self.turns.idle_interval().min(2 * interval) } else { PROGRESS_INTERVAL };
            if proposed != current {
                backlog = self.propose_backlog(vote, backlog).await?;
                notes.confirm(saved_notes);
            }
            if is_last {
                return Ok(());
            }
            proposed = current;
            seen_end = end;
            tokio::select! {
                biased;
                () = events_ended.notified() => is_last = true,
                () = notes.wait(saved_notes) => {}
                () = self.machine.log.activity().proposals.notified(), if interval > PROGRESS_INTERVAL => {}
                () = tokio::time::sleep_until(self.turns.next_turn_at(interval)) => {}
            }
        }
    }

    /// Proposes everything that the consumers have done so far, and waits for its commit. Returns the emptied
    /// backlog, for the next call.
    async fn propose_backlog(&self, vote: Ballot, mut backlog: Backlog) -> io::Result<Backlog> {
        let mut flights = VecDeque::new();
        let mut bytes_in_flight = 0;
        loop {
            let fill = |machine: &Shared| machine.read(|source| backlog.fill(source)).map(|()| backlog);
            backlog = self.machine.unblock(fill).await?;
            while let Some(change) = backlog.ready.pop_front() {
                while bytes_in_flight >= MAX_IN_FLIGHT_BYTES {
                    bytes_in_flight -= land(&mut flights).await?;
                }
                let bytes = change.bytes().max(MIN_CHANGE_BYTES);
                bytes_in_flight += bytes;
                flights.push_back((self.propose(vote, change).await?, bytes));
            }
            if backlog.is_empty() {
                break;
            }
        }
        while !flights.is_empty() {
            land(&mut flights).await?;
        }
        Ok(backlog)
    }
}
