//! Reads entries from the log into the ring. Recovery, standbys and the live leader all use this code path,
//! so the stages can't behave differently in a replay.
//!
//! The feeder also moves the ring's stage `replicate`, which passes a slot once its entry is committed. So on
//! the live leader, calls can enter the ring as soon as they are synced, for the stages that don't wait for
//! it.
//!
//! A new leader may replace an entry that isn't committed, so these rules keep such an entry from having any
//! result:
//!
//! - Only the calls of clients run ahead of the commit. Every other entry acts when the sequencer reads it.
//! - A marker waits until no slot is ahead, so a snapshot or an answer to a retry includes only committed
//!   entries.
//! - At most half of the ring is ahead. Only the feeder can release those slots, so it must never wait for
//!   them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_engine::{ConsumeError, Consumer, WaitStrategy};
use disruptor_journal::Sequence;
use disruptor_pipeline::__private::Guests;
use disruptor_pipeline::Batch;

use super::effects;
use super::pace::{Pace, Role};
use super::shared::{Requests, RunHandle, Shared};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, RunError};
use crate::base::slot::{Header, Slot};
use crate::base::stamp::Stamp;
use crate::base::sync::lock;
use crate::ring::parts::Part;
use crate::ring::ports::QueuedRecord;
use crate::ring::sequencer::Sequencer;
use crate::stages::wiring::Feed;
use crate::stored::entry::{Entry, Origin};
use crate::stored::hashes::SnapshotHashes;

/// How often a feeder that waits for the stages checks whether the run is ending.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The feeder of one run. It has no handle that keeps the log open, because a handler that never returns
/// would keep its thread, and so that handle.
pub(super) struct Feeder<D: Declaration> {
    pub(super) shared: Arc<Shared<D>>,
    /// True if the consumer's current entry isn't in the ring yet.
    pub(super) holds_entry: bool,
    pub(super) consumer: Consumer,
    pub(super) wait: WaitStrategy,
    pub(super) replicate: Replicate,
    pub(super) sequencer: Sequencer<D>,
    pub(super) handle: Arc<RunHandle>,
    pub(super) snapshot_hashes: Arc<Mutex<SnapshotHashes>>,
    pub(super) accepted_below: Sequence,
    /// The first entry of this run after every skip. A standby may not have heard of a skip yet, and must
    /// then find the fault by its own check.
    pub(super) checked_from: Sequence,
    /// The calls that some effect skips.
    pub(super) skipped_effects: Vec<Sequence>,
    /// For each effect, the number by which its follow-up calls name it.
    pub(super) effect_origins: Vec<u64>,
    /// The version of the note with the leader's effects that the feeder has last read.
    pub(super) effects_version: Option<u64>,
}

/// Where the stage `replicate` stands.
#[derive(Default)]
pub(super) struct Replicate {
    /// Its progress word. Without the stage, only committed entries enter the ring.
    word: Option<usize>,
    /// The number of slots that were published.
    published: Sequence,
    /// The sequence in the log of each slot that it hasn't passed.
    ahead: VecDeque<Sequence>,
    /// The log's committed sequence when the stage last moved.
    committed: Sequence,
}

impl Replicate {
    pub(super) fn new(word: Option<usize>) -> Self {
        Self { word, ..Self::default() }
    }

    /// Returns how many more slots may be ahead of the commit.
    fn room(&self, half_ring: usize) -> usize {
        assert!(self.ahead.len() <= half_ring, "at most half of the ring is ahead of the commit");
        half_ring - self.ahead.len()
    }

    /// Passes the slots whose entries are committed, and runs the stages of this thread.
    fn advance(&mut self, committed: Sequence, guests: &mut Option<&mut Guests<'_>>) {
        self.committed = committed;
        self.ahead.drain(..self.ahead.partition_point(|sequence| *sequence < committed));
        assert!(self.ahead.is_empty() || self.word.is_some(), "only `replicate` can hold a slot back");
        assert!(self.ahead.len() as Sequence <= self.published, "only published slots are held back");
        if let Some(guests) = guests {
            let committed_slots = self.published - self.ahead.len() as Sequence;
            guests.run(self.word.map(|word| (word, committed_slots)));
        }
    }
}

