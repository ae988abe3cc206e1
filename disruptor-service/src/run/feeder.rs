//! Reads entries from the log into the ring. Recovery, standbys and the live leader all use this code path,
//! so the stages can't behave differently in a replay.
//!
//! The feeder also moves the ring's stage `replicate`, which passes a slot once its entry is committed. So on
//! the live leader, calls can enter the ring as soon as they are synced, for the stages that don't wait for
//! `replicate`. Such a slot is ahead of the commit.
//!
//! A new leader may replace an entry that isn't committed, so these rules keep such an entry from having any
//! result:
//!
//! - Only the calls of clients run ahead of the commit. Every other entry acts when the sequencer reads it.
//! - A requested marker waits until no slot is ahead, so a snapshot or an answer to a retry includes only
//!   committed entries.
//! - At most half of the ring is ahead. Only the feeder can release those slots, so it must never wait for
//!   them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_engine::{ConsumeError, Consumer, Stream, WaitStrategy};
use disruptor_journal::Sequence;
use disruptor_pipeline::__private::{BriefPolling, Guests};
use disruptor_pipeline::Batch;

use super::effects;
use super::pace::{Pace, Role};
use super::shared::{Requests, RunHandle, Shared};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, RunError};
use crate::base::slot::{Header, Slot};
use crate::base::stamp::Stamp;
use crate::base::sync::lock;
use crate::ring::large_slots::{LargeSlots, REPLY_COPIES, Room};
use crate::ring::parts::Part;
use crate::ring::ports::QueuedRecord;
use crate::ring::sequencer::Sequencer;
use crate::stages::wiring::Feed;
use crate::stored::cause::Cause;
use crate::stored::entry::{Entry, Origin, SnapshotHash};
use crate::stored::hashes::SnapshotHashes;

/// How often a feeder that waits for the stages checks whether the run is ending.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Until the service has replied once, its replies might be large.
const UNKNOWN_REPLY_BYTES: usize = 256 << 10;

enum SnapshotCause {
    /// An `Entry::Snapshot`.
    LogEntry,
    Unlogged,
}

/// The feeder of one run. It has no handle that keeps the log open, because a handler that never returns
/// would keep its thread, and so that handle.
pub(super) struct Feeder<D: Declaration> {
    pub(super) shared: Arc<Shared<D>>,
    /// True if the consumer's current entry isn't in the ring yet.
    pub(super) has_peeked_entry: bool,
    pub(super) consumer: Consumer,
    pub(super) wait: WaitStrategy,
    /// `None` if the service has chosen its `wait`.
    pub(super) polling: Option<BriefPolling>,
    pub(super) pace: Pace,
    pub(super) replicate: Replicate,
    pub(super) sequencer: Sequencer<D>,
    pub(super) handle: Arc<RunHandle>,
    pub(super) snapshot_hashes: Arc<Mutex<SnapshotHashes>>,
    /// Hashes in the log before this sequence aren't compared, because a divergence there was accepted.
    pub(super) accepted_below: Sequence,
    /// The first entry of this run that comes after every skip. Only calls from here on are reported as
    /// checked: a standby may not have heard of a skip yet, and must then find the fault by its own check.
    pub(super) checked_from: Sequence,
    pub(super) calls_skipped_by_effects: Vec<Sequence>,
    /// For each effect, the number by which its follow-up calls name it.
    pub(super) effect_origins: Vec<u64>,
    /// The version of the note with the leader's effects that the feeder has last read.
    pub(super) effects_version: Option<u64>,
    pub(super) large_slots: Arc<LargeSlots>,
    pub(super) batch_memory: BatchMemory,
}

/// What the large calls of the next batch may take.
#[derive(Default)]
pub(super) struct BatchMemory {
    /// The batch ends with the call that uses this up.
    room: usize,
    expected_reply: usize,
}

/// What the feeder must do about its requests in this round.
enum Asked {
    Nothing,
    Stop,
    /// Publish a marker that carries these requests.
    Marker(Requests),
    /// A marker is wanted, but must wait until all earlier slots are committed.
    MarkerLater,
}

/// Where the stage `replicate`, which waits for each entry's commit, stands.
#[derive(Default)]
pub(super) struct Replicate {
    /// Identifies the stage by its progress word. `None` if the ring has no such stage, and then only
    /// committed entries enter the ring.
    progress_word: Option<usize>,
    published_slots: Sequence,
    /// The sequence in the log of each slot that the stage hasn't passed.
    uncommitted_slots: VecDeque<Sequence>,
    /// The log's committed sequence when the stage last moved.
    committed: Sequence,
}

