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

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use disruptor_engine::Sequence;
use disruptor_engine::replica::Batch;

use super::link::{Link, Pending, decode_reply, unexpected};
use crate::raft::formats::message::{Fetch, Reply, Request, Rpc};
use crate::raft::formats::types::{Events, HistoryId, Key};
use crate::raft::storage::catch_up::PAGE_BYTES;
use crate::raft::storage::machine::{Machine, Shared};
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
    pub(crate) history: HistoryId,
}

impl Origin {
    /// Sends a request to the leader, and returns the future of its reply.
    fn send(&self, call: Rpc) -> Pending {
        // `key` names the Raft group, and `history` is the id of the group's Raft log.
        self.link.call(&Request::Group(self.key.clone(), Some(self.history), call))
    }

    /// Sends a request to the leader, and waits for the encoded reply. Fails if the leader is deposed first.
    ///
    /// There is no timeout, because a slow link or disk can take arbitrarily long.
    async fn call(&self, call: Rpc) -> io::Result<Bytes> {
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
            let reply = self.send(Rpc::Survey { is_first: false }).await;
            if !matches!(reply, Ok(Reply::Standing(standing)) if standing.is_leader) {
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
        let reply = self.call(Rpc::Fetch(fetch)).await?;
        let decode_and_run = move |machine: &Shared| {
            // This replica may have been closed while the reply was on its way.
            if machine.state().is_closed {
                return Err(closed());
            }
            job(machine, decode_reply(&reply)?)
        };
        machine.unblock(decode_and_run).await
    }

    /// Passes a few of the leader's events to `job`. They begin at `from`, or at the oldest one.
    async fn peek<T: Send + 'static>(
        &self,
        machine: &Machine,
        from: Sequence,
        job: impl FnOnce(&Shared, &Batch) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let unpack = |machine: &Shared, reply| match reply {
            Reply::Events(Events(page), _) => job(machine, &page),
            _ => Err(unexpected()),
        };
        self.fetch(machine, Fetch::Events(from, FEWEST_BYTES), unpack).await
    }

    pub(crate) async fn first_sequence(&self, machine: &Machine) -> io::Result<Sequence> {
        self.peek(machine, 0, |_, page| Ok(page.first())).await
    }

    /// Whether the leader's stream continues this replica's, and the events that are `salvaged` from its
    /// former log.
    pub(crate) async fn continues(
        &self,
        machine: &Machine,
        salvaged: Option<SalvagedEnd>,
    ) -> io::Result<bool> {
        // A new leader replies to this only once its stream has all committed events.
        decode_reply(&self.call(Rpc::ReadIndex).await?)?;
        if let Some(salvaged) = salvaged {
            let last = salvaged.next - 1;
            if !self
                .peek(machine, last, move |_, page| {
                    Ok(page.get(last).is_some_and(|it| salvaged.is_last_event(it)))
                })
                .await?
            {
                return Ok(false);
            }
        }
        if machine.stream.committed() == 0 {
            return Ok(true);
        }
        // A copy only appends, but this replica's retention may have removed more than the leader's.
        let own_first = machine.unblock(|machine| machine.read(|source| source.first_stored())).await?;
        Ok(self.first_sequence(machine).await? >= own_first
            && self.has_last_event(machine).await? == Some(true))
    }

    /// Whether the leader has another event in the place of this replica's last one. Raft rules that out,
    /// unless voters have forgotten entries. A failed comparison is no evidence.
    pub(crate) async fn contradicts(&self, machine: &Machine) -> bool {
        machine.stream.committed() > 0 && matches!(self.has_last_event(machine).await, Ok(Some(false)))
    }

    /// Returns `None` if either has no event there. Each event includes its time, so once two streams have
    /// diverged, all their later events differ too.
    async fn has_last_event(&self, machine: &Machine) -> io::Result<Option<bool>> {
        let last = machine.stream.committed() - 1;
        let compare = move |machine: &Shared, page: &Batch| {
            Ok(machine
                .read_events(last, FEWEST_BYTES)?
                .get(last)
                .zip(page.get(last))
                .map(|(own, theirs)| own == theirs))
        };
        self.peek(machine, last, compare).await
    }

    /// Copies from the leader the timers, events, dead letters and consumers that this replica lacks.
    pub(crate) async fn copy_to(&self, machine: &Machine) -> io::Result<()> {
        let leader_oldest = self.first_sequence(machine).await?;
        tracing::debug!(group = self.key.name, oldest = leader_oldest, "copying the leader's stream");
        // This marks the stream as partial. The caller removes the mark, with `end_catch_up`.
        machine.unblock(Shared::begin_catch_up).await?;
        // A timer normally arrives with the event that set it, but the leader may have removed that event.
        // Copy such timers first, because the events may then show that a timer has fired.
        // A replica that has events has those timers already.
        if leader_oldest > 0
            && machine.unblock(|machine| machine.read_events(0, FEWEST_BYTES)).await?.ends().is_empty()
        {
            let add_timers = |machine: &Shared, reply| {
                let Reply::Timers(timers) = reply else { return Err(unexpected()) };
                machine.consumers.add_timers(&timers).map_err(io::Error::other)
            };
            self.fetch(machine, Fetch::Timers, add_timers).await?;
        }
        self.copy_events(machine, leader_oldest).await?;
        // A consumer's position must never be past an event or a dead letter that this replica lacks. So
        // fetch the consumers, then copy what the leader has added meanwhile, and write the consumers last.
        let wanted = Fetch::Consumers(machine.unblock(Shared::fingerprints).await?);
        let Reply::Consumers(consumers) = self.fetch(machine, wanted, |_, reply| Ok(reply)).await? else {
            return Err(unexpected());
        };
        self.copy_events(machine, leader_oldest).await?;
        self.copy_dead_letters(machine).await?;
        machine.unblock(|machine| machine.replace_consumers(consumers)).await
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
            Ok(batch.end() >= leader_end)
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