impl<D: Declaration> Feeder<D> {
    /// The feeder's thread. `guests` are the stages that this thread runs, too.
    pub(super) fn run(mut self, mut feed: Box<dyn Feed<D::Event>>, mut guests: Option<&mut Guests<'_>>) {
        self.consumer.read_ahead();
        let fed = self.feed(&mut *feed, &mut guests);
        drop(feed);
        self.release_remaining_slots(&mut guests);
        match fed {
            Ok(()) => self.handle.ports.signals.supervisor.wake(),
            Err(error) => self.handle.ports.fail(error),
        }
    }

    /// Lets the stages have the slots that are still ahead, as they are committed. So after a failure, they
    /// still get every slot before it.
    fn release_remaining_slots(&mut self, guests: &mut Option<&mut Guests<'_>>) {
        loop {
            self.handle.stopper.resume();
            let (committed, _) = self.consumer.ends();
            self.replicate.advance(committed, guests);
            let Some(&first) = self.replicate.ahead.front() else { return };
            if lock(&self.handle.requests).stop || !self.wait_for_log(|(committed, _)| committed > first) {
                return;
            }
        }
    }

    /// Waits until the log's committed and synced ends meet a condition, or for a request. Returns false if
    /// the log was closed.
    #[inline]
    fn wait_for_log(&mut self, holds: impl Fn((Sequence, Sequence)) -> bool) -> bool {
        self.consumer.wait_until(self.wait, holds) || self.handle.stopper.is_stopped()
    }

    /// Returns the sequence of the first entry that isn't in the ring.
    #[inline]
    fn next_unpublished(&self) -> Sequence {
        self.consumer.next_sequence() - Sequence::from(self.holds_entry)
    }

    /// Publishes entries and the requested markers until the run ends.
    fn feed(
        &mut self,
        feed: &mut dyn Feed<D::Event>,
        guests: &mut Option<&mut Guests<'_>>,
    ) -> Result<(), RunError> {
        let half_ring = (self.handle.monitor.ring_size() / 2).max(1);
        let mut pace = Pace::default();
        loop {
            // Reset the stopper before taking the requests. A request that arrives later sets it again, and
            // so interrupts the wait below.
            self.handle.stopper.resume();
            let (committed, synced) = self.consumer.ends();
            self.replicate.advance(committed, guests);
            if self.handle.ports.is_live.get() {
                self.consumer.set_checked(self.checked_from..self.shared.gate.processed());
            }
            let mut requests = lock(&self.handle.requests);
            if requests.stop {
                return Ok(());
            }
            // A marker waits until all earlier slots are committed, so that markers can't fill the ring.
            let wants_marker = requests.marker || requests.snapshot || requests.due_calls.is_some();
            let sends_marker = wants_marker && self.replicate.ahead.is_empty();
            let marker = if sends_marker { Some(std::mem::take(&mut *requests)) } else { None };
            drop(requests);
            if let Some(requests) = marker
                && !self.publish_marker(feed, requests)
            {
                return Ok(());
            }
            if !self.holds_entry {
                self.holds_entry = self.consumer.try_next().map_err(unreadable)?.is_some();
            }
            let next = self.next_unpublished();
            // Publish the committed entries. If there are none, calls that are only synced may run ahead.
            let mut count = if self.holds_entry { usize::try_from(committed - next).unwrap_or(0) } else { 0 };
            if count == 0 && self.holds_entry && !wants_marker && self.may_run_ahead()? {
                count = ((synced - next).max(1) as usize).min(self.replicate.room(half_ring));
            }
            if count > 0 {
                if sends_marker {
                    self.replicate.advance(committed, guests);
                }
                if !self.publish_turn(feed, &mut pace, count, half_ring)? {
                    return Ok(());
                }
            } else if !sends_marker {
                pace.note_caught_up();
                let reads_ahead = !self.holds_entry && self.replicate.word.is_some();
                let has_moved = |(now_committed, now_synced)| {
                    now_committed > committed || (reads_ahead && now_synced > next)
                };
                if !self.wait_for_log(has_moved) {
                    return Err(Failure::log_closed().into());
                }
            }
        }
    }