impl Replicate {
    pub(super) fn new(progress_word: Option<usize>) -> Self {
        Self { progress_word, ..Self::default() }
    }

    #[inline]
    fn is_in_ring(&self) -> bool {
        self.progress_word.is_some()
    }

    /// Returns how many more slots may be ahead of the commit.
    fn room(&self, half_ring: usize) -> usize {
        let used = self.uncommitted_slots.len();
        assert!(used <= half_ring, "at most half of the ring is ahead of the commit");
        half_ring - used
    }

    /// Returns true if the entry with this sequence would be the first that is ahead of the commit.
    #[inline(always)]
    fn would_begin_running_ahead(&self, sequence: Sequence) -> bool {
        sequence >= self.committed && self.uncommitted_slots.is_empty()
    }

    /// Returns true if the entry with this sequence may enter the ring only as the first of a batch. `entry`
    /// is `None` if this build can't decode it.
    #[inline]
    fn must_begin_batch(&self, sequence: Sequence, entry: Option<Entry<'_>>) -> bool {
        if sequence < self.committed {
            // The feeder must wait until the stages have handled the entries before a tentative call, and it
            // can wait only between batches.
            return entry.is_some_and(|entry| entry.tentative_timer().is_some());
        }
        // The first uncommitted entry in the ring must pass `may_run_ahead`, which runs only between batches.
        if self.would_begin_running_ahead(sequence) {
            return true;
        }
        // The ring already has uncommitted entries. Only a client's call may join them, so any other entry
        // must wait for a later batch.
        !entry.is_some_and(|entry| entry.is_from_client())
    }

    /// Lets the stage `replicate` pass on the slots whose entries are below `committed`, and runs `guests`,
    /// the stages that share the feeder's thread.
    fn release_committed(&mut self, committed: Sequence, guests: &mut Option<&mut Guests<'_>>) {
        self.committed = committed;
        let newly_committed = self.uncommitted_slots.partition_point(|sequence| *sequence < committed);
        self.uncommitted_slots.drain(..newly_committed);
        let held_back = self.uncommitted_slots.len() as Sequence;
        assert!(held_back == 0 || self.is_in_ring(), "only `replicate` can hold a slot back");
        assert!(held_back <= self.published_slots, "only published slots are held back");
        if let Some(guests) = guests {
            let committed_slots = self.published_slots - held_back;
            // If the ring has `replicate`, that stage is always a guest, and `progress_word` identifies it.
            // It stops after `committed_slots`, so the later stages get no uncommitted slot.
            let limit_for_replicate = self.progress_word.map(|stage| (stage, committed_slots));
            guests.run(limit_for_replicate);
        }
    }
}

impl<D: Declaration> Feeder<D> {
    /// The body of the feeder's thread, which publishes the log's entries to the ring through `feed`.
    /// `guests` are the stages that also run on this thread.
    pub(super) fn run(mut self, mut feed: Box<dyn Feed<D::Event>>, mut guests: Option<&mut Guests<'_>>) {
        self.consumer.read_ahead();
        if self.replicate.is_in_ring() {
            self.consumer.wake_at_syncs();
        }
        let result = self.publish_until_end(&mut *feed, &mut guests);
        // Dropping the producer tells the stages that no more slots follow.
        drop(feed);
        self.release_remaining_slots(&mut guests);
        match result {
            Ok(()) => self.handle.ports.signals.supervisor.wake(),
            Err(error) => self.handle.ports.fail(error),
        }
    }

    /// Waits until the `uncommitted_slots` are committed, and releases them to the stages. Gives up if the
    /// feeder is told to stop, or if the log is closed.
    ///
    /// This runs after the last batch, so that the stages get every published slot even after a failure.
    fn release_remaining_slots(&mut self, guests: &mut Option<&mut Guests<'_>>) {
        loop {
            // An earlier request to the feeder must not end the wait below at once.
            self.handle.clear_feeder_interrupt();
            let (committed, _) = self.consumer.ends();
            self.replicate.release_committed(committed, guests);
            let Some(&first_held_back) = self.replicate.uncommitted_slots.front() else { return };
            if lock(&self.handle.requests).stop {
                return;
            }
            if !self.wait_for_log(|(committed, _)| committed > first_held_back) {
                return;
            }
        }
    }

