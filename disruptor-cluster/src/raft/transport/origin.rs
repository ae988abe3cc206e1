//! Brings a replica up to date from the leader's stream, when the leader's log no longer has its entries.
//!
//! Every stream has only committed events, so a replica keeps its events, and fetches those after them. The
//! leader continues meanwhile. What it returns is at least as new as the snapshot, and the entries after the
//! snapshot make the two replicas equal.
//!
//! The order of the copy matters:
//!
//! 1. The stream is marked as partial, so that a crash can't pass an unfinished copy off as a whole one.
//! 2. The timers come before the events, because those may show that a timer has fired.
//! 3. The consumers are fetched next, but written last, after the events and dead letters that the leader has
//!    added meanwhile. So no position passes anything that the replica lacks.
//!
//! The *origin* is the leader from which this replica copies, and a `Call` is a request to it. `machine` is
//! this replica's own state machine, which has its stream. `machine.unblock` runs a job on a thread that may
//! wait for the disk. A *page* is the events in one reply.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use disruptor_engine::Sequence;

use super::link::{Link, Pending, decode_reply, unexpected};
use crate::raft::formats::message::{Call, Consumers, Fetch, Reply, Request};
use crate::raft::formats::types::{Events, History, Key};
use crate::raft::storage::catch_up::PAGE_BYTES;
use crate::raft::storage::machine::{CopyStream, Machine, Shared};
use crate::raft::storage::salvage::SalvagedEnd;
use crate::raft::storage::wal::closed;

/// A limit of bytes with which a read returns as few events as it can.
const FEWEST_BYTES: usize = 0;

/// While a reply is due, the origin is asked this often whether it still leads.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A leader's stream, and the connection to it.
pub(crate) struct Origin {
    pub(crate) link: Arc<Link>,
    pub(crate) key: Key,
    pub(crate) history: History,
}

/// How the events that two replicas have at one sequence compare.
#[derive(PartialEq, Eq)]
enum Comparison {
    Same,
    Different,
    /// At least one of the replicas has no event there.
    Missing,
}

impl Origin {
    /// Sends a request to the leader, and returns the future of its reply.
    fn send(&self, call: Call) -> Pending {
        // `key` names the Raft group, and `history` is the id of the group's Raft log.
        self.link.call(&Request::Group(self.key.clone(), Some(self.history), call))
    }

    /// Sends a request to the leader, and waits for the encoded reply. Fails if the leader is deposed first.
    ///
    /// There is no timeout, because a slow link or disk can take arbitrarily long.
    async fn call(&self, call: Call) -> io::Result<Bytes> {
        tokio::select! {
            biased;
            reply = self.send(call).raw() => reply,
            // If the leader's disk hangs, no reply comes, yet pings keep the connection alive. While this
            // replica waits, it accepts nothing from a new leader. So stop waiting for a deposed leader.
            () = self.wait_until_deposed() => {
                Err(io::Error::other("the other server doesn't send its replica, and no longer leads"))
            }
        }
    }

    /// Returns once the node from which this replica copies no longer leads, or can't be reached.
    async fn wait_until_deposed(&self) {
        loop {
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            // A survey asks for a replica's status, and gets a reply even while that replica's disk hangs.
            // `is_first: true` would also prompt the replica to look for a leader.
            let reply = self.send(Call::Survey { is_first: false }).await;
            let leads = matches!(reply, Ok(Reply::Standing(standing)) if standing.is_leader);
            if !leads {
                return;
            }
        }
    }

