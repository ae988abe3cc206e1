//! Reads entries from the log into the ring. Recovery, standbys and the live leader all use this code path,
//! so the stages can't behave differently in a replay.
//!
//! The feeder also moves the ring's stage `replicate`, which passes a slot once its entry is committed. So on
//! the live leader, calls can enter the ring as soon as they are synced, for the stages that don't wait for
//! `replicate`. Such a slot is *ahead* of the commit.
//!
//! A new leader may replace an entry that isn't committed, so these rules keep such an entry from having any
//! result:
//!
//! - Only the calls of clients run ahead of the commit. Every other entry acts when the sequencer reads it.
//! - A requested marker waits until no slot is ahead, so a snapshot or an answer to a retry includes only
//!   committed entries.
//! - At most half of the ring is ahead. Only the feeder can release those slots, so it must never wait for
//!   them.
//!
//! Other terms:
//!
//! - A *run* lasts from one recovery of the service to the next. It is *live* once this replica leads and has
//!   replayed its log. The *ports* are the data that its stages share with the service's own threads.
//! - A *side run* only lets stuck effects catch up, while the *main run* answers the calls.
//! - A *marker* is a slot without an entry. It carries a request to the stages, or fills up a batch.
//! - *Guests* are the stages that run on the feeder's thread.
//! - The *sequencer* decodes entries into slots. Its `cursor.next` is the sequence after its last entry.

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
use crate::stored::cause::Cause;
use crate::stored::entry::{Entry, Origin, SnapshotHash};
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
    /// Hashes in the log before this sequence aren't compared, because a divergence there was accepted.
    pub(super) accepted_below: Sequence,
    /// The first entry of this run that comes after every skip. Only calls from here on are reported as
    /// checked: a standby may not have heard of a skip yet, and must then find the fault by its own check.
    pub(super) checked_from: Sequence,
    /// The calls that some effect skips.
    pub(super) skipped_effects: Vec<Sequence>,
    /// For each effect, the number by which its follow-up calls name it.
    pub(super) effect_origins: Vec<u64>,
    /// The version of the note with the leader's effects that the feeder has last read.
    pub(super) effects_version: Option<u64>,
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

/// Where the stage `replicate` stands.
#[derive(Default)]
pub(super) struct Replicate {
    /// Identifies the stage by its progress word. `None` if the ring has no such stage, and then only
    /// committed entries enter the ring.
    word: Option<usize>,
    /// The number of slots that were published.
    published: Sequence,
    /// The sequence in the log of each slot that the stage hasn't passed.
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

    /// Returns true if the entry with this sequence would be the first that is ahead of the commit.
    #[inline(always)]
    fn would_begin_running_ahead(&self, sequence: Sequence) -> bool {
        sequence >= self.committed && self.ahead.is_empty()
    }

    /// Returns true if the entry with this sequence may enter the ring only as the first of a batch. `entry`
    /// is `None` if this build can't decode it.
    #[inline]
    fn must_begin_batch(&self, sequence: Sequence, entry: Option<Entry<'_>>) -> bool {
        let is_committed = sequence < self.committed;
        if is_committed {
            // A scheduled call that earlier entries may cancel needs the results of all of them.
            return entry.is_some_and(|entry| entry.tentative_timer().is_some());
        }
        // Whether to run ahead of the commit is decided only between batches.
        if self.would_begin_running_ahead(sequence) {
            return true;
        }
        // Only calls of clients may follow the slots that are ahead.
        let is_from_client = entry.is_some_and(|entry| entry.is_from_client());
        !is_from_client
    }

    /// Releases the slots whose entries are below `committed`, and runs `guests`, the stages that share the
    /// feeder's thread. If the ring has the stage `replicate`, it is always a guest, and passes the released
    /// slots when it runs here.
    fn advance(&mut self, committed: Sequence, guests: &mut Option<&mut Guests<'_>>) {
        self.committed = committed;
        self.ahead.drain(..self.ahead.partition_point(|sequence| *sequence < committed));
        assert!(self.ahead.is_empty() || self.word.is_some(), "only `replicate` can hold a slot back");
        assert!(self.ahead.len() as Sequence <= self.published, "only published slots are held back");
        if let Some(guests) = guests {
            let committed_slots = self.published - self.ahead.len() as Sequence;
            // `replicate` is the guest with this progress word. It must stop after the committed slots.
            let limit = self.word.map(|word| (word, committed_slots));
            guests.run(limit);
        }
    }
}