    /// Waits until `is_ready` returns true for the log's `(committed, synced)` ends, or until a request
    /// interrupts the feeder. Returns false if the wait has instead ended because the log was closed.
    #[inline]
    fn wait_for_log(&mut self, is_ready: impl Fn((Sequence, Sequence)) -> bool) -> bool {
        // No caller waits for a standby's stages.
        let may_poll = self.pace.is_light() && self.handle.ports.is_live.get();
        let polling = self.polling.as_mut().filter(|_| may_poll);
        let _timed = polling
            .map(|it| it.poll(|| is_ready(self.consumer.ends()) || self.handle.is_feeder_interrupted()));
        let became_ready = self.consumer.wait_until(self.wait, is_ready);
        became_ready || self.handle.is_feeder_interrupted()
    }

    /// Returns the sequence of the first entry that isn't in the ring.
    #[inline]
    fn next_unpublished(&self) -> Sequence {
        self.consumer.next_sequence() - Sequence::from(self.has_peeked_entry)
    }

    /// Publishes the log's entries, and the requested markers, until the run ends.
    fn publish_until_end(
        &mut self,
        feed: &mut dyn Feed<D::Event>,
        guests: &mut Option<&mut Guests<'_>>,
    ) -> Result<(), RunError> {
        let half_ring = (self.handle.monitor.ring_size() / 2).max(1);
        loop {
            // Clear this before taking the requests, so that any later request interrupts the wait below.
            self.handle.clear_feeder_interrupt();
            let (committed, synced) = self.consumer.ends();
            self.replicate.release_committed(committed, guests);
            self.report_checked_calls();
            let awaited_slots = self.free_large_slots(feed);
            let waiting_entries = match self.take_requests() {
                Asked::Stop => return Ok(()),
                // The feeder may wait for room only if all slots are committed. That is so if a committed
                // entry waits.
                Asked::Nothing if awaited_slots.is_some() => self.peek_committed(committed)?,
                Asked::Nothing => self.peek_publishable(committed, synced, half_ring)?,
                // The marker must wait until all slots are committed, so publish no more uncommitted entries.
                Asked::MarkerLater => self.peek_committed(committed)?,
                Asked::Marker(requests) => {
                    if !self.publish_marker(feed, requests) {
                        return Ok(());
                    }
                    // The stages on this thread see the marker only when `release_committed` runs them. That
                    // must happen before the feeder waits for anything.
                    let committed_entries = self.peek_committed(committed)?;
                    if committed_entries == 0 {
                        continue;
                    }
                    // `publish_turn` may wait for room in the ring, so release the marker first.
                    self.replicate.release_committed(committed, guests);
                    committed_entries
                }
            };
            if waiting_entries == 0 {
                self.pace.note_caught_up(self.replicate.published_slots);
                self.wait_for_work(committed)?;
            } else if let Some(count) = awaited_slots {
                if !feed.change_free_slots(count, &[], |_| {}) {
                    return Ok(());
                }
            } else if !self.publish_turn(feed, waiting_entries, half_ring)? {
                return Ok(());
            }
        }
    }

    /// Frees the buffers of the large calls that have passed all stages, and sets the room for the next
    /// batch. If there is none, returns how many slots must be free first.
    #[inline]
    fn free_large_slots(&mut self, feed: &mut dyn Feed<D::Event>) -> Option<usize> {
        let expected_reply = self.handle.ports.signals.expected_reply_bytes().unwrap_or(UNKNOWN_REPLY_BYTES);
        self.batch_memory.expected_reply = expected_reply;
        // While the ring has no large call, the last room that was found still applies.
        if !self.large_slots.has_any() && self.batch_memory.room > 0 {
            return None;
        }
        let free = feed.free_slots();
        let (offsets, room) = self.large_slots.take_free(self.replicate.published_slots as usize, free);
        if !offsets.is_empty() {
            // If the ring is closed, the next batch finds that out.
            feed.change_free_slots(free, &offsets, |slot| slot.event = D::event());
        }
        match room {
            Room::Bytes(bytes) => self.batch_memory.room = bytes,
            Room::AfterFreeSlots(count) => return Some(count),
        }
        None
    }

