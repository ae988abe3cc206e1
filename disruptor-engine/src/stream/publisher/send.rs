//! Takes the messages of one publishing call to the queue: leaves out the duplicates, and sends the others,
//! in parts if necessary.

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
use crate::stream::inlet::{Inlet, Sent, WhenFull};
use crate::stream::{Receipt, StreamCore};
use crate::{Message, PublishError};

impl Publisher {
    /// Publishes the messages that no earlier attempt with this idempotency key has stored. Never waits for
    /// room.
    ///
    /// - With a `check`, publishes only if that condition holds.
    /// - Without a `check`, publishes nothing if the `previous` event was lost.
    pub(super) fn send_once<'a>(
        &mut self,
        key: IdempotencyKey<'_>,
        messages: impl Iterator<Item = Message<'a>> + Clone,
        previous: Option<&Receipt>,
        mut check: Option<Check<'_>>,
    ) -> Result<Receipt, PublishError> {
        let Self { core, inlet, stored, ends, digests, .. } = self;
        digests.clear();
        digests.extend(messages.clone().map(|message| message.digest()));
        let encoder = Encoder::begin(core, stored, ends)?;
        // Held until the events are in the queue, so that only one of two racing requests gets the key.
        let mut ids = lock(&core.ids);
        core.recall(&mut ids, key.key, &mut None)?;
        let StoredPrefix { events: duplicates, last: last_duplicate } = ids.compare(key, digests)?;

        // Only the events after the duplicates are new. `key` also says at which index of the request
        // `messages` begin, so advance that index past the duplicates.
        let new_key = key.after(key.first_index.saturating_add(duplicates as u32));
        let new_digests = &digests[duplicates..];
        if !new_digests.is_empty() {
            ids.make_room(|| core.evictable_ids_end())?;
        }
        encoder.encode_with_key(new_key, messages.skip(duplicates), new_digests.len())?;

        if duplicates > 0 && ends.is_empty() {
            // An earlier attempt has stored all events, so skip the condition. Those very events may have
            // made it false, and the retry must succeed anyway.
            check = None;
        }
        let Sent { epoch, first } = match check {
            // Events from an earlier attempt would break the condition, so make it expect the last of them.
            Some(check) => check.resuming_after(last_duplicate).send(stored, ends)?,
            None => inlet.send(core, stored, ends, WhenFull::Fail, previous)?,
        };
        if let Some(first) = first {
            ids.add_to_key(new_key, first, new_digests);
        }
        Ok(Receipt::of_call(core, epoch, first, ends.len(), last_duplicate))
    }

    /// Publishes the messages, apart from those whose id is known.
    ///
    /// - With a `check`, publishes only if that condition holds.
    /// - Without a `check`, publishes nothing if the `previous` event was lost.
    pub(super) fn send_all<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
        when_full: WhenFull,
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
        let mut ids = CallIds::new(core);
        encoder.encode_new(messages, &mut ids)?;
        ids.make_room()?;

        if when_full == WhenFull::Wait && ends.len() > core.options.ring {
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
            None => inlet.send(core, stored, ends, when_full, previous)?,
        };
        ids.add_and_unlock(first);
        Ok(Receipt::of_call(core, epoch, first, ends.len(), last_duplicate))
    }
}

/// Publishes more events than fit into the queue, by splitting them into parts. Waits for room for each part.
/// The receipt names the last event, and counts all events.
fn send_in_parts(
    core: &Arc<StreamCore>,
    inlet: &mut Inlet,
    events: Encoded<'_>,
    previous: Option<&Receipt>,
    ids: &mut CallIds<'_>,
) -> Result<Receipt, PublishError> {
    // The stream must not go idle between the parts.
    let _held = core.hold_active();
    let mut sent_events = 0_usize;
    let mut receipt: Option<Receipt> = None;
    for part in events.parts(core.options.ring) {
        // Passing the preceding part's receipt makes this part fail if an earlier part was lost.
        let previous = receipt.as_ref().or(previous);
        let (epoch, first) =
            inlet.with_queue(core, WhenFull::Wait, previous, |queue| core.append_copy(queue, part))?;
        let part_events = part.ends.len();
        // Record this part's ids now, because the part can be stored even if a later part fails. If the
        // journal loses this part, its recovery removes the ids again. `ids` holds the lock that the recovery
        // needs, so the removal always comes after this line.
        ids.add_part(sent_events..sent_events + part_events, first);
        sent_events += part_events;
        let last = first + part_events as Sequence - 1;
        receipt = Some(Receipt::new(core, epoch, last, sent_events));
    }
    Ok(receipt.expect("there are events"))
}