impl<D: Declaration> Feeder<D> {
    /// The feeder's thread. `guests` are the stages that this thread runs, too.
    pub(super) fn run(mut self, mut feed: Box<dyn Feed<D::Event>>, mut guests: Option<&mut Guests<'_>>) {
        // Let the consumer also return entries that are synced, but not committed yet.
        self.consumer.read_ahead();
        let fed = self.feed(&mut *feed, &mut guests);
        // `feed` is the ring's producer. Dropping it tells the stages that no more slots follow.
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
            // Each request to the feeder sets the stopper. Reset it, or the wait below would end at once.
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
        if self.consumer.wait_until(self.wait, holds) {
            return true;
        }
        // A request interrupts the wait by setting the stopper. Without one, the log was closed.
        self.handle.stopper.is_stopped()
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
            self.report_checked_calls();
            let waiting_entries = match self.take_requests() {
                Asked::Stop => return Ok(()),
                Asked::Nothing => self.peek_publishable(committed, synced, half_ring)?,
                // The marker waits for the slots that are ahead of the commit, so add no more of those.
                Asked::MarkerLater => self.peek_committed(committed)?,
                Asked::Marker(requests) => {
                    if !self.publish_marker(feed, requests) {
                        return Ok(());
                    }
                    // The stages get the marker only when `advance` moves `replicate` past it. So on both
                    // paths below, `advance` must run before the feeder waits for anything.
                    let committed_entries = self.peek_committed(committed)?;
                    if committed_entries == 0 {
                        // Skip `wait_for_work`. The next round calls `advance`.
                        continue;
                    }
                    // Call `advance` now, because `publish_turn` may wait for room in the ring.
                    self.replicate.advance(committed, guests);
                    committed_entries
                }
            };
            if waiting_entries == 0 {
                pace.note_caught_up();
                self.wait_for_work(committed)?;
            } else if !self.publish_turn(feed, &mut pace, waiting_entries, half_ring)? {
                return Ok(());
            }
        }
    }

    /// The live leader checks that each call's outputs can be read back. This tells the standbys which calls
    /// have passed that check, so that they needn't repeat it.
    #[inline]
    fn report_checked_calls(&self) {
        if self.handle.ports.is_live.get() {
            // The calls below `processed` have passed the collector, and so the check.
            self.consumer.set_checked(self.checked_from..self.shared.gate.processed());
        }
    }

    /// Returns what the requests ask for. Clears them only if their marker can be published now.
    #[inline]
    fn take_requests(&self) -> Asked {
        let mut requests = lock(&self.handle.requests);
        if requests.stop {
            return Asked::Stop;
        }
        let wants_marker = requests.marker || requests.snapshot || requests.due_calls.is_some();
        if !wants_marker {
            return Asked::Nothing;
        }
        // A marker waits until all earlier slots are committed. Otherwise its snapshot could include entries
        // that a new leader replaces, and markers that are held back could fill the ring.
        if !self.replicate.ahead.is_empty() {
            return Asked::MarkerLater;
        }
        Asked::Marker(std::mem::take(&mut *requests))
    }

    /// Reads the next entry, unless the feeder holds it already. Returns how many committed entries wait to
    /// enter the ring, beginning with that one.
    #[inline]
    fn peek_committed(&mut self, committed: Sequence) -> Result<usize, Failure> {
        if !self.holds_entry {
            self.holds_entry = self.consumer.try_next().map_err(unreadable)?.is_some();
        }
        if !self.holds_entry {
            return Ok(0);
        }
        // The difference is negative if the feeder has run ahead of the commit.
        Ok(usize::try_from(committed - self.next_unpublished()).unwrap_or(0))
    }

    /// Like `peek_committed`. But if no committed entry waits, this returns how many entries that are only
    /// synced may enter the ring ahead of the commit.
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
        if !self.holds_entry || !self.may_run_ahead()? {
            return Ok(0);
        }
        // The entry that the feeder holds counts even if it was synced after `synced` was read.
        let synced_entries = (synced - self.next_unpublished()).max(1) as usize;
        Ok(synced_entries.min(self.replicate.room(half_ring)))
    }

    /// Waits for a commit beyond `committed`, for a synced entry that might run ahead, or for a request.
    /// Fails if the log is closed.
    #[inline]
    fn wait_for_work(&mut self, committed: Sequence) -> Result<(), Failure> {
        let next = self.next_unpublished();
        let has_replicate_stage = self.replicate.word.is_some();
        // A newly synced entry is of use only if it might run ahead. That needs the stage `replicate`. And if
        // the feeder holds an entry that can't enter the ring yet, no later entry can either.
        let waits_for_sync = has_replicate_stage && !self.holds_entry;
        let has_moved =
            |(now_committed, now_synced)| now_committed > committed || (waits_for_sync && now_synced > next);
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
        // Up to half of the ring may be held back by `replicate`. A batch takes at most the other half, so
        // that it never waits for those slots.
        let is_open = self.publish(feed, waiting.min(half_ring).min(turn.max_entries))?;
        // A standby yields between batches, so that it doesn't delay the threads that replicate.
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
    /// of clients may, because other entries can take effect as soon as they are read. Only the live leader
    /// runs ahead, so that a recovery never blames a crash on an entry that a new leader may replace.
    fn may_run_ahead(&self) -> Result<bool, Failure> {
        if self.replicate.word.is_none() || !self.handle.ports.is_live.get() {
            return Ok(false);
        }
        Ok(Entry::decode(&self.consumer.current().map_err(unreadable)?).is_some_and(|it| it.is_from_client()))
    }

    /// Publishes one slot without an entry, which carries these requests. Returns false if the run is ending.
    fn publish_marker(&mut self, feed: &mut dyn Feed<D::Event>, requests: Requests) -> bool {
        assert!(self.replicate.ahead.is_empty(), "a marker follows only committed entries");
        // The marker gets its sequence from the sequencer, so bring the sequencer up to date first.
        self.pass_skipped_events();
        let mut header = self.sequencer.marker();
        if requests.snapshot {
            let is_logged = false;
            header.flags |= self.begin_snapshot(is_logged);
        }
        if let Some(due) = requests.due_calls {
            // Ask the stages for their scheduled calls that are due by this time, which the field `timer`
            // carries.
            header.timer = due;
            header.flags |= Header::ASKS_FOR_CALLS;
        }
        let is_open = feed.publish(1, &mut |slots| {
            for slot in slots {
                slot.header = header;
            }
        });
        if is_open {
            self.replicate.published += 1;
        }
        is_open
    }

    /// Moves the sequencer past the committed events that the consumer has skipped. The consumer skips timer
    /// events that someone has published directly to the log.
    fn pass_skipped_events(&mut self) {
        // Each event below `next_unpublished` has either entered the ring or been skipped.
        let skipped_to = self.next_unpublished().min(self.replicate.committed);
        let cursor = &mut self.sequencer.cursor;
        cursor.next = cursor.next.max(skipped_to);
    }

    /// Publishes a batch of at most `wanted` entries that begins with the consumer's current entry. Returns
    /// false if the run is ending.
    fn publish(&mut self, feed: &mut dyn Feed<D::Event>, wanted: usize) -> Result<bool, RunError> {
        let Some(mut count) = self.prepare_batch(wanted)? else { return Ok(false) };
        // The sequencer flags the entries from `strict_from` on, for which stricter rules on timers and
        // outputs apply. That sequence may be set during the run, so copy it for each batch.
        self.sequencer.strict_from = self.handle.ports.strict_from.get();
        let first_entry = Entry::decode(&self.consumer.current().map_err(unreadable)?);
        if let Some(Entry::Call { origin: Origin::Timer { is_tentative, .. }, .. }) = first_entry {
            // A batch that begins with a scheduled call has only that call.
            count = 1;
            // A scheduled call is tentative if it was logged together with earlier calls. It is void if one
            // of those cancels it, or sets a timer that is due sooner. So the stages must handle the earlier
            // entries first.
            let earlier_entries_end = self.sequencer.cursor.next;
            if is_tentative && !self.wait_until(|| self.processed() >= earlier_entries_end) {
                return Ok(false);
            }
        }
        let mut filled = Ok(());
        let is_open = feed.publish(count, &mut |slots| filled = self.fill(slots));
        filled?;
        Ok(is_open)
    }

    /// Returns how many of the `wanted` entries the next batch may have, or `None` if the run is ending.
    /// A side run first waits for the main run. A standby, or a leader that is recovering, first reads the
    /// log's notes, in which a leader stores its manifest, its skips and its effects.
    #[inline]
    fn prepare_batch(&mut self, wanted: usize) -> Result<Option<usize>, RunError> {
        let ports = &self.handle.ports;
        // A side run only lets stuck effects catch up, and stays behind the main run.
        let is_side_run = !ports.is_live.get() && ports.side_run.is_aside();
        if is_side_run {
            return Ok(self.wait_for_main_run().map(|processed_entries| wanted.min(processed_entries)));
        }
        if !ports.is_live.get() {
            let Some(log) = self.shared.log() else { return Ok(None) };
            self.follow_notes(&log)?;
            // `checked` is the range of calls whose outputs the leader has already checked, so that this run
            // needn't check them again. The leader sets it in `report_checked_calls`.
            self.sequencer.checked = self.consumer.checked();
        }
        Ok(Some(wanted))
    }

    /// In a side run, waits until the main run has processed the consumer's current entry, so that no effect
    /// acts on a call at which the main run fails. Returns how many entries the main run has processed from
    /// that one on, or `None` if this run is ending.
    fn wait_for_main_run(&self) -> Option<usize> {
        let current_entry = self.consumer.next_sequence() - 1;
        let processed_by_main_run = || self.shared.gate.processed();
        if !self.wait_until(|| processed_by_main_run() > current_entry) {
            return None;
        }
        // The wait has shown that the current entry is processed, so it counts whatever the gate says now.
        Some((processed_by_main_run() - current_entry).max(1) as usize)
    }

    /// Reads the log's notes, in which a leader stores its manifest, the calls that it skips, and its list of
    /// effects. Applies any change to this run, or fails if the run can't continue with it.
    fn follow_notes(&mut self, log: &Stream) -> Result<(), RunError> {
        let ports = &self.handle.ports;
        // Hold this lock during `effects::follow` too. Otherwise the supervisor could overwrite the result
        // with what it has read from an older list of effects.
        let mut watch = lock(&self.handle.watch);
        watch.follow(log, ports, self.sequencer.cursor.next)?;
        effects::follow(log, ports, &watch.planned, &mut self.effects_version);
        Ok(())
    }

    /// Returns the sequence below which every entry has passed this run's collector.
    fn processed(&self) -> Sequence {
        // The gate, which admits the service's calls, stores the progress of the main run. This run may
        // become a side run at any time, and the gate then shows another run's progress. So read the gate
        // first: if this is no side run afterwards, the gate's value was this run's own.
        let at_gate = self.shared.gate.processed();
        let own_if_side_run = self.handle.ports.side_run.processed();
        own_if_side_run.unwrap_or(at_gate)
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

    /// Fills the slots, starting with the consumer's current entry. Unused slots become markers, also after
    /// an entry has failed.
    fn fill(&mut self, mut slots: Batch<'_, Slot<D::Event>>) -> Result<(), Failure> {
        // The first slot takes the entry that the feeder holds.
        self.holds_entry = false;
        self.replicate.published += slots.len() as Sequence;
        let mut last_call = None;
        let filled = self.fill_with_entries(&mut slots, &mut last_call);
        for slot in slots {
            self.fill_with_marker(slot);
        }
        end_batch(last_call);
        filled
    }

    /// Fills slots with entries, until an entry fails or none is left for this batch. The slot at which it
    /// stops becomes a marker, and the later slots stay in `slots`.
    ///
    /// Leaves the header of the last call in `last_call`, which `fill` then passes to `end_batch`.
    #[inline(always)]
    fn fill_with_entries<'s>(
        &mut self,
        slots: &mut Batch<'s, Slot<D::Event>>,
        last_call: &mut Option<&'s mut Header>,
    ) -> Result<(), Failure> {
        for (index, slot) in slots.enumerate() {
            let is_first = index == 0;
            match self.fill_with_entry(slot, is_first) {
                Ok(true) => {
                    self.hold_back_if_uncommitted();
                    self.track_effect_batch(&mut slot.header, last_call);
                }
                Ok(false) => {
                    self.fill_with_marker(slot);
                    break;
                }
                Err(failure) => {
                    self.fill_with_marker(slot);
                    return Err(failure);
                }
            }
        }
        Ok(())
    }

    /// Fills a slot with the next entry. Returns false if the log has no further entry for this batch.
    #[inline(always)]
    fn fill_with_entry(&mut self, slot: &mut Slot<D::Event>, is_first: bool) -> Result<bool, Failure> {
        // The fast path reads a new entry, but the consumer already holds the first one of a batch.
        if !is_first && self.fill_plain_call(slot)? {
            return Ok(true);
        }
        self.fill_slot(slot, is_first)
    }

    #[inline(always)]
    fn fill_with_marker(&mut self, slot: &mut Slot<D::Event>) {
        slot.header = self.sequencer.marker();
        self.hold_back_if_uncommitted();
    }

    /// Keeps `last_call` at the latest call. `header` belongs to the slot that was just filled.
    ///
    /// An effect that works in batches completes its work at a call with the flag `ENDS_BATCH`. This sets
    /// that flag on the previous call if the new slot is a snapshot, or a call that an effect skips.
    #[inline(always)]
    fn track_effect_batch<'s>(&self, header: &'s mut Header, last_call: &mut Option<&'s mut Header>) {
        if header.is_call() {
            let sequence_of_call = self.sequencer.cursor.next - 1;
            // An effect that skips this call must see the end of its batch at the call before.
            if self.skipped_effects.contains(&sequence_of_call) {
                end_batch(last_call.take());
            }
            *last_call = Some(header);
        } else if header.has(Header::SNAPSHOT) {
            // End the batch before a snapshot, so that effects complete their work. A recovery from the
            // snapshot won't replay the earlier calls.
            end_batch(last_call.take());
        }
    }

    /// Makes `replicate` hold back the slot that was just filled, unless its entry is committed.
    #[inline(always)]
    fn hold_back_if_uncommitted(&mut self) {
        // A marker has the sequence of the entry before it, so it is held back together with that entry.
        let sequence_of_slot = self.sequencer.cursor.next - 1;
        if sequence_of_slot >= self.replicate.committed {
            self.replicate.ahead.push_back(sequence_of_slot);
        }
    }

    /// The fast path of [`fill_slot`](Self::fill_slot), for a call that has no id and doesn't name its
    /// client. Returns false, and consumes nothing, if the fast path doesn't apply to the next entry.
    #[inline(always)]
    fn fill_plain_call(&mut self, slot: &mut Slot<D::Event>) -> Result<bool, Failure> {
        let replicate = &self.replicate;
        let call = self.consumer.next_if(|event| {
            let call = Entry::decode_plain(&event)?;
            if replicate.would_begin_running_ahead(event.sequence) {
                // `fill_slot` keeps this entry for the next batch.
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
    fn fill_slot(&mut self, slot: &mut Slot<D::Event>, is_first: bool) -> Result<bool, Failure> {
        // The consumer already holds the first entry of a batch.
        let event = if is_first { self.consumer.current().map(Some) } else { self.consumer.try_next() };
        let Some(event) = event.map_err(unreadable)? else { return Ok(false) };
        let sequence = event.sequence;
        let entry = Entry::decode(&event);
        if !is_first && self.replicate.must_begin_batch(sequence, entry) {
            // Keep the entry for the next batch.
            self.holds_entry = true;
            return Ok(false);
        }
        let Some(entry) = entry else { return Err(Failure::unknown_entry(sequence)) };
        let ports = &self.handle.ports;
        // `confirm` replaces a scheduled call with a tick if earlier entries have cancelled it, or have set a
        // timer that is due sooner. It returns any other entry unchanged.
        self.sequencer.fill(slot, Stamp::of(&event), ports.confirm(entry))?;
        match entry {
            // These two queue details for the collector, and the flag tells it to take them.
            Entry::Call { origin: Origin::Connection(Some(call)), .. } => {
                lock(&ports.client_calls).push_back(call);
                slot.header.flags |= Header::NAMES_CLIENT;
            }
            Entry::Hashes(record) => {
                let queued = QueuedRecord { bytes: record.bytes.to_vec(), scheduled: record.scheduled };
                lock(&ports.hash_records).push_back(queued);
                slot.header.flags |= Header::HASHES;
            }
            Entry::Call { origin: Origin::Effect(effect, cause), .. } => self.note_follow_up(effect, cause),
            Entry::Snapshot => slot.header.flags |= self.begin_logged_snapshot(),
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

    /// Records that the log has a follow-up call: a call that an effect has made to its own service. `cause`
    /// says for which entry the effect made it. If the effect runs again for that entry, the leader then
    /// doesn't log the call twice. Does nothing if this build doesn't have the effect.
    #[inline]
    fn note_follow_up(&self, effect: u64, cause: Cause) {
        let Some(index) = self.effect_origins.iter().position(|known| *known == effect) else { return };
        let logged = &mut lock(&self.handle.ports.effects[index].outbox).logged;
        // Keep the later cause, because a side run shares this outbox, and reads the same entries again.
        *logged = Some(cause).max(*logged);
    }

    /// Fails if the snapshot hash at this sequence shows a divergence. Ignores the hash if divergences are
    /// accepted there, or if this run's snapshot needn't equal the leader's.
    fn verify_snapshot_hash(&self, sequence: Sequence, hash: SnapshotHash) -> Result<(), Failure> {
        let accepts_divergence = sequence < self.accepted_below;
        if accepts_divergence {
            return Ok(());
        }
        // Only snapshots after `compared_after` must equal the leader's. If this run's states may differ from
        // the leader's, `compared_after` is the highest possible sequence, so no snapshot is compared.
        let compared_after = lock(&self.handle.watch).first_compared_snapshot();
        let snapshot_end = hash.next;
        let may_differ_from_leader = snapshot_end <= compared_after;
        if may_differ_from_leader {
            return Ok(());
        }
        lock(&self.snapshot_hashes).verify(hash)
    }

    /// Acts on an `Entry::Snapshot`. Returns the header flag that its slot needs, or 0 if no snapshot starts.
    fn begin_logged_snapshot(&self) -> u32 {
        let ports = &self.handle.ports;
        let is_replaying_leader = !ports.is_live.get() && ports.signals.leads.get();
        if is_replaying_leader {
            // The entry is an old request. Only standbys and the live leader take the snapshot.
            return 0;
        }
        let is_logged = true;
        self.begin_snapshot(is_logged)
    }

    /// Starts a snapshot after the entry that was read last, and returns the header flag that its slot needs.
    /// Does nothing, and returns 0, if the previous snapshot is still in progress. `is_logged` is true if an
    /// `Entry::Snapshot` has requested the snapshot.
    fn begin_snapshot(&self, is_logged: bool) -> u32 {
        let ports = &self.handle.ports;
        let was_snapshotting = ports.is_snapshotting.set(true);
        if was_snapshotting {
            return 0;
        }
        // Cloning the states pauses the calls, which a replay avoids. That matters only for a logged
        // snapshot, because the others are taken while no call is accepted.
        let uses_replay = is_logged && self.prefers_replay_to_clone();
        ports.is_snapshot_replayed.set(uses_replay);
        // Send the feeder's part to the thread that writes the snapshot. The stages send their parts when
        // they reach the slot.
        ports.contribute(Part::Begin {
            cursor: self.sequencer.cursor,
            continued: self.sequencer.continued(),
            inboxes: lock(&ports.channels.inboxes).clone(),
            is_logged,
        });
        Header::SNAPSHOT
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
fn end_batch(last_call: Option<&mut Header>) {
    if let Some(header) = last_call {
        header.flags |= Header::ENDS_BATCH;
    }
}

#[cold]
fn unreadable(error: ConsumeError) -> Failure {
    Failure::storage(format!("the log can't be read: {error}"))
}