    /// Publishes as many of the `waiting` entries as the pace allows. Returns false if the run is ending.
    #[inline]
    fn publish_turn(
        &mut self,
        feed: &mut dyn Feed<D::Event>,
        pace: &mut Pace,
        waiting: usize,
        half_ring: usize,
    ) -> Result<bool, RunError> {
        let turn = pace.next_turn(self.role(), Instant::now);
        let is_open = self.publish(feed, waiting.min(half_ring).min(turn.max_entries))?;
        if is_open && turn.yields && waiting > turn.max_entries {
            thread::yield_now();
        }
        Ok(is_open)
    }

    fn role(&self) -> Role {
        let ports = &self.handle.ports;
        if ports.is_live.get() {
            Role::Live { has_effects: !ports.effects.is_empty() }
        } else if ports.signals.leads.get() {
            Role::Replaying
        } else {
            Role::Standby
        }
    }

    /// Returns true if the consumer's current entry may enter the ring before it is committed. Only the calls
    /// of clients do, because other entries act when they are read. In a recovery none does, so that no
    /// crash is blamed on an entry that a new leader may replace.
    fn may_run_ahead(&self) -> Result<bool, Failure> {
        if self.replicate.word.is_none() || !self.handle.ports.is_live.get() {
            return Ok(false);
        }
        Ok(Entry::decode(&self.consumer.current().map_err(unreadable)?).is_some_and(|it| it.is_from_client()))
    }

    /// Publishes one slot without an entry, which carries these requests. Returns false if the run is ending.
    fn publish_marker(&mut self, feed: &mut dyn Feed<D::Event>, requests: Requests) -> bool {
        assert!(self.replicate.ahead.is_empty(), "a marker follows only committed entries");
        // Catch up with the consumer, which may have skipped sequences. It skips timer events that someone
        // has published directly to the log.
        let next = self.next_unpublished();
        self.sequencer.cursor.next = self.sequencer.cursor.next.max(next.min(self.replicate.committed));
        let mut header = self.sequencer.marker();
        if requests.snapshot {
            let is_logged = false;
            header.flags |= self.begin_snapshot(is_logged);
        }
        if let Some(due) = requests.due_calls {
            header.timer = due;
            header.flags |= Header::ASKS_FOR_CALLS;
        }
        let is_open = feed.publish(1, &mut |slots| {
            for slot in slots {
                slot.header = header;
            }
        });
        self.replicate.published += Sequence::from(is_open);
        is_open
    }

    /// Publishes a batch that begins with the consumer's current entry. Returns false if the run is ending.
    fn publish(&mut self, feed: &mut dyn Feed<D::Event>, mut count: usize) -> Result<bool, RunError> {
        let ports = &self.handle.ports;
        let next = self.sequencer.cursor.next;
        if !ports.is_live.get() && ports.side_run.is_aside() {
            // The other run judges each entry first, so that no effect acts on a call at which it fails.
            let first = self.consumer.next_sequence() - 1;
            if !self.wait_until(|| self.shared.gate.processed() > first) {
                return Ok(false);
            }
            count = count.min((self.shared.gate.processed() - first).max(1) as usize);
        } else if !ports.is_live.get() {
            let Some(log) = self.shared.log() else { return Ok(false) };
            // The lock also keeps the supervisor from marking the effects by an older note.
            let mut watch = lock(&self.handle.watch);
            watch.follow(&log, ports, next)?;
            effects::follow(&log, ports, &watch.planned, &mut self.effects_version);
            drop(watch);
            self.sequencer.checked = self.consumer.checked();
        }
        self.sequencer.strict_from = ports.strict_from.get();
        let entry = Entry::decode(&self.consumer.current().map_err(unreadable)?);
        let is_scheduled = matches!(entry, Some(Entry::Call { origin: Origin::Timer { .. }, .. }));
        // Whether a tentative call counts depends on the timers that all earlier entries leave.
        let is_tentative = entry.is_some_and(|entry| entry.tentative_timer().is_some());
        if is_tentative && !self.wait_until(|| self.processed() >= next) {
            return Ok(false);
        }
        let mut filled = Ok(());
        let count = if is_scheduled { 1 } else { count };
        let is_open = feed.publish(count, &mut |slots| filled = self.fill(slots));
        filled?;
        Ok(is_open)
    }