    /// On the live leader, tells the standbys which calls are checked, so that they needn't repeat the check.
    /// A call is checked once the stages have tested that its outputs can be decoded again.
    #[inline]
    fn report_checked_calls(&self) {
        if self.handle.ports.is_live.get() {
            // Every call below `processed()` has passed the last stage, and is therefore checked.
            self.consumer.set_checked(self.checked_from..self.shared.gate.processed());
        }
    }

    /// Returns what other threads have asked the feeder to do. Every request except `stop` needs a marker.
    /// The requests are cleared only if that marker can be published now.
    #[inline]
    fn take_requests(&self) -> Asked {
        let mut requests = lock(&self.handle.requests);
        if requests.stop {
            return Asked::Stop;
        }
        let wants_marker = requests.marker || requests.unlogged_snapshot || requests.due_calls.is_some();
        if !wants_marker {
            return Asked::Nothing;
        }
        // A marker waits until all earlier slots are committed. Otherwise a snapshot at the marker could
        // include entries that a new leader replaces, and markers behind those entries could fill the ring.
        if !self.replicate.uncommitted_slots.is_empty() {
            return Asked::MarkerLater;
        }
        Asked::Marker(std::mem::take(&mut *requests))
    }

    /// Peeks at the next entry, unless the feeder has done so already. Returns how many committed entries
    /// wait to enter the ring, beginning with that one.
    #[inline]
    fn peek_committed(&mut self, committed: Sequence) -> Result<usize, Failure> {
        if !self.has_peeked_entry {
            self.has_peeked_entry = self.consumer.try_next().map_err(unreadable)?.is_some();
        }
        if !self.has_peeked_entry {
            return Ok(0);
        }
        // This is negative if the feeder has run ahead of the commit. No committed entry waits then.
        Ok(usize::try_from(committed - self.next_unpublished()).unwrap_or(0))
    }

    /// Returns how many entries may enter the ring now. The log is committed below the sequence `committed`,
    /// and is on this replica's disk below `synced`.
    #[inline]
    fn peek_publishable(
        &mut self,
        committed: Sequence,
        synced: Sequence,
        half_ring: usize,
    ) -> Result<usize, Failure> {
        let committed_entries = self.peek_committed(committed)?;
        if committed_entries > 0 {
            return Ok(committed_entries);
        }
        let has_entry_to_run_ahead = self.has_peeked_entry && self.may_run_ahead()?;
        if !has_entry_to_run_ahead {
            return Ok(0);
        }
        // The peeked entry may have arrived after the caller read `synced`, so count at least that entry.
        let synced_entries = (synced - self.next_unpublished()).max(1) as usize;
        Ok(synced_entries.min(self.replicate.room(half_ring)))
    }

    /// Waits for a commit beyond `committed`, for a request, or for a synced entry that might enter the ring
    /// before its commit. Fails if the log is closed.
    #[inline]
    fn wait_for_work(&mut self, committed: Sequence) -> Result<(), Failure> {
        let next = self.next_unpublished();
        // A newly synced entry is work only if it can enter the ring uncommitted. That needs the stage
        // `replicate`, which holds it back until the commit. And no peeked entry may be waiting before it.
        let waits_for_sync = self.replicate.is_in_ring() && !self.has_peeked_entry;
        let has_moved =
            |(now_committed, now_synced)| now_committed > committed || (waits_for_sync && now_synced > next);
        if self.wait_for_log(has_moved) { Ok(()) } else { Err(Failure::log_closed()) }
    }

    /// Publishes one batch of the `waiting` entries, whose size `pace` limits. Returns false if the run is
    /// ending.
    #[inline]
    fn publish_turn(
        &mut self,
        feed: &mut dyn Feed<D::Event>,
        waiting: usize,
        half_ring: usize,
    ) -> Result<bool, RunError> {
        let ports = &self.handle.ports;
        let role = if ports.is_live.get() {
            Role::Live { has_effects: !ports.effects.is_empty() }
        } else if ports.signals.leads.get() {
            Role::Replaying
        } else {
            Role::Standby
        };
        let turn = self.pace.next_turn(role, Instant::now);
        // Uncommitted entries may occupy up to half of the ring, and only this thread can release their
        // slots. A larger batch than the other half could wait for those slots forever.
        let batch_limit = turn.max_entries.min(half_ring).min(self.affordable_entries()?);
        let is_open = self.publish_batch(feed, waiting.min(batch_limit))?;
        // A standby yields between batches, so that it doesn't delay the threads that replicate.
        if is_open && turn.yields && waiting > turn.max_entries {
            thread::yield_now();
        }
        Ok(is_open)
    }

