//! Takes the messages of one call to the queue: leaves out the duplicates, and sends the others, in parts if
//! necessary.
//!
//! A *call* here is one call of a `Publisher`'s method. Its events are encoded into the buffer `stored`, and
//! `ends` gets the end offset of each. A `check` is the condition of a conditional append. `previous` is the
//! receipt of an earlier event that these events must follow, and which a journal failure may have lost.

use std::collections::BTreeSet;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use super::Publisher;
use super::call_ids::CallIds;
use super::encoder::Encoder;
use crate::idempotency::IdempotencyKey;
use crate::lock::lock;
use crate::stream::batch::Encoded;
use crate::stream::condition::Check;
use crate::stream::ids::StoredPrefix;
use crate::stream::inlet::{Inlet, Sent};
use crate::stream::{Receipt, StreamCore};
use crate::{Message, PublishError};

impl Publisher {
    /// Publishes the messages that no earlier attempt with this idempotency key has stored. It never waits
    /// for room. With a `check`, it publishes only if that condition holds. Without one, it publishes nothing
    /// if the `previous` event was lost.
    pub(super) fn send_once<'a>(
        &mut self,
        key: IdempotencyKey<'_>,
        messages: impl Iterator<Item = Message<'a>> + Clone,
        previous: Option<&Receipt>,
        mut check: Option<Check<'_>>,
    ) -> Result<Receipt, PublishError> {
        let Self { core, inlet, stored, ends, digests, .. } = self;
        // A digest is a hash of a message. The digests show whether a retry has the same events as before.
        digests.clear();
        digests.extend(messages.clone().map(|message| message.digest()));
        let encoder = Encoder::begin(core, stored, ends)?;
        // Held until the events are in the queue, so that only one of two racing requests gets the key.
        let mut ids = lock(&core.ids);
        let StoredPrefix { events: duplicates, last: last_duplicate } = ids.compare(key, digests)?;

        // Only the events after the duplicates are new.
        let new_key = key_after(key, duplicates);
        let new_digests = &digests[duplicates..];
        if !new_digests.is_empty() {
            // Reserve memory for the new events' ids. If the budget has no room, this evicts expired ids, and
            // fails if that frees nothing. The closure tells it which ids have expired.
            ids.make_room(|| core.end_of_id_window())?;
        }
        encoder.encode_with_key(new_key, messages.skip(duplicates), new_digests.len())?;

        if duplicates > 0 && ends.is_empty() {
            // An earlier attempt has stored all events, so skip the condition. Those very events may have
            // made it false, and the retry must succeed anyway.
            check = None;
        }
        let waits = false;
        // If an earlier attempt has stored some of the events, `continuing` makes the condition expect the
        // last of those.
        let Sent { epoch, first } = match check {
            Some(check) => check.continuing(last_duplicate).send(stored, ends)?,
            None => inlet.send(core, stored, ends, waits, previous)?,
        };
        if let Some(first) = first {
            // Remember the new events under the key, so that a retry finds them.
            ids.add_to_key(new_key, first, new_digests);
        }
        Ok(Receipt::new(core, epoch, first, ends.len(), last_duplicate))
    }

    /// Publishes the messages, apart from those whose id is known. If `waits` is true, this waits for room.
    /// With a `check`, it publishes only if that condition holds. Without one, it publishes nothing if the
    /// `previous` event was lost.
    pub(super) fn send_all<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
        waits: bool,
        previous: Option<&Receipt>,
        mut check: Option<Check<'_>>,
    ) -> Result<Receipt, PublishError> {
        let Self { core, inlet, stored, ends, fires_timers, .. } = self;
        let mut encoder = Encoder::begin(core, stored, ends)?;
        if *fires_timers {
            // A timer's event was accepted earlier, so only the size of a segment limits it.
            encoder.max_bytes = core.max_storable_bytes();
        }
        // `ids` collects the new ids of this call. It locks the stream's ids from the first message that has
        // an id until the events are queued, so that no other publisher adds the same id meanwhile.
        let mut ids =
            CallIds { core, new: Vec::new(), later: BTreeSet::new(), locked: None, last_duplicate: None };
        encoder.encode_new(messages, &mut ids)?;
        ids.make_room()?;

        // `options.ring` is the number of events that the queue holds.
        let exceeds_queue = ends.len() > core.options.ring;
        if waits && exceeds_queue {
            assert!(check.is_none(), "a conditional append never waits");
            return send_in_parts(core, inlet, Encoded::new(stored, ends), previous, &mut ids);
        }

        let last_duplicate = ids.last_duplicate;
        if last_duplicate.is_some() && ends.is_empty() {
            // The stream has all events already, so skip the condition. Those very events may have made it
            // false, and a retry must succeed anyway.
            check = None;
        }
        let Sent { epoch, first } = match check {
            Some(check) => check.send(stored, ends)?,
            None => inlet.send(core, stored, ends, waits, previous)?,
        };
        ids.add_and_unlock(first);
        Ok(Receipt::new(core, epoch, first, ends.len(), last_duplicate))
    }
}

/// Publishes more events than the queue has slots, and waits for room for each part. The receipt names the
/// last event, and counts all of them.
fn send_in_parts(
    core: &Arc<StreamCore>,
    inlet: &mut Inlet,
    events: Encoded<'_>,
    previous: Option<&Receipt>,
    ids: &mut CallIds<'_>,
) -> Result<Receipt, PublishError> {
    // The stream must not go idle between the parts.
    let _held = core.hold_active();
    let waits = true;
    let is_atomic = false;
    let mut sent_events = 0_usize;
    let mut receipt: Option<Receipt> = None;
    for part in events.parts(core.options.ring) {
        // Passing the preceding part's receipt makes this part fail if an earlier part was lost.
        let previous = receipt.as_ref().or(previous);
        let Sent { epoch, first } =
            inlet.with_queue(core, waits, previous, |queue| core.append_copy(queue, part, is_atomic))?;
        let part_events = part.ends.len();
        // Record this part's ids now, because the part can be stored even if a later part fails. That is safe
        // even if the journal loses the part: the journal's recovery waits for the lock that `ids` holds, and
        // then removes the part's ids again.
        ids.add_part(sent_events..sent_events + part_events, first);
        sent_events += part_events;
        let end = first + part_events as Sequence;
        receipt = Some(receipt_of_parts(core, epoch, end, sent_events));
    }
    Ok(receipt.expect("there are events"))
}

/// Returns a receipt that names the event before `end`, and counts `events` events.
fn receipt_of_parts(core: &Arc<StreamCore>, epoch: usize, end: Sequence, events: usize) -> Receipt {
    // `Receipt::new` computes the last event from the first, as if the events were consecutive. Other events
    // may lie between the parts, so pass the first sequence that leads to the right last one.
    let first_without_gaps = end - events as Sequence;
    Receipt::new(core, epoch, Some(first_without_gaps), events, None)
}

/// Returns the key for the rest of a call, without its first `skipped` events.
#[inline]
fn key_after(key: IdempotencyKey<'_>, skipped: usize) -> IdempotencyKey<'_> {
    // A key also says whether more events follow the call, and the new key must keep that. `of_event` keeps
    // it only for a call's last event, so pretend that the event at index `skipped` is the last one.
    let call_events = skipped + 1;
    key.of_event(skipped, call_events)
}
