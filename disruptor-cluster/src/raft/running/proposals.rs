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

use disruptor_engine::Sequence;
use disruptor_engine::replica::NoteWatch;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::replica::Replica;
use crate::raft::formats::types::{Ballot, Change, Events, Part, Types, Vote};
use crate::raft::transport::appends::BULK_BYTES;
use crate::replication::backlog::Backlog;
use crate::replication::consumers::{StatePart, Update};

/// Further events gather in the open batch. More batches in flight would only make each smaller.
///
/// A batch below [`BULK_BYTES`] travels alone. Most of its cost is fixed, so a second one would take more
/// processor time from the next batch than the overlap saves.
const MAX_IN_FLIGHT_BATCHES: usize = 2;

/// A large state travels in chunks, a few at a time, so that events wait for little of it.
const PART_BYTES: usize = 256 << 10;
const MAX_IN_FLIGHT_BYTES: usize = 2 * PART_BYTES;

/// A smaller change counts as this much, which limits the number of changes in flight.
const MIN_CHANGE_BYTES: usize = PART_BYTES >> 8;

/// How often the progress of the consumers is proposed while they move.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

type Flight = oneshot::Receiver<ClientWriteResult<Types>>;

/// A batch in flight.
struct BatchFlight {
    flight: Flight,
    proposed: Instant,
}

/// A change of the consumers in flight.
struct ChangeFlight {
    flight: Flight,
    bytes: usize,
}

/// Shows whether the consumers may have done something.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Versions {
    saved_notes: u64,
    consumers: u64,
    /// New events give the consumers something to do.
    committed: Sequence,
}

/// Fails if openraft has rejected the proposal, or has stopped.
async fn wait_for_commit(flight: &mut Flight) -> io::Result<()> {
    match flight.await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(io::Error::other("this server no longer leads")),
    }
}

fn into_change(update: Update) -> Change {
    let part = |StatePart { consumer, next, offset, total, bytes }| Part {
        consumer,
        next,
        offset,
        total,
        bytes: bytes.into(),
    };
    match update {
        Update::Progress(consumers) => Change::Progress(consumers),
        Update::State(state) => Change::State(part(state)),
        Update::DeadLetter(letter) => Change::DeadLetter(part(letter)),
        Update::Removed(consumer) => Change::Removed(consumer),
    }
}

impl Replica {
    /// Hands a change to openraft, and returns a future for its commit. openraft rejects the change if this
    /// replica no longer leads under `vote`.
    async fn propose(&self, vote: Ballot, change: Change) -> io::Result<Flight> {
        let (responder, flight) = ProgressResponder::complete_only();
        let write = self.raft.write(change).with_leader(Vote::from(vote).leader_id).responder(responder);
        write.await.map(|()| flight).map_err(io::Error::other)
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
        // There is no need to wait for this commit, because the log commits its entries in order.
        drop(self.propose(vote, Change::Begin(consumers)).await?);
        // `propose_consumers` makes its last round once all events are committed.
        let events_committed = Notify::new();
        let events = async { self.propose_events(vote).await.map(|()| events_committed.notify_one()) };
        futures_util::future::try_join(events, self.propose_consumers(vote, notes, &events_committed))
            .await
            .map(drop)
    }

    /// Proposes the stream's batches, until the stream is closed and all of them are committed.
    async fn propose_events(&self, vote: Ballot) -> io::Result<()> {
        let mut flights = VecDeque::<BatchFlight>::new();
        let mut is_open = true;
        let mut max_flights = 1;
        while is_open || !flights.is_empty() {
            let has_flights = !flights.is_empty();
            let has_room = is_open && flights.len() < max_flights;
            tokio::select! {
                biased;
                committed = async { wait_for_commit(&mut flights[0].flight).await }, if has_flights => {
                    committed?;
                    let BatchFlight { proposed, .. } = flights.pop_front().expect("it has landed");
                    // The commit shows that a majority still followed this leader when it proposed the batch.
                    self.renew_lease(proposed);
                    self.machine.wait_for_journal().await;
                }
                batches = self.machine.stream.take(), if has_room => {
                    is_open = batches.is_some();
                    for batch in batches.into_iter().flatten() {
                        let change = Change::Events(Events(batch));
                        max_flights = if change.bytes() < BULK_BYTES { 1 } else { MAX_IN_FLIGHT_BATCHES };
                        let proposed = Instant::now();
                        let flight = self.propose(vote, change).await?;
                        flights.push_back(BatchFlight { flight, proposed });
                    }
                }
            }
        }
        Ok(())
    }

