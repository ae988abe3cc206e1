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

use disruptor_engine::{ConsumeError, Consumer, Stream, WaitStrategy};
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

    /// Returns true if the entry with this sequence may enter the ring only as the first of a batch. `entry`
    /// is `None` if this build can't decode it.
    #[inline]
    fn must_begin_batch(&self, sequence: Sequence, entry: Option<Entry<'_>>) -> bool {
        if sequence < self.committed {
            // A tentative call needs the results of all earlier entries.
            return entry.is_some_and(|entry| entry.tentative_timer().is_some());
        }
        // Only the first entry of a batch may begin to run ahead, and only calls of clients may follow it.
        let is_from_client = entry.is_some_and(|entry| entry.is_from_client());
        self.ahead.is_empty() || !is_from_client
    }

    /// Lets the stage `replicate` pass the slots whose entries are below `committed`, and then runs `guests`,
    /// the stages that share the feeder's thread.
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

    /// After the feeder's last batch, waits for the commit of the slots that `replicate` still holds back,
    /// and lets the stages have them. So even after a failure, the stages get every slot before the failure.
    /// Gives up if the feeder is told to stop, or if the log is closed.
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

    /// Publishes the log's entries to the ring until the run ends. On request, it also publishes a marker: a
    /// slot without an entry, which makes the stages run.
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
                // Tell the standbys which calls' outputs are known to read back, so that they skip that
                // check.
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
            let count = self.count_publishable((committed, synced), wants_marker, half_ring)?;
            if count > 0 {
                if sends_marker {
                    // Release the marker's slot first, because the batch may have to wait for room.
                    self.replicate.advance(committed, guests);
                }
                if !self.publish_turn(feed, &mut pace, count, half_ring)? {
                    return Ok(());
                }
            } else if !sends_marker {
                // After a marker, the feeder must not wait, because only the next round releases that slot.
                pace.note_caught_up();
                self.wait_for_work(committed)?;
            }
        }
    }

    /// Returns how many entries may enter the ring, given the log's committed and synced ends. These are the
    /// committed entries. If there are none, and no marker is wanted, calls that are only synced may run
    /// ahead.
    #[inline]
    fn count_publishable(
        &self,
        (committed, synced): (Sequence, Sequence),
        wants_marker: bool,
        half_ring: usize,
    ) -> Result<usize, Failure> {
        if !self.holds_entry {
            return Ok(0);
        }
        let next = self.next_unpublished();
        let committed_entries = usize::try_from(committed - next).unwrap_or(0);
        if committed_entries > 0 {
            return Ok(committed_entries);
        }
        if wants_marker || !self.may_run_ahead()? {
            return Ok(0);
        }
        let synced_entries = (synced - next).max(1) as usize;
        Ok(synced_entries.min(self.replicate.room(half_ring)))
    }

    /// Waits for a commit beyond `committed`, for a synced entry that might run ahead, or for a request.
    /// Fails if the log is closed.
    #[inline]
    fn wait_for_work(&mut self, committed: Sequence) -> Result<(), Failure> {
        let next = self.next_unpublished();
        // A new sync ends the wait only if the feeder has no entry yet, and entries may run ahead.
        let reads_ahead = !self.holds_entry && self.replicate.word.is_some();
        let has_moved =
            |(now_committed, now_synced)| now_committed > committed || (reads_ahead && now_synced > next);
        if self.wait_for_log(has_moved) { Ok(()) } else { Err(Failure::log_closed()) }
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
    /// of clients may, because other entries can take effect as soon as they are read. In a recovery no entry
    /// may, so that no crash is blamed on an entry that a new leader may replace.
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

    /// Publishes a batch of at most `count` entries that begins with the consumer's current entry. A batch
    /// that begins with a scheduled call has only that call. Returns false if the run is ending.
    fn publish(&mut self, feed: &mut dyn Feed<D::Event>, mut count: usize) -> Result<bool, RunError> {
        let ports = &self.handle.ports;
        let next = self.sequencer.cursor.next;
        let is_side_run = !ports.is_live.get() && ports.side_run.is_aside();
        if is_side_run {
            let Some(processed_entries) = self.wait_for_main_run() else { return Ok(false) };
            count = count.min(processed_entries);
        } else if !ports.is_live.get() {
            let Some(log) = self.shared.log() else { return Ok(false) };
            self.follow_notes(&log)?;
            self.sequencer.checked = self.consumer.checked();
        }
        self.sequencer.strict_from = self.handle.ports.strict_from.get();
        let entry = Entry::decode(&self.consumer.current().map_err(unreadable)?);
        let is_scheduled = matches!(entry, Some(Entry::Call { origin: Origin::Timer { .. }, .. }));
        // A tentative scheduled call counts only if its timer is still the first after all earlier entries,
        // so wait until those are processed.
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

    /// In a side run, waits until the main run has processed the consumer's current entry, so that no effect
    /// acts on a call at which the main run fails. Returns how many entries the main run has processed from
    /// that one on, or `None` if this run is ending.
    fn wait_for_main_run(&self) -> Option<usize> {
        let first = self.consumer.next_sequence() - 1;
        if !self.wait_until(|| self.shared.gate.processed() > first) {
            return None;
        }
        Some((self.shared.gate.processed() - first).max(1) as usize)
    }

    /// Checks the log's notes for a new manifest, skip or list of effects.
    fn follow_notes(&mut self, log: &Stream) -> Result<(), RunError> {
        let ports = &self.handle.ports;
        // The lock also keeps the supervisor from overwriting `is_unknown_to_leader` from an older list.
        let mut watch = lock(&self.handle.watch);
        watch.follow(log, ports, self.sequencer.cursor.next)?;
        effects::follow(log, ports, &watch.planned, &mut self.effects_version);
        Ok(())
    }

    /// Returns the sequence below which every entry has passed this run's collector.
    fn processed(&self) -> Sequence {
        // Once this run has become a side run, the gate shows the other run's progress. So read the gate
        // first, and use that value only if this run still isn't a side run afterwards.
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

    /// Fills the slots, starting with the consumer's current entry, and marks the calls at which an effect's
    /// batch ends. Unused slots become markers, also after an entry has failed.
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

    /// The fast path of [`fill_slot`](Self::fill_slot), for a call that has no id and doesn't name its
    /// client. Returns false, and consumes nothing, if `fill_slot` must decide: for any other entry, for the
    /// first entry of a batch, and for the first entry that would run ahead of the commit.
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
        if !is_first && self.replicate.must_begin_batch(event.sequence, entry) {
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
                    && hash.next > lock(&self.handle.watch).first_compared_snapshot() =>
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

    /// Starts a snapshot after the entry that was read last, and returns the header flag that its slot needs.
    /// Does nothing, and returns 0, if the previous snapshot is still in progress. `is_logged` is true if an
    /// `Entry::Snapshot` has requested the snapshot.
    fn begin_snapshot(&self, is_logged: bool) -> u32 {
        let ports = &self.handle.ports;
        if ports.is_snapshotting.set(true) {
            return 0;
        }
        // A replay only serves to keep calls from pausing. A standby answers no calls, so it clones its
        // states, and compares them with the leader's snapshot. A snapshot without an entry is taken while no
        // call is accepted.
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

/// Marks this call, if there is one, as the last of its batch. An effect that works in batches then completes
/// its work.
fn end_batch(last_call: Option<&mut Header>) {
    if let Some(header) = last_call {
        header.flags |= Header::ENDS_BATCH;
    }
}

#[cold]
fn unreadable(error: ConsumeError) -> Failure {
    Failure::storage(format!("the log can't be read: {error}"))
}
