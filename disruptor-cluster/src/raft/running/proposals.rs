//! What a leader proposes: the batches of its publishers, and what its consumers have done.
//!
//! Each proposal names the leader's vote, so openraft rejects it once the replica has lost that term. Any
//! rejection ends the leadership, because the stream has given out sequences that the log will never have.
//!
//! Events and consumers are proposed side by side, since positions and states refer only to committed events.
//! The consumers get one last turn after the last batch, so a successor finds everything that they have done.
//! A note is confirmed only once all that was gathered with it is committed.
//!
//! A proposal is *in flight* until it is committed or rejected. The consumers' *changes* are their positions,
//! saved states, dead letters and removals, and the stream's notes. They are proposed in *rounds*: each round
//! gathers the new changes in a `Backlog`, proposes them, and waits for their commit.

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

/// A proposal in flight. It completes once the proposal is committed or rejected.
type Flight = oneshot::Receiver<ClientWriteResult<Types>>;

/// A batch in flight.
struct BatchFlight {
    flight: Flight,
    proposed_at: Instant,
}

/// A change of the consumers in flight.
struct ChangeFlight {
    flight: Flight,
    bytes: usize,
}

/// Numbers that rise with each change, and so show whether the consumers may have done something.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Counters {
    saved_notes: u64,
    consumers: u64,
    /// New events give the consumers something to do.
    committed: Sequence,
}

impl Counters {
    /// Whether there is something new to propose. New events alone don't count.
    fn has_changes_since(self, previous: Self) -> bool {
        self.saved_notes != previous.saved_notes || self.consumers != previous.consumers
    }
}

/// A round of proposing the consumers' changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Regular,
    /// The stream is closed, and all its events are committed.
    Last,
}

/// Fails if openraft has rejected the proposal, or has stopped.
async fn wait_for_commit(flight: &mut Flight) -> io::Result<()> {
    match flight.await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(io::Error::other("this server no longer leads")),
    }
}

/// Waits for the commit of the oldest batch, and only then removes it, so that cancelling loses nothing.
/// Returns the time at which that batch was proposed. `flights` must not be empty.
async fn pop_when_committed(flights: &mut VecDeque<BatchFlight>) -> io::Result<Instant> {
    wait_for_commit(&mut flights[0].flight).await?;
    Ok(flights.pop_front().expect("it has landed").proposed_at)
}