    /// Returns how many entries like the consumer's current one fit into the room for large calls. A batch
    /// that runs out of room ends early anyway, but its remaining slots are wasted on markers.
    #[inline]
    fn affordable_entries(&self) -> Result<usize, Failure> {
        let input = self.consumer.current().map_err(unreadable)?.payload().len();
        Ok(self.large_size(input).map_or(usize::MAX, |bytes| self.batch_memory.room / bytes + 1))
    }

    /// Returns the memory that a call with an input of this size will probably take, if it is a large call.
    #[inline(always)]
    fn large_size(&self, input: usize) -> Option<usize> {
        let bytes = input + REPLY_COPIES * self.batch_memory.expected_reply;
        (bytes > self.large_slots.kept_bytes).then_some(bytes)
    }

    /// Counts the call that was just decoded into this slot of the run. Returns whether the batch has room
    /// for another call.
    #[inline(always)]
    fn count_call(&mut self, slot: usize) -> bool {
        let input = self.sequencer.input_bytes;
        let Some(bytes) = self.large_size(input) else { return true };
        self.large_slots.note_call(slot, input, self.batch_memory.expected_reply);
        self.batch_memory.room = self.batch_memory.room.saturating_sub(bytes);
        self.batch_memory.room > 0
    }

    /// Returns true if the consumer's current entry may run ahead: enter the ring before it is committed.
    fn may_run_ahead(&self) -> Result<bool, Failure> {
        // A new leader may still replace an uncommitted entry, so a recovery must not blame a crash on one.
        // Entries therefore run ahead only on the live leader, which has finished its recovery.
        if !self.replicate.is_in_ring() || !self.handle.ports.is_live.get() {
            return Ok(false);
        }
        let event = self.consumer.current().map_err(unreadable)?;
        // Only a client's call runs ahead. Other entries can take effect as soon as the feeder reads them.
        Ok(Entry::decode(&event).is_some_and(|entry| entry.is_from_client()))
    }

