//! What a leader proposes: the batches of its publishers, and what its consumers have done.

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
use crate::nats::record::{Extension, Record, StatePart};
use crate::raft::formats::types::{Ballot, Change, Events, Part, Types, Vote};
use crate::replication::backlog::Backlog;

/// Further events gather in the open batch. More batches in flight would only make each smaller.
const MAX_IN_FLIGHT_BATCHES: usize = 2;

/// A smaller batch travels alone. Most of its cost is fixed, so a second one would take more processor time
/// from the next batch than the overlap saves.
pub(crate) const BULK_BYTES: usize = 8 << 10;

/// A large state travels in chunks, a few at a time, so that events wait for little of it.
const PART_BYTES: usize = 256 << 10;
const MAX_IN_FLIGHT_BYTES: usize = 2 * PART_BYTES;

/// How often the progress of the consumers is proposed while they move.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

type Flight = oneshot::Receiver<ClientWriteResult<Types>>;

async fn land(flight: &mut Flight) -> io::Result<()> {
    flight
        .await
        .ok()
        .and_then(Result::ok)
        .map(drop)
        .ok_or_else(|| io::Error::other("this server no longer leads"))
}

fn change(record: Record) -> Change {
    let part = |StatePart { consumer, next, offset, total, bytes }| Part {
        consumer,
        next,
        offset,
        total,
        bytes: bytes.into(),
    };
    match record {
        Record::Progress(consumers) => Change::Progress(consumers),
        Record::State(state) => Change::State(part(state)),
        Record::Extension(Extension::DeadLetter(letter)) => Change::DeadLetter(part(letter)),
        Record::Extension(Extension::Removed(consumer)) => Change::Removed(consumer),
        other => unreachable!("a backlog has no {other:?}"),
    }
}

impl Replica {
    async fn propose(&self, vote: Ballot, change: Change) -> io::Result<Flight> {
        let (responder, flight) = ProgressResponder::complete_only();
        let write = self.raft.write(change).with_leader(Vote::from(vote).leader_id).responder(responder);
        write.await.map(|()| flight).map_err(io::Error::other)
    }

    /// Proposes until the stream is closed and all of it is committed. `consumers` are those that the stream
    /// had when it began to lead.
    pub(crate) async fn propose_all(
        &self,
        vote: Ballot,
        consumers: Vec<String>,
        notes: NoteWatch,
    ) -> io::Result<()> {
        drop(self.propose(vote, Change::Begin(consumers)).await?);
        let is_drained = Notify::new();
        let events = async { self.propose_events(vote).await.map(|()| is_drained.notify_one()) };
        futures_util::future::try_join(events, self.propose_consumers(vote, notes, &is_drained))
            .await
            .map(drop)
    }

    async fn propose_events(&self, vote: Ballot) -> io::Result<()> {
        // Each with the time of its proposal.
        let mut flights = VecDeque::<(Flight, Instant)>::new();
        let (mut is_open, mut max_flights) = (true, 1);
        while is_open || !flights.is_empty() {
            let (has_flights, has_room) = (!flights.is_empty(), is_open && flights.len() < max_flights);
            tokio::select! {
                biased;
                landed = async { land(&mut flights[0].0).await }, if has_flights => {
                    landed?;
                    let (_, proposed) = flights.pop_front().expect("it has landed");
                    self.renew_lease(proposed);
                    self.machine.wait_for_journal().await;
                }
                batches = self.machine.stream.take(), if has_room => {
                    is_open = batches.is_some();
                    for batch in batches.into_iter().flatten() {
                        let change = Change::Events(Events(batch));
                        max_flights = if change.bytes() < BULK_BYTES { 1 } else { MAX_IN_FLIGHT_BATCHES };
                        let proposed = Instant::now();
                        flights.push_back((self.propose(vote, change).await?, proposed));
                    }
                }
            }
        }
        Ok(())
    }

    /// Positions and states refer only to committed events, so they needn't wait for any batch.
    async fn propose_consumers(&self, vote: Ballot, notes: NoteWatch, is_drained: &Notify) -> io::Result<()> {
        let mut backlog = Backlog::new(self.machine.state().applied.dead_letters);
        let (mut known, mut is_last, mut interval) = (None, false, PROGRESS_INTERVAL);
        loop {
            let current =
                (notes.saved(), self.machine.stream.consumers_version(), self.machine.stream.committed());
            let before = known.replace(current);
            if before.is_none_or(|before| (before.0, before.1) != (current.0, current.1)) {
                backlog = self.propose_backlog(vote, backlog).await?;
                notes.confirm(current.0);
            }
            if is_last {
                return Ok(());
            }
            interval = if before == known {
                (2 * interval).min(self.node.idle_interval())
            } else {
                PROGRESS_INTERVAL
            };
            tokio::select! {
                biased;
                () = is_drained.notified() => is_last = true,
                () = notes.wait(current.0) => {}
                () = self.machine.log.activity()[2].notified(), if interval > PROGRESS_INTERVAL => {}
                () = tokio::time::sleep_until(self.next_turn(interval)) => {}
            }
        }
    }

    /// Proposes everything that the consumers have done so far, and waits for its commit.
    async fn propose_backlog(&self, vote: Ballot, mut backlog: Backlog) -> io::Result<Backlog> {
        let mut flights = VecDeque::new();
        loop {
            let read = self.machine.unblock(|machine| {
                let read = machine.read(|source| match backlog.is_empty() {
                    true => backlog.gather(source, PART_BYTES, u64::MAX),
                    false => backlog.refill(source, PART_BYTES),
                });
                read.map(|()| backlog)
            });
            backlog = read.await?;
            while let Some(change) = backlog.take(Sequence::MAX).map(change) {
                while flights.iter().map(|(_, bytes)| bytes).sum::<usize>() >= MAX_IN_FLIGHT_BYTES {
                    land(&mut flights[0].0).await?;
                    flights.pop_front();
                }
                let bytes = change.bytes().max(PART_BYTES >> 8);
                flights.push_back((self.propose(vote, change).await?, bytes));
            }
            if backlog.is_empty() {
                for (flight, _) in &mut flights {
                    land(flight).await?;
                }
                return Ok(backlog);
            }
        }
    }

    /// Returns the next multiple of the interval, so that the timers of all groups share a wake-up.
    pub(crate) fn next_turn(&self, interval: Duration) -> Instant {
        let (now, millis) =
            (self.node.started.elapsed().as_millis() as u64, interval.as_millis().max(1) as u64);
        self.node.started + Duration::from_millis((now / millis + 1) * millis)
    }
}
