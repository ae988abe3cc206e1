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
    /// Whether this is the first delivery of a new event without a key.
    pub(in crate::group) is_plain: bool,
    batch: Arc<Batch>,
}

impl Offer {
    pub(in crate::group) fn event(&self) -> Event<'_> {
        decode(&self.batch, self.sequence).expect("the group has decoded the event before")
    }
}

/// One round of a pull: what it may lease and read, and how much it has so far.
struct Round<'a> {
    lease: u64,
    /// When the lease ends.
    until: Millis,
    max_offers: usize,
    upstream: Option<&'a Named>,
    /// The sequence below which the group may read.
    read_limit: Sequence,
    offers: &'a mut Vec<Offer>,
    offered_bytes: usize,
    read_events: usize,
    read_bytes: usize,
}

impl Round<'_> {
    fn may_offer_more(&self) -> bool {
        self.offers.len() < self.max_offers && self.offered_bytes < MAX_ROUND_BYTES
    }

    fn may_read_more(&self) -> bool {
        self.read_events < MAX_ROUND_EVENTS && self.read_bytes < 4 * MAX_ROUND_BYTES
    }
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
    /// Runs one round of a pull: leases up to `max` events, and appends them to `offers`.
    pub(in crate::group) fn offer(
        &mut self,
        lease: u64,
        max: usize,
        offers: &mut Vec<Offer>,
    ) -> Result<(), GroupError> {
        self.refresh()?;
        let upstream = self.upstream()?;
        let mut round = Round {
            lease,
            until: self.after(self.options.ack_wait),
            max_offers: max,
            upstream: upstream.as_deref(),
            read_limit: crate::group::limit(&self.core, upstream.as_deref()),
            offers,
            offered_bytes: 0,
            read_events: 0,
            read_bytes: 0,
        };
        self.skipping_missing(|this| this.fill_round(&mut round))?;
        // This round may have used up the room. Make more now, because waiting workers sleep without it.
        self.make_room();
        self.events.forget_before(self.dispatcher.position());
        Ok(())
    }

    /// Leases events until the round is full, or no more can be read. Each step leases an open event if one
    /// is ready, and otherwise reads a new event.
    fn fill_round(&mut self, round: &mut Round<'_>) -> Result<(), GroupError> {
        let mut last = LastEvent::default();
        while round.may_offer_more() {
            if let Some(sequence) = self.next_to_offer(round.lease, last.key) {
                last = self.offer_event(round, sequence, last)?;
            } else if self.dispatcher.frontier >= round.read_limit {
                // The group has caught up, so the stream should keep its next events in memory.
                self.events.follow();
                break;
            } else if round.may_read_more() && self.make_room() {
                last = self.read_in_round(round)?;
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Returns the open event that a pull should lease next. The queued events of `last_key` come first, so
    /// that a pull takes few keys and leaves the other keys to other workers.
    #[inline]
    fn next_to_offer(&self, lease: u64, last_key: Option<u64>) -> Option<Sequence> {
        let of_same_key = last_key.and_then(|key| self.dispatcher.follower(key, lease));
        of_same_key.or_else(|| self.dispatcher.first_ready())
    }

    /// Leases an open event, and adds it to the round's offers. Returns it as the round's new last event.
    #[inline]
    fn offer_event(
        &mut self,
        round: &mut Round<'_>,
        sequence: Sequence,
        last: LastEvent,
    ) -> Result<LastEvent, GroupError> {
        let batch = Arc::clone(self.events.batch(sequence)?);
        round.offered_bytes += self.bytes_of_offer(sequence, &batch, round.offers.last());
        let was_just_read = last.just_read == Some(sequence);
        let is_new_without_key = if was_just_read {
            // Such an event is always new, so the dispatcher needn't search for it.
            last.key.is_none()
        } else {
            self.dispatcher.is_new_without_key(sequence)
        };
        let delivery = self.dispatcher.lease(sequence, round.lease, round.until);
        round.offers.push(Offer { sequence, attempt: delivery.attempt, is_plain: is_new_without_key, batch });
        self.version += 1;
        Ok(LastEvent { key: delivery.key, just_read: None })
    }

    /// Reads the first unread event, and counts it against the round's limits. Returns it as the round's new
    /// last event.
    #[inline]
    fn read_in_round(&mut self, round: &mut Round<'_>) -> Result<LastEvent, GroupError> {
        let sequence = self.dispatcher.frontier;
        let event = self.read_next(round.upstream)?;
        round.read_events += 1;
        round.read_bytes += event.payload_bytes;
        Ok(LastEvent { key: event.key, just_read: Some(sequence) })
    }

    /// Returns how many bytes an offer of this event counts against the limit of its round.
    #[inline]
    fn bytes_of_offer(&self, sequence: Sequence, batch: &Arc<Batch>, previous: Option<&Offer>) -> usize {
        let is_held_by_previous = previous.is_some_and(|previous| Arc::ptr_eq(&previous.batch, batch));
        if is_held_by_previous || self.events.is_cached(batch) {
            // The batch is in memory anyway, so only the event counts.
            batch.get(sequence).map_or(0, <[u8]>::len)
        } else {
            // The offer keeps the whole batch allocated, and the memory budget covers only cached batches.
            batch.size()
        }
    }
}