    /// Publishes a marker that carries these requests. Returns false if the run is ending.
    fn publish_marker(&mut self, feed: &mut dyn Feed<D::Event>, requests: Requests) -> bool {
        assert!(self.replicate.uncommitted_slots.is_empty(), "a marker follows only committed entries");
        // The marker gets its sequence from the sequencer, so bring the sequencer up to date first.
        // The consumer skips timer events that someone has published directly to the log, so the
        // sequencer never sees them.
        let passed_end = self.next_unpublished().min(self.replicate.committed);
        let cursor = &mut self.sequencer.cursor;
        cursor.next = cursor.next.max(passed_end);
        let mut header = self.sequencer.marker();
        if requests.unlogged_snapshot {
            self.begin_snapshot(&mut header, SnapshotCause::Unlogged);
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
        if is_open {
            self.replicate.published_slots += 1;
        }
        is_open
    }

    /// Publishes a batch of at most `wanted` entries that begins with the consumer's current entry. Returns
    /// false if the run is ending.
    fn publish_batch(&mut self, feed: &mut dyn Feed<D::Event>, wanted: usize) -> Result<bool, RunError> {
        let Some(mut count) = self.prepare_batch(wanted)? else { return Ok(false) };
        // `ports.strict_from` can change during the run, so refresh the sequencer's copy for each batch.
        self.sequencer.strict_from = self.handle.ports.strict_from.get();
        let first_entry = Entry::decode(&self.consumer.current().map_err(unreadable)?);
        if let Some(Entry::Call { origin: Origin::Timer { is_tentative, .. }, .. }) = first_entry {
            // A batch that begins with a scheduled call has only that call.
            count = 1;
            // The handlers of earlier calls may still cancel a tentative call, or set a timer that is due
            // sooner. To find out, wait until the stages have handled those calls.
            if is_tentative {
                let earlier_entries_end = self.sequencer.cursor.next;
                if !self.wait_for_collector(|| self.processed() >= earlier_entries_end) {
                    return Ok(false);
                }
            }
        }
        let mut filled = Ok(());
        let is_open = feed.publish(count, &mut |slots| filled = self.fill(slots));
        filled?;
        Ok(is_open)
    }

    /// Returns how many of the `wanted` entries the next batch may have, or `None` if the run is ending.
    #[inline]
    fn prepare_batch(&mut self, wanted: usize) -> Result<Option<usize>, RunError> {
        let ports = &self.handle.ports;
        // A side run must not overtake the main run.
        if !ports.is_live.get() && ports.is_side_run() {
            let Some(allowed_entries) = self.wait_for_main_run() else { return Ok(None) };
            return Ok(Some(wanted.min(allowed_entries)));
        }
        // A run that isn't live (a standby, or a leader in recovery) repeats what a leader has done.
        if !ports.is_live.get() {
            let Some(log) = self.shared.log() else { return Ok(None) };
            self.apply_leaders_notes(&log)?;
            self.sequencer.checked_by_leader = self.consumer.checked();
        }
        Ok(Some(wanted))
    }

    /// Waits until the main run has processed the consumer's current entry. Returns how many entries this run
    /// may then publish, or `None` if this run is ending.
    ///
    /// The main run may fail at a call, and no effect of this side run may act on that call.
    fn wait_for_main_run(&self) -> Option<usize> {
        let current_entry = self.consumer.next_sequence() - 1;
        let processed_by_main_run = || self.shared.gate.processed();
        if !self.wait_for_collector(|| processed_by_main_run() > current_entry) {
            return None;
        }
        // `processed_by_main_run()` may have dropped since the wait, but `current_entry` still counts.
        Some((processed_by_main_run() - current_entry).max(1) as usize)
    }

    /// Updates this run from the notes that a leader has stored with `log`. Fails if the run can't continue
    /// with a changed note.
    fn apply_leaders_notes(&mut self, log: &Stream) -> Result<(), RunError> {
        let ports = &self.handle.ports;
        // `recheck_unknown_to_leader` applies the list of effects, and so does the supervisor's thread. Both
        // hold this lock meanwhile, so that an older list never overwrites a newer one.
        let mut watch = lock(&self.handle.watch);
        watch.follow_decisions_and_manifest(log, ports, self.sequencer.cursor.next)?;
        effects::recheck_unknown_to_leader(log, ports, &watch.planned, &mut self.effects_version);
        Ok(())
    }

    /// Returns the sequence below which every entry has passed this run's collector.
    fn processed(&self) -> Sequence {
        // `gate` tracks the main run. At any time, a new main run can take over, which makes this run a side
        // run. So read `gate` first: if `by_this_side_run` is still `None` afterwards, `gate` was this run's.
        let by_main_run = self.shared.gate.processed();
        let by_this_side_run = self.handle.ports.side_run.processed();
        by_this_side_run.unwrap_or(by_main_run)
    }

    /// Waits until a condition on a collector's progress holds. Returns false if the run is ending.
    fn wait_for_collector(&self, holds: impl Fn() -> bool) -> bool {
        while !holds() {
            if self.handle.ports.is_stopping.get() {
                return false;
            }
            self.shared.wait_until(Instant::now() + STOP_POLL_INTERVAL, &holds);
        }
        true
    }

    /// Fills the slots, starting with the consumer's current entry. If the entries run out or one fails, the
    /// remaining slots become markers.
    fn fill(&mut self, mut slots: Batch<'_, Slot<D::Event>>) -> Result<(), Failure> {
        self.has_peeked_entry = false;
        self.replicate.published_slots += slots.len() as Sequence;
        let mut last_call = None;
        let filled = self.fill_with_entries(&mut slots, &mut last_call);
        for slot in slots {
            self.fill_with_marker(slot);
        }
        flag_batch_end(last_call);
        filled
    }

    /// Fills slots with entries, until an entry fails or none is left for this batch. The slot at which it
    /// stops becomes a marker, and the later slots stay in `slots`. Leaves the header of the last call in
    /// `last_call`, so that the caller can flag it as the batch's end.
    #[inline(always)]
    fn fill_with_entries<'s>(
        &mut self,
        slots: &mut Batch<'s, Slot<D::Event>>,
        last_call: &mut Option<&'s mut Header>,
    ) -> Result<(), Failure> {
        let first_slot = self.replicate.published_slots as usize - slots.len();
        for (index, slot) in slots.enumerate() {
            let is_first = index == 0;
            let has_entry = match self.fill_with_entry(slot, is_first) {
                Ok(has_entry) => has_entry,
                Err(failure) => {
                    self.fill_with_marker(slot);
                    return Err(failure);
                }
            };
            if !has_entry {
                self.fill_with_marker(slot);
                break;
            }
            self.hold_back_if_uncommitted();
            let has_room = !slot.header.is_call() || self.count_call(first_slot + index);
            self.track_effect_batch(&mut slot.header, last_call);
            if !has_room {
                break;
            }
        }
        Ok(())
    }