    /// Fetches data from the leader, and passes the reply to `job` on a thread that may block. The reply is
    /// decoded on that thread too, because decoding a large one takes long.
    async fn fetch<T: Send + 'static>(
        &self,
        machine: &Machine,
        fetch: Fetch,
        job: impl FnOnce(&Shared, Reply) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let reply = self.call(Call::Fetch(fetch)).await?;
        let decode_and_run = move |machine: &Shared| {
            // This replica may have been closed while the reply was on its way.
            if machine.state().is_closed {
                return Err(closed());
            }
            job(machine, decode_reply(&reply)?)
        };
        machine.unblock(decode_and_run).await
    }

    /// Returns the sequence of the leader's oldest event.
    pub(crate) async fn first_sequence(&self, machine: &Machine) -> io::Result<Sequence> {
        let start_of_page = |_: &Shared, reply| {
            let Reply::Events(Events(page), _) = reply else { return Err(unexpected()) };
            Ok(page.first())
        };
        // If the leader no longer has event 0, the page begins at its oldest event.
        self.fetch(machine, Fetch::Events(0, FEWEST_BYTES), start_of_page).await
    }

    /// Whether the leader's stream is a continuation of this replica's stream, so that this replica can keep
    /// its events.
    ///
    /// A replica that has started over with a new id may have events that are only in its former Raft log.
    /// Then `salvaged` identifies the last of those events, and the leader must have that event too.
    pub(crate) async fn continues(
        &self,
        machine: &Machine,
        salvaged: Option<SalvagedEnd>,
    ) -> io::Result<bool> {
        // A new leader's stream may still lack committed events. The leader replies to `ReadIndex` only once
        // it has applied them all, so wait for that reply. Decoding the reply turns a refusal into an error.
        decode_reply(&self.call(Call::ReadIndex).await?)?;
        if let Some(salvaged) = salvaged
            && !self.leader_has_salvaged_events(machine, salvaged).await?
        {
            return Ok(false);
        }
        let end = machine.stream.committed();
        if end == 0 {
            return Ok(true);
        }
        // Copying can only append events. To get older ones, this replica must start with an empty stream.
        if self.leader_has_older_events(machine).await? {
            return Ok(false);
        }
        // Comparing the last event is enough. Each event includes its time, so once two streams have
        // diverged, all their later events differ too.
        Ok(self.compare_event(machine, end - 1).await? == Comparison::Same)
    }

    /// Whether the leader has another event in the place of this replica's last one. Raft rules that out,
    /// unless voters have forgotten entries. A failed comparison is no evidence, so the result is then false.
    pub(crate) async fn contradicts(&self, machine: &Machine) -> bool {
        let end = machine.stream.committed();
        end > 0 && matches!(self.compare_event(machine, end - 1).await, Ok(Comparison::Different))
    }

    /// Whether the leader has the last of the events that were salvaged from this replica's former log.
    async fn leader_has_salvaged_events(&self, machine: &Machine, salvaged: SalvagedEnd) -> io::Result<bool> {
        let last = salvaged.next - 1;
        let compare = move |_: &Shared, reply| {
            let Reply::Events(Events(theirs), _) = reply else { return Err(unexpected()) };
            Ok(theirs.get(last).is_some_and(|event| salvaged.is_last_event(event)))
        };
        self.fetch(machine, Fetch::Events(last, FEWEST_BYTES), compare).await
    }

    /// Whether the leader still has old events that this replica lacks. While the two were apart, this
    /// replica's retention may have removed more than the leader's.
    async fn leader_has_older_events(&self, machine: &Machine) -> io::Result<bool> {
        let own_first = machine.unblock(|machine| machine.read(|source| source.first_stored())).await?;
        let leader_first = self.first_sequence(machine).await?;
        Ok(leader_first < own_first)
    }

    /// Compares the bytes of the leader's event with this sequence to those of this replica's event.
    async fn compare_event(&self, machine: &Machine, sequence: Sequence) -> io::Result<Comparison> {
        let compare = move |machine: &Shared, reply| {
            let Reply::Events(Events(theirs), _) = reply else { return Err(unexpected()) };
            let own = machine.read_events(sequence, FEWEST_BYTES)?;
            Ok(match (own.get(sequence), theirs.get(sequence)) {
                (Some(own), Some(theirs)) if own == theirs => Comparison::Same,
                (Some(_), Some(_)) => Comparison::Different,
                _ => Comparison::Missing,
            })
        };
        self.fetch(machine, Fetch::Events(sequence, FEWEST_BYTES), compare).await
    }

    /// Returns a function that copies the leader's stream into a state machine. A snapshot carries that
    /// function, and the state machine calls it when it installs the snapshot.
    pub(crate) fn into_copy(self) -> CopyStream {
        Box::new(move |machine| Box::pin(async move { self.copy_to(&machine).await }))
    }

    /// Copies from the leader the timers, events, dead letters and consumers that this replica lacks.
    pub(crate) async fn copy_to(&self, machine: &Machine) -> io::Result<()> {
        let leader_oldest = self.first_sequence(machine).await?;
        tracing::debug!(group = self.key.name, oldest = leader_oldest, "copying the leader's stream");
        // This marks the stream as partial. The caller removes the mark, with `end_catch_up`.
        machine.unblock(Shared::begin_catch_up).await?;
        // A timer normally arrives with the event that set it, but the leader may have removed that event.
        // Copy such timers first, because the events may then show that a timer has fired.
        if Self::needs_old_timers(machine, leader_oldest).await? {
            self.copy_old_timers(machine).await?;
        }
        self.copy_events(machine, leader_oldest).await?;
        // A consumer's position must never be past an event or a dead letter that this replica lacks. So
        // fetch the consumers, then copy what the leader has added meanwhile, and write the consumers last.
        let consumers = self.fetch_consumers(machine).await?;
        self.copy_events(machine, leader_oldest).await?;
        self.copy_dead_letters(machine).await?;
        machine.unblock(|machine| machine.replace_consumers(consumers)).await
    }

    /// Whether this replica must fetch the leader's *old timers*: those whose events the leader's retention
    /// has removed. Every other timer arrives with its event.
    async fn needs_old_timers(machine: &Machine, leader_oldest: Sequence) -> io::Result<bool> {
        let own_events = machine.unblock(|machine| machine.read_events(0, FEWEST_BYTES)).await?;
        // Only an empty replica lacks the old timers. A replica with events has them already.
        let is_empty = own_events.ends().is_empty();
        let leader_has_removed_events = leader_oldest > 0;
        Ok(is_empty && leader_has_removed_events)
    }

    /// Copies the leader's *old timers*: pending timers that were set by events that retention has since
    /// removed. Every other timer arrives with the event that has set it.
    async fn copy_old_timers(&self, machine: &Machine) -> io::Result<()> {
        let add_timers = |machine: &Shared, reply| {
            let Reply::Timers(timers) = reply else { return Err(unexpected()) };
            machine.consumers.add_timers(&timers).map_err(io::Error::other)
        };
        self.fetch(machine, Fetch::Timers, add_timers).await
    }

    /// Returns the names, positions and saved states of the leader's consumers, without storing them.
    async fn fetch_consumers(&self, machine: &Machine) -> io::Result<Consumers> {
        // The leader omits each state whose fingerprint it gets.
        let own_fingerprints = machine.unblock(Shared::fingerprints).await?;
        let expect_consumers = |_: &Shared, reply| {
            let Reply::Consumers(consumers) = reply else { return Err(unexpected()) };
            Ok(consumers)
        };
        self.fetch(machine, Fetch::Consumers(own_fingerprints), expect_consumers).await
    }

    /// Fetches all the leader's dead letters, and adds those that this replica lacks.
    async fn copy_dead_letters(&self, machine: &Machine) -> io::Result<()> {
        let own_letters = Arc::new(machine.unblock(Shared::dead_letter_numbers).await);
        let mut from = 0;
        loop {
            let own_letters = Arc::clone(&own_letters);
            let add_and_count = move |machine: &Shared, reply| {
                let Reply::DeadLetters(letters) = reply else { return Err(unexpected()) };
                for letter in &letters {
                    machine.add_missing_dead_letter(letter, &own_letters)?;
                }
                Ok(letters.len())
            };
            let count = self.fetch(machine, Fetch::DeadLetters(from), add_and_count).await?;
            if count == 0 {
                return Ok(());
            }
            from += count as Sequence;
        }
    }

    /// Copies events, one page per request, until a page reaches the end of the leader's stream.
    ///
    /// `leader_oldest` is the first event that the leader still has. If this replica's disk is full, its
    /// retention may remove the events before `leader_oldest` to make room.
    async fn copy_events(&self, machine: &Machine, leader_oldest: Sequence) -> io::Result<()> {
        let add_page = move |machine: &Shared, reply| {
            let Reply::Events(Events(batch), leader_end) = reply else { return Err(unexpected()) };
            // Record where the leader's events end, so that this replica can report its lag during the copy.
            machine.state().copying_up_to = Some(leader_end);
            machine.add_page(&batch, leader_oldest)?;
            let is_last_page = batch.end() >= leader_end;
            Ok(is_last_page)
        };
        loop {
            let next_page = Fetch::Events(machine.stream.committed(), PAGE_BYTES);
            let is_last_page = self.fetch(machine, next_page, add_page).await?;
            if is_last_page {
                return Ok(());
            }
        }
    }
}