    /// Returns the sequence below which every entry has passed this run's collector.
    fn processed(&self) -> Sequence {
        // Read the gate first, because it shows this run's progress only until the run is set aside.
        let at_gate = self.shared.gate.processed();
        self.handle.ports.side_run.processed().unwrap_or(at_gate)
    }

    /// Waits until a condition on a collector's progress holds. Returns false if the run is ending.
    fn wait_until(&self, holds: impl Fn() -> bool) -> bool {
        while !holds() {
            if self.handle.ports.is_stopping.get() {
                return false;
            }
            self.shared.wait_until(Instant::now() + STOP_POLL_INTERVAL, &holds);
        }
        true
    }

    /// Fills the slots, starting with the consumer's current entry. Unused slots become markers.
    fn fill(&mut self, mut slots: Batch<'_, Slot<D::Event>>) -> Result<(), Failure> {
        let mut last_call: Option<&mut Header> = None;
        let mut filled = Ok(());
        let mut is_first = true;
        self.holds_entry = false;
        self.replicate.published += slots.len() as Sequence;
        for slot in slots.by_ref() {
            let is_first = std::mem::take(&mut is_first);
            let mut fail = |failure| {
                filled = Err(failure);
                false
            };
            let has_entry = match self.fill_plain_call(slot, is_first) {
                Ok(true) => true,
                Ok(false) => self.fill_slot(slot, is_first).unwrap_or_else(fail),
                Err(failure) => fail(failure),
            };
            if !has_entry {
                slot.header = self.sequencer.marker();
                self.note_slot();
                break;
            }
            self.note_slot();
            if slot.header.is_call() {
                let previous = last_call.replace(&mut slot.header);
                // An effect that skips this call must see the end of its batch at the call before.
                if self.skipped_effects.contains(&(self.sequencer.cursor.next - 1)) {
                    end_batch(previous);
                }
            } else if slot.header.has(Header::SNAPSHOT) {
                // End the batch before a snapshot, so that effects complete their work. A recovery from the
                // snapshot won't replay the earlier calls.
                end_batch(last_call.take());
            }
        }
        for slot in slots {
            slot.header = self.sequencer.marker();
            self.note_slot();
        }
        end_batch(last_call);
        filled
    }

    /// Makes `replicate` hold back the slot that was just filled, unless its entry is committed.
    #[inline(always)]
    fn note_slot(&mut self) {
        if self.sequencer.cursor.next > self.replicate.committed {
            self.replicate.ahead.push_back(self.sequencer.cursor.next - 1);
        }
    }

    /// The fast path of [`fill_slot`](Self::fill_slot). Returns false if the next entry needs the slow one.
    #[inline(always)]
    fn fill_plain_call(&mut self, slot: &mut Slot<D::Event>, is_first: bool) -> Result<bool, Failure> {
        let Replicate { committed, ahead, .. } = &self.replicate;
        let call = self.consumer.next_if(|event| {
            let may_enter = !is_first && (event.sequence < *committed || !ahead.is_empty());
            let call = Entry::decode_plain(&event)?;
            if may_enter { Some((call, Stamp::of(&event))) } else { None }
        });
        let Some((call, stamp)) = call else { return Ok(false) };
        self.sequencer.fill(slot, stamp, call)?;
        Ok(true)
    }