    /// Keeps proposing the consumers' changes, and confirms the saved notes once they are committed.
    /// Once `events_committed` is notified, this makes one last round and returns. Positions and states refer
    /// only to committed events, so they needn't wait for any batch.
    async fn propose_consumers(
        &self,
        vote: Ballot,
        notes: NoteWatch,
        events_committed: &Notify,
    ) -> io::Result<()> {
        let mut backlog = Backlog::new(self.machine.state().applied.dead_letters);
        let mut previous: Option<Versions> = None;
        let mut is_last_round = false;
        let mut interval = PROGRESS_INTERVAL;
        loop {
            let current = Versions {
                saved_notes: notes.saved(),
                consumers: self.machine.stream.consumers_version(),
                committed: self.machine.stream.committed(),
            };
            let has_changes_to_propose = previous
                .is_none_or(|it| it.saved_notes != current.saved_notes || it.consumers != current.consumers);
            let is_idle = previous == Some(current);
            previous = Some(current);
            if has_changes_to_propose {
                backlog = self.propose_backlog(vote, backlog).await?;
                assert!(backlog.is_empty(), "a note is confirmed only after its commit");
                notes.confirm(current.saved_notes);
            }
            if is_last_round {
                return Ok(());
            }
            // The interval doubles for as long as nothing happens.
            interval =
                if is_idle { (2 * interval).min(self.turns.idle_interval()) } else { PROGRESS_INTERVAL };
            tokio::select! {
                biased;
                () = events_committed.notified() => is_last_round = true,
                () = notes.wait(current.saved_notes) => {}
                // Any activity in the log cuts a lengthened interval short.
                () = self.machine.log.activity().proposals.notified(), if interval > PROGRESS_INTERVAL => {}
                () = tokio::time::sleep_until(self.turns.next(interval)) => {}
            }
        }
    }

    /// Proposes everything that the consumers have done so far, and waits for its commit. Returns the emptied
    /// backlog, for the next call.
    async fn propose_backlog(&self, vote: Ballot, mut backlog: Backlog) -> io::Result<Backlog> {
        let mut flights = VecDeque::<ChangeFlight>::new();
        loop {
            let filling = self.machine.unblock(|machine| {
                // Unlike a log on NATS, Raft's log takes states of any size.
                let log_retention_bytes = u64::MAX;
                let filled = machine.read(|source| match backlog.is_empty() {
                    true => backlog.gather(source, PART_BYTES, log_retention_bytes),
                    false => backlog.refill(source, PART_BYTES),
                });
                filled.map(|()| backlog)
            });
            backlog = filling.await?;
            // The updates refer only to committed events, so none has to wait for events to reach the log.
            let events_in_log = Sequence::MAX;
            while let Some(change) = backlog.take(events_in_log).map(into_change) {
                while flights.iter().map(|it| it.bytes).sum::<usize>() >= MAX_IN_FLIGHT_BYTES {
                    wait_for_commit(&mut flights[0].flight).await?;
                    flights.pop_front();
                }
                let bytes = change.bytes().max(MIN_CHANGE_BYTES);
                flights.push_back(ChangeFlight { flight: self.propose(vote, change).await?, bytes });
            }
            if backlog.is_empty() {
                for ChangeFlight { flight, .. } in &mut flights {
                    wait_for_commit(flight).await?;
                }
                return Ok(backlog);
            }
        }
    }
}
