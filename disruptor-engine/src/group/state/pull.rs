//! One round of a pull, which leases events until it reaches a limit.

use std::sync::Arc;

use disruptor_runtime::Sequence;

use super::reading::decode;
use super::{GroupState, MAX_ROUND_BYTES, MAX_ROUND_EVENTS};
use crate::envelope::Event;
use crate::group::GroupError;
use crate::group::dispatcher::Millis;
use crate::registry::Named;
use crate::stream::batch::Batch;

/// An event that is leased to a pull.
#[derive(Debug)]
pub(in crate::group) struct Offer {
    pub(in crate::group) sequence: Sequence,
    pub(in crate::group) attempt: u32,
    /// Whether this is the first delivery of an event that has no key, and isn't the retry of a dead letter.
    /// Consecutive events of this kind can be delivered before the group's state is saved.
    pub(in crate::group) is_new_without_key: bool,
    batch: Arc<Batch>,
}

impl Offer {
    pub(in crate::group) fn event(&self) -> Event<'_> {
        decode(&self.batch, self.sequence).expect("the group has decoded the event before")
    }
}

/// One round of a pull, under one hold of the group's lock: what it may lease and read, and how much it has
/// so far.
struct Round<'a> {
    lease: u64,
    /// When the lease ends.
    until: Millis,
    max_offers: usize,
    /// Whether the lease has events from earlier rounds.
    has_earlier_offers: bool,
    /// The consumer that must have handled an event before the group gets it, if there is one.
    upstream: Option<&'a Named>,
    /// The sequence below which the group may read.
    read_limit: Sequence,
    offers: &'a mut Vec<Offer>,
    offered_bytes: usize,
    read_events: usize,
    read_bytes: usize,
}

/// The event that a round has read or leased in its last step.
#[derive(Clone, Copy, Default)]
struct LastEvent {
    /// The hash of its key.
    key: Option<u64>,
    /// Its sequence, if that step has read it.
    just_read: Option<Sequence>,
}

impl GroupState {
    /// Leases up to `max` events under `lease`, and appends them to `offers`. Its work is limited, so it may
    /// lease fewer events than are available. `taken` is the number of events that the pull has from its
    /// earlier rounds, which count towards `max`.
    pub(in crate::group) fn offer(
        &mut self,
        lease: u64,
        max: usize,
        taken: usize,
        offers: &mut Vec<Offer>,
    ) -> Result<(), GroupError> {
        self.refresh()?;
        let upstream = self.upstream()?;
        let mut round = Round {
            lease,
            until: self.time_after(self.options.ack_wait),
            max_offers: max - taken,
            has_earlier_offers: taken > 0,
            upstream: upstream.as_deref(),
            read_limit: crate::group::read_limit(&self.core, upstream.as_deref()),
            offers,
            offered_bytes: 0,
            read_events: 0,
            read_bytes: 0,
        };
        self.skipping_removed_events(|this| this.fill_round(&mut round))?;
        // The round may have used up the memory that is reserved for unfinished events. New events would then
        // not wake the waiting workers. So try to reserve more.
        self.make_room();
        self.events.drop_batches_before(self.dispatcher.position());
        Ok(())
    }

    /// Leases events until the round is full, or no more can be read. Each iteration either leases an event
    /// that the group has already read, or reads a new event for a later iteration to lease.
    fn fill_round(&mut self, round: &mut Round<'_>) -> Result<(), GroupError> {
        let mut last = LastEvent::default();
        while round.offers.len() < round.max_offers && round.offered_bytes < MAX_ROUND_BYTES {
            // Prefer the next event with the same key, so that one pull takes few keys, and leaves the other
            // keys to other workers.
            let of_same_key = last.key.and_then(|key| self.dispatcher.next_of_held_key(key, round.lease));
            if let Some(sequence) = of_same_key.or_else(|| self.dispatcher.first_ready()) {
                let is_alone = last.just_read != Some(sequence) && self.dispatcher.goes_alone(sequence);
                if is_alone && (round.has_earlier_offers || !round.offers.is_empty()) {
                    break;
                }
                last = self.offer_event(round, sequence, last)?;
                if is_alone {
                    break;
                }
            } else if self.dispatcher.frontier >= round.read_limit {
                self.events.keep_new_events_in_memory();
                break;
            } else if round.read_events < MAX_ROUND_EVENTS
                && round.read_bytes < 4 * MAX_ROUND_BYTES
                && self.make_room()
            {
                let just_read = Some(self.dispatcher.frontier);
                let event = self.read_next(round.upstream)?;
                round.read_events += 1;
                round.read_bytes += event.payload_bytes;
                last = LastEvent { key: event.key, just_read };
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Leases the event `sequence`, and adds it to `round.offers`. `last` is the event that the round has
    /// leased or read just before. The result is the `last` for the round's next step.
    #[inline]
    fn offer_event(
        &mut self,
        round: &mut Round<'_>,
        sequence: Sequence,
        last: LastEvent,
    ) -> Result<LastEvent, GroupError> {
        let batch = Arc::clone(self.events.batch(sequence)?);
        let is_held_by_previous =
            round.offers.last().is_some_and(|previous| Arc::ptr_eq(&previous.batch, &batch));
        round.offered_bytes += if is_held_by_previous || self.events.is_cached(&batch) {
            // The batch is in memory anyway, so only the event counts.
            batch.get(sequence).map_or(0, <[u8]>::len)
        } else {
            // The offer keeps the whole batch allocated, and the memory budget covers only cached batches.
            batch.size()
        };
        // A worker may get a new event without a key before the group has saved the delivery to disk.
        let is_new_without_key = if last.just_read == Some(sequence) {
            // Skip the dispatcher's lookup: an event that was just read is new, and `last.key` is its key.
            last.key.is_none()
        } else {
            self.dispatcher.is_new_without_key(sequence)
        };
        let delivery = self.dispatcher.lease(sequence, round.lease, round.until);
        round.offers.push(Offer { sequence, attempt: delivery.attempt, is_new_without_key, batch });
        self.mark_unsaved();
        Ok(LastEvent { key: delivery.key, just_read: None })
    }
}