    /// Fills a slot with the next entry, and queues what the collector needs for it. Returns false if the log
    /// has no further entry for this batch.
    #[inline(never)]
    fn fill_slot(&mut self, slot: &mut Slot<D::Event>, is_first: bool) -> Result<bool, Failure> {
        let event = if is_first { self.consumer.current().map(Some) } else { self.consumer.try_next() };
        let Some(event) = event.map_err(unreadable)? else { return Ok(false) };
        let entry = Entry::decode(&event);
        let is_ahead = event.sequence >= self.replicate.committed;
        // Only the first entry of a batch may begin to run ahead, and only the calls of clients may follow
        // it. A tentative call needs the results of all earlier entries, so it begins a batch, too.
        let must_wait = |entry: Entry<'_>| {
            if is_ahead {
                self.replicate.ahead.is_empty() || !entry.is_from_client()
            } else {
                entry.tentative_timer().is_some()
            }
        };
        if !is_first && entry.map_or(is_ahead, must_wait) {
            self.holds_entry = true;
            return Ok(false);
        }
        let Some(entry) = entry else { return Err(Failure::unknown_entry(event.sequence)) };
        let ports = &self.handle.ports;
        self.sequencer.fill(slot, Stamp::of(&event), ports.confirm(entry))?;
        match entry {
            Entry::Call { origin: Origin::Connection(Some(call)), .. } => {
                lock(&ports.client_calls).push_back(call);
                slot.header.flags |= Header::NAMES_CLIENT;
            }
            Entry::Call { origin: Origin::Effect(effect, cause), .. } => {
                if let Some(index) = self.effect_origins.iter().position(|known| *known == effect) {
                    // A side run reads the entry later, and shares the port.
                    let logged = &mut lock(&ports.effects[index].outbox).logged;
                    *logged = Some(cause).max(*logged);
                }
            }
            Entry::Hashes(record) => {
                let queued = QueuedRecord { bytes: record.bytes.to_vec(), scheduled: record.scheduled };
                lock(&ports.hash_records).push_back(queued);
                slot.header.flags |= Header::HASHES;
            }
            // Standbys and the live leader take the snapshot. A leader that is still replaying ignores the
            // entry, because it is an old request.
            Entry::Snapshot if ports.is_live.get() || !ports.signals.leads.get() => {
                let is_logged = true;
                slot.header.flags |= self.begin_snapshot(is_logged);
            }
            Entry::SnapshotHash(hash)
                if event.sequence >= self.accepted_below
                    && hash.next > lock(&self.handle.watch).compares_snapshots_from() =>
            {
                lock(&self.snapshot_hashes).verify(hash)?;
            }
            // The sequencer has done all that these need.
            Entry::Call { .. }
            | Entry::Tick
            | Entry::Snapshot
            | Entry::SnapshotHash(_)
            | Entry::Version(_)
            | Entry::Session(..)
            | Entry::Received(_)
            | Entry::Channel(_) => {}
        }
        Ok(true)
    }

    /// Starts a snapshot after the entry that was read last, and returns the flag for its slot. It does
    /// nothing, and returns no flag, if the previous snapshot is still in progress.
    fn begin_snapshot(&self, is_logged: bool) -> u32 {
        let ports = &self.handle.ports;
        if ports.is_snapshotting.set(true) {
            return 0;
        }
        // A standby answers no calls, so it saves its live states, and compares them with the leader's
        // snapshot. A snapshot that isn't logged is taken while no call is accepted.
        let may_replay = is_logged && ports.is_live.get() && ports.peers.get().is_none();
        ports.is_snapshot_replayed.set(may_replay && lock(&ports.clone_cost).needs_replay(ports.usage()));
        ports.contribute(Part::Begin {
            cursor: self.sequencer.cursor,
            continued: self.sequencer.continued(),
            inboxes: lock(&ports.channels.inboxes).clone(),
            is_logged,
        });
        Header::SNAPSHOT
    }
}

fn end_batch(last_call: Option<&mut Header>) {
    if let Some(header) = last_call {
        header.flags |= Header::ENDS_BATCH;
    }
}

#[cold]
fn unreadable(error: ConsumeError) -> Failure {
    Failure::storage(format!("the log can't be read: {error}"))
}