    /// Fills a slot with the next entry. Returns false if the log has no further entry for this batch.
    #[inline(always)]
    fn fill_with_entry(&mut self, slot: &mut Slot<D::Event>, is_first: bool) -> Result<bool, Failure> {
        // The fast path reads a new entry, but the consumer already holds the first one of a batch.
        if !is_first && self.fill_with_plain_call(slot)? {
            return Ok(true);
        }
        self.fill_with_any_entry(slot, is_first)
    }

    #[inline(always)]
    fn fill_with_marker(&mut self, slot: &mut Slot<D::Event>) {
        slot.header = self.sequencer.marker();
        self.hold_back_if_uncommitted();
    }

    /// Keeps `last_call` pointing to the latest call, and flags it as the end of a batch where needed. Some
    /// effects complete their work only at a flagged call. `header` belongs to the slot that was just filled.
    #[inline(always)]
    fn track_effect_batch<'s>(&self, header: &'s mut Header, last_call: &mut Option<&'s mut Header>) {
        if header.is_call() {
            let sequence_of_call = self.sequencer.cursor.next - 1;
            // An effect that skips this call would miss a flag on it, so end the batch at the previous call.
            if self.calls_skipped_by_effects.contains(&sequence_of_call) {
                flag_batch_end(last_call.take());
            }
            *last_call = Some(header);
        } else if header.has(Header::SNAPSHOT) {
            // A recovery from this snapshot won't replay the earlier calls, so the effects must complete
            // their work on those calls first.
            flag_batch_end(last_call.take());
        }
    }

    /// Adds the slot that was just filled to `uncommitted_slots`, unless its entry is committed. The stage
    /// `replicate` doesn't pass those slots on to the later stages.
    #[inline(always)]
    fn hold_back_if_uncommitted(&mut self) {
        // A slot without an entry has the sequence of the previous entry, and is held back with that entry.
        let sequence_of_slot = self.sequencer.cursor.next - 1;
        if sequence_of_slot >= self.replicate.committed {
            self.replicate.uncommitted_slots.push_back(sequence_of_slot);
        }
    }

    /// The fast path for filling a slot, if the next entry is a call that has no id and doesn't name its
    /// client. Returns false, and consumes nothing, if the fast path doesn't apply to that entry.
    #[inline(always)]
    fn fill_with_plain_call(&mut self, slot: &mut Slot<D::Event>) -> Result<bool, Failure> {
        let replicate = &self.replicate;
        let call = self.consumer.next_if(|event| {
            let call = Entry::decode_plain(&event)?;
            if replicate.would_begin_running_ahead(event.sequence) {
                // The first uncommitted entry must begin a new batch, so leave it to the slow path.
                return None;
            }
            Some((call, Stamp::of(&event)))
        });
        let Some((call, stamp)) = call else { return Ok(false) };
        self.sequencer.fill(slot, stamp, call)?;
        Ok(true)
    }

    /// Fills a slot with the next entry, and does what else that kind of entry needs. Returns false if the
    /// log has no further entry for this batch.
    #[inline(never)]
    fn fill_with_any_entry(&mut self, slot: &mut Slot<D::Event>, is_first: bool) -> Result<bool, Failure> {
        // The consumer already holds the first entry of a batch.
        let event = if is_first { self.consumer.current().map(Some) } else { self.consumer.try_next() };
        let Some(event) = event.map_err(unreadable)? else { return Ok(false) };
        let sequence = event.sequence;
        let entry = Entry::decode(&event);
        if !is_first && self.replicate.must_begin_batch(sequence, entry) {
            // Keep the entry for the next batch.
            self.has_peeked_entry = true;
            return Ok(false);
        }
        let Some(entry) = entry else { return Err(Failure::unknown_entry(sequence)) };
        let ports = &self.handle.ports;
        self.sequencer.fill(slot, Stamp::of(&event), ports.replace_void_call(entry))?;
        match entry {
            Entry::Call { origin: Origin::Connection(Some(call)), .. } => {
                lock(&ports.client_calls).push_back(call);
                slot.header.flags |= Header::NAMES_CLIENT;
            }
            Entry::Hashes(record) => {
                let queued =
                    QueuedRecord { bytes: record.bytes.to_vec(), schedule_hash: record.schedule_hash };
                lock(&ports.hash_records).push_back(queued);
                slot.header.flags |= Header::HASHES;
            }
            Entry::Call { origin: Origin::Effect(effect, cause), .. } => self.note_follow_up(effect, cause),
            Entry::Snapshot => self.begin_logged_snapshot(&mut slot.header),
            Entry::SnapshotHash(hash) => self.verify_snapshot_hash(sequence, hash)?,
            // The sequencer has done all that these need.
            Entry::Call { .. }
            | Entry::Tick
            | Entry::Version(_)
            | Entry::Session(..)
            | Entry::Received(_)
            | Entry::Channel(_) => {}
        }
        Ok(true)
    }

    /// Records that the log has a follow-up call of `effect`.
    ///
    /// The effect may run again for the same entry, and repeat the call. The leader uses `last_logged_cause`
    /// to drop the duplicate.
    #[inline]
    fn note_follow_up(&self, effect: u64, cause: Cause) {
        // This build may not have the effect.
        let Some(index) = self.effect_origins.iter().position(|origin| *origin == effect) else { return };
        let mut queue = lock(&self.handle.ports.effects[index].queue);
        // Two runs may share this queue. The slower run must not lower `last_logged_cause`.
        if queue.last_logged_cause.is_none_or(|last_logged| cause > last_logged) {
            queue.last_logged_cause = Some(cause);
        }
    }

    /// Fails if `hash`, the hash of a leader's snapshot, differs from the hash of this run's own snapshot.
    /// `sequence` is that of the log's entry that carries `hash`.
    fn verify_snapshot_hash(&self, sequence: Sequence, hash: SnapshotHash) -> Result<(), Failure> {
        if sequence < self.accepted_below {
            return Ok(());
        }
        // Up to `compared_after`, the hashes may rightly differ. For example, the leader's snapshot may cover
        // other stages or workers than this run has.
        let compared_after = lock(&self.handle.watch).snapshots_compared_after();
        if hash.next <= compared_after {
            return Ok(());
        }
        lock(&self.snapshot_hashes).compare_and_remember(hash)
    }

    /// Begins the snapshot that an `Entry::Snapshot` requests. `header` belongs to that entry's slot.
    fn begin_logged_snapshot(&self, header: &mut Header) {
        let ports = &self.handle.ports;
        let is_replaying_leader = !ports.is_live.get() && ports.signals.leads.get();
        if is_replaying_leader {
            // A leader that replays its log ignores the old requests in it. A standby doesn't ignore them.
            return;
        }
        self.begin_snapshot(header, SnapshotCause::LogEntry);
    }

    /// Starts a snapshot after the entry that was read last, unless the previous snapshot is still in
    /// progress.
    fn begin_snapshot(&self, header: &mut Header, cause: SnapshotCause) {
        let ports = &self.handle.ports;
        if ports.is_snapshotting.set(true) {
            return;
        }

        let is_logged = matches!(cause, SnapshotCause::LogEntry);
        // An unlogged snapshot always clones, because the service accepts no calls at that time anyway.
        let uses_replay = is_logged && self.prefers_replay_to_clone();
        ports.is_snapshot_by_replay.set(uses_replay);
        ports.send_snapshot_part(Part::Begin {
            cursor: self.sequencer.cursor,
            inherited: self.sequencer.inherited_identity(),
            inboxes: lock(&ports.channels.inboxes).clone(),
            is_logged,
        });
        header.flags |= Header::SNAPSHOT;
    }

    /// Returns true if a snapshot should compute its states by replaying the log, because cloning them would
    /// pause the calls.
    fn prefers_replay_to_clone(&self) -> bool {
        let ports = &self.handle.ports;
        // A standby answers no calls, so it clones its states, and compares them with the leader's snapshot.
        if !ports.is_live.get() {
            return false;
        }
        // A service whose stages run in several processes always clones.
        let has_one_process = ports.peers.get().is_none();
        has_one_process && lock(&ports.clone_cost).needs_replay(ports.usage())
    }
}

/// Marks this call, if there is one, as the last of its batch. An effect that works in batches then completes
/// its work.
fn flag_batch_end(last_call: Option<&mut Header>) {
    if let Some(header) = last_call {
        header.flags |= Header::ENDS_BATCH;
    }
}

#[cold]
fn unreadable(error: ConsumeError) -> Failure {
    Failure::storage(format!("the log can't be read: {error}"))
}
