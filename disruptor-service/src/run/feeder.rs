//! Reads committed entries from the log into the ring. Recovery, standbys and the live leader all use this
//! code path, so the stages can't behave differently in a replay.

use std::sync::{Arc, Mutex};

use disruptor_engine::{ConsumeError, Consumer, Stream};
use disruptor_journal::Sequence;
use disruptor_pipeline::Batch;

use crate::declaration::Declaration;
use crate::entry::Entry;
use crate::failure::{Failure, FailureKind};
use crate::hashes::SnapshotHashes;
use crate::ports::Part;
use crate::sequencer::Sequencer;
use crate::shared::RunHandle;
use crate::slot::{Header, Slot};
use crate::sync::lock;
use crate::wiring::Feed;

/// The maximum number of entries that are published together. Smaller batches let the stages start sooner.
const MAX_BATCH_ENTRIES: usize = 1_024;

pub(super) struct Feeder<D: Declaration> {
    pub(super) log: Stream,
    pub(super) consumer: Consumer,
    pub(super) sequencer: Sequencer<D>,
    pub(super) handle: Arc<RunHandle>,
    pub(super) snapshot_hashes: Arc<Mutex<SnapshotHashes>>,
    pub(super) accepted_below: Sequence,
}

impl<D: Declaration> Feeder<D> {
    pub(super) fn run(mut self, mut feed: Box<dyn Feed<D::Event>>) {
        if let Err(failure) = self.feed(&mut *feed) {
            self.handle.ports.fail(failure);
        }
    }

    fn feed(&mut self, feed: &mut dyn Feed<D::Event>) -> Result<(), Failure> {
        let max_batch = (self.handle.monitor.ring_size() / 2).clamp(1, MAX_BATCH_ENTRIES);
        loop {
            // Reset the stopper before taking the requests. A request that arrives later sets it again, and
            // so interrupts the wait below.
            self.handle.stopper.resume();
            let requests = std::mem::take(&mut *lock(&self.handle.requests));
            if requests.stop {
                return Ok(());
            }
            if requests.marker || requests.snapshot {
                // Catch up with the consumer, which may have skipped sequences. It skips timer events that
                // someone has published directly to the log.
                self.sequencer.cursor.next = self.sequencer.cursor.next.max(self.consumer.next_sequence());
                let mut header = self.sequencer.marker();
                if requests.snapshot {
                    header.flags |= self.begin_snapshot(false);
                }
                if !feed.publish(1, &mut |slots| slots.for_each(|slot| slot.header = header)) {
                    return Ok(());
                }
            }
            if self.consumer.next().map_err(unreadable)?.is_none() {
                if self.handle.stopper.is_stopped() {
                    continue;
                }
                return Err(Failure::storage("the log was closed"));
            }
            let more = usize::try_from(self.log.committed() - self.consumer.next_sequence()).unwrap_or(0);
            let mut filled = Ok(());
            if !feed.publish(max_batch.min(more + 1), &mut |slots| filled = self.fill(slots)) {
                return Ok(());
            }
            filled?;
        }
    }

    /// Fills the slots, starting with the consumer's current entry. Unused slots become markers.
    fn fill(&mut self, mut slots: Batch<'_, Slot<D::Event>>) -> Result<(), Failure> {
        let mut last_call: Option<&mut Header> = None;
        let (mut filled, mut is_first) = (Ok(()), true);
        for slot in slots.by_ref() {
            match self.fill_slot(slot, std::mem::take(&mut is_first)) {
                Ok(true) if slot.header.is_call() => last_call = Some(&mut slot.header),
                // End the batch before a snapshot, so that effects complete their work. A recovery from the
                // snapshot won't replay the earlier calls.
                Ok(true) if slot.header.has(Header::SNAPSHOT) => end_batch(last_call.take()),
                Ok(true) => {}
                nothing => {
                    (slot.header, filled) = (self.sequencer.marker(), nothing.map(drop));
                    break;
                }
            }
        }
        slots.for_each(|slot| slot.header = self.sequencer.marker());
        end_batch(last_call);
        filled
    }

    /// Returns false if the log has no further entry.
    #[inline(always)]
    fn fill_slot(&mut self, slot: &mut Slot<D::Event>, is_first: bool) -> Result<bool, Failure> {
        let event = if is_first { self.consumer.current().map(Some) } else { self.consumer.try_next() };
        let Some(event) = event.map_err(unreadable)? else { return Ok(false) };
        let Some(entry) = Entry::decode(&event) else {
            return Err(
                Failure::new(FailureKind::Version, "the entry has an unknown format").at(event.sequence)
            );
        };
        self.sequencer.fill(slot, (event.sequence, event.time_nanos()), entry)?;
        let ports = &self.handle.ports;
        match entry {
            Entry::Hashes(record) => {
                lock(&ports.hash_records).push_back(record.to_vec());
                slot.header.flags |= Header::HASHES;
            }
            // Standbys and the live leader take the snapshot. A leader that is still replaying ignores the
            // entry, because it is an old request.
            Entry::Snapshot if ports.is_live.get() || !ports.signals.leads.get() => {
                slot.header.flags |= self.begin_snapshot(true);
            }
            Entry::SnapshotHash(hash) if event.sequence >= self.accepted_below => {
                lock(&self.snapshot_hashes).verify(hash)?;
            }
            _ => {}
        }
        Ok(true)
    }

    /// Returns the flag for the slot, or no flag if the previous snapshot is still in progress.
    fn begin_snapshot(&self, is_logged: bool) -> u32 {
        let ports = &self.handle.ports;
        if ports.is_snapshotting.set(true) {
            return 0;
        }
        ports.contribute(Part::Begin { cursor: self.sequencer.cursor, is_logged });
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