/// Waits for the commits of the oldest changes, until less than `MAX_IN_FLIGHT_BYTES` are in flight.
async fn make_room(flights: &mut VecDeque<ChangeFlight>) -> io::Result<()> {
    while flights.iter().map(|it| it.bytes).sum::<usize>() >= MAX_IN_FLIGHT_BYTES {
        wait_for_commit(&mut flights[0].flight).await?;
        flights.pop_front();
    }
    Ok(())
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
        // This fires once, when the stream is closed and its last batch is committed. `propose_consumers`
        // then makes its last round.
        let events_ended = Notify::new();
        let proposing_events = async {
            self.propose_events(vote).await?;
            events_ended.notify_one();
            io::Result::Ok(())
        };
        let proposing_consumers = self.propose_consumers(vote, notes, &events_ended);
        futures_util::future::try_join(proposing_events, proposing_consumers).await?;
        Ok(())
    }

    /// Proposes the stream's batches, until the stream is closed and all of them are committed.
    async fn propose_events(&self, vote: Ballot) -> io::Result<()> {
        let mut flights = VecDeque::<BatchFlight>::new();
        self.propose_until_closed(vote, &mut flights).await?;
        while !flights.is_empty() {
            let proposed_at = pop_when_committed(&mut flights).await?;
            self.finish_batch(proposed_at).await;
        }
        Ok(())
    }

    /// Proposes the stream's batches, until the stream is closed. `flights` holds the batches that are
    /// proposed but not committed yet, and may still have some when this returns.
    async fn propose_until_closed(
        &self,
        vote: Ballot,
        flights: &mut VecDeque<BatchFlight>,
    ) -> io::Result<()> {
        let mut max_flights = 1;
        loop {
            let has_flights = !flights.is_empty();
            let has_room = flights.len() < max_flights;
            tokio::select! {
                biased;
                committed = pop_when_committed(&mut *flights), if has_flights => {
                    let proposed_at = committed?;
                    self.finish_batch(proposed_at).await;
                }
                taken = self.machine.stream.take(), if has_room => {
                    let Some(batches) = taken else { return Ok(()) };
                    for batch in batches {
                        let change = Change::Events(Events(batch));
                        // After a small batch, take no more until it is committed. Most of a small batch's
                        // cost is fixed, so it is cheaper to let the next batch grow meanwhile.
                        max_flights = if change.bytes() < BULK_BYTES { 1 } else { MAX_IN_FLIGHT_BATCHES };
                        let proposed_at = Instant::now();
                        let flight = self.propose(vote, change).await?;
                        flights.push_back(BatchFlight { flight, proposed_at });
                    }
                }
            }
        }
    }

    /// Renews this leader's lease after a batch's commit. Then waits for the journal, if too many committed
    /// events are only in memory.
    async fn finish_batch(&self, proposed_at: Instant) {
        // The commit shows that a majority still followed this leader when it proposed the batch.
        self.renew_lease(proposed_at);
        self.machine.wait_if_journal_lags().await;
    }

    /// Proposes the consumers' changes and the stream's notes, in rounds. When `events_ended` fires, this
    /// makes one last round and returns.
    async fn propose_consumers(
        &self,
        vote: Ballot,
        notes: NoteWatch,
        events_ended: &Notify,
    ) -> io::Result<()> {
        // The backlog skips the dead letters that are in the log already.
        let mut backlog = Backlog::new(self.machine.state().applied.dead_letters);
        let mut previous: Option<Counters> = None;
        let mut interval = PROGRESS_INTERVAL;
        let mut round = Round::Regular;
        loop {
            // Read the counters before `propose_backlog` gathers the changes. Otherwise `notes.confirm` could
            // confirm a note that was saved too late for this round.
            let current = self.read_counters(&notes);
            let has_changes = previous.is_none_or(|previous| current.has_changes_since(previous));
            if has_changes {
                backlog = self.propose_backlog(vote, backlog).await?;
                assert!(backlog.is_empty(), "a note is confirmed only after its commit");
                // Wake the callers that wait for their notes to be replicated.
                notes.confirm(current.saved_notes);
            }
            if round == Round::Last {
                return Ok(());
            }
            // Rounds become rarer while nothing happens. Unlike `has_changes`, this comparison also notices
            // new events, which the consumers will soon handle.
            let is_idle = previous == Some(current);
            interval = if is_idle { self.lengthen_interval(interval) } else { PROGRESS_INTERVAL };
            round = self.wait_for_round(interval, &notes, current.saved_notes, events_ended).await;
            previous = Some(current);
        }
    }

    fn read_counters(&self, notes: &NoteWatch) -> Counters {
        Counters {
            saved_notes: notes.saved(),
            consumers: self.machine.stream.consumers_version(),
            committed: self.machine.stream.committed(),
        }
    }

    /// Doubles the interval between rounds, up to the interval at which an idle Raft group wakes up.
    fn lengthen_interval(&self, interval: Duration) -> Duration {
        (2 * interval).min(self.turns.idle_interval())
    }

    /// Waits until the consumers' changes should be proposed again: after about `interval`, or as soon as
    /// `Stream::save_note` has saved another value. Returns `Round::Last` at once if `events_ended` fires.
    async fn wait_for_round(
        &self,
        interval: Duration,
        notes: &NoteWatch,
        saved_notes_at_last_round: u64,
        events_ended: &Notify,
    ) -> Round {
        tokio::select! {
            biased;
            () = events_ended.notified() => return Round::Last,
            () = notes.wait(saved_notes_at_last_round) => {}
            // While the stream is idle, `interval` grows beyond `PROGRESS_INTERVAL`. Any activity in Raft's
            // log ends such a long wait.
            () = self.machine.log.activity().proposals.notified(), if interval > PROGRESS_INTERVAL => {}
            () = tokio::time::sleep_until(self.turns.next_turn_at(interval)) => {}
        }
        Round::Regular
    }

    /// Proposes everything that the consumers have done so far, and waits for its commit. Returns the emptied
    /// backlog, for the next call.
    async fn propose_backlog(&self, vote: Ballot, mut backlog: Backlog) -> io::Result<Backlog> {
        let mut flights = VecDeque::<ChangeFlight>::new();
        // Dead letters are read a page at a time, so one pass may not empty the backlog.
        loop {
            backlog = self.fill_backlog(backlog).await?;
            self.propose_queued(vote, &mut backlog, &mut flights).await?;
            if backlog.is_empty() {
                break;
            }
        }
        for ChangeFlight { flight, .. } in &mut flights {
            wait_for_commit(flight).await?;
        }
        Ok(backlog)
    }

    /// Reads the next changes to propose into `backlog`, and returns it. The read runs on another thread,
    /// because the disk may block.
    async fn fill_backlog(&self, mut backlog: Backlog) -> io::Result<Backlog> {
        let filling = self.machine.unblock(|machine| {
            let filled = machine.read(|source| match backlog.is_empty() {
                true => backlog.gather(source, PART_BYTES),
                // An earlier `gather` has left dead letters unread, so read their next page.
                false => backlog.refill_dead_letters(source, PART_BYTES),
            });
            filled.map(|()| backlog)
        });
        filling.await
    }

    /// Proposes the changes that are queued in `backlog`, and adds each to `flights`, the proposals that
    /// await their commit. Whenever `flights` holds too many bytes, this first waits for the oldest commits.
    async fn propose_queued(
        &self,
        vote: Ballot,
        backlog: &mut Backlog,
        flights: &mut VecDeque<ChangeFlight>,
    ) -> io::Result<()> {
        // Each change can be proposed at once, because the events that it refers to are already committed.
        while let Some(change) = backlog.take_first().map(into_change) {
            make_room(flights).await?;
            // Count a tiny change as `MIN_CHANGE_BYTES`, which also limits the number of `flights`.
            let bytes = change.bytes().max(MIN_CHANGE_BYTES);
            let flight = self.propose(vote, change).await?;
            flights.push_back(ChangeFlight { flight, bytes });
        }
        Ok(())
    }
}
