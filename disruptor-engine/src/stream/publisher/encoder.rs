//! Encodes messages as events, and refuses those that are too large.

use std::time::SystemTime;

use super::call_ids::CallIds;
use crate::envelope::nanos;
use crate::idempotency::IdempotencyKey;
use crate::stream::StreamCore;
use crate::{Message, PublishError};

/// Encodes the events of one call into a publisher's buffers.
pub(super) struct Encoder<'a> {
    stored: &'a mut Vec<u8>,
    ends: &'a mut Vec<usize>,
    /// The time of the events that have none of their own.
    now: u64,
    /// The maximum size of an event.
    pub(super) max_bytes: usize,
}

impl<'a> Encoder<'a> {
    /// Empties the buffers for a new call. Fails if replication doesn't let the stream accept events.
    #[inline]
    pub(super) fn begin(
        core: &StreamCore,
        stored: &'a mut Vec<u8>,
        ends: &'a mut Vec<usize>,
    ) -> Result<Self, PublishError> {
        stored.clear();
        ends.clear();
        let now = nanos(SystemTime::now());
        let max_bytes = core.admit()?;
        Ok(Self { stored, ends, now, max_bytes })
    }

    /// Encodes the messages that aren't duplicates, and records their ids in `ids`.
    #[inline]
    pub(super) fn encode_new<'i, 'm: 'i>(
        self,
        messages: impl IntoIterator<Item = Message<'m>>,
        ids: &mut CallIds<'i>,
    ) -> Result<(), PublishError> {
        let Self { stored, ends, now, max_bytes } = self;
        for mut message in messages {
            if let Some(id) = message.id {
                let is_new = ids.insert(id, ends.len(), &message);
                if !is_new {
                    continue;
                }
                // An event with an idempotency key stores a `Mark` in its version field. This message has an
                // id too, so remove a version that would be mistaken for a mark.
                message = message.without_mark();
            }
            let is_timer = message.due.is_some();
            let limit = if is_timer { max_bytes.min(ids.core.max_timer_bytes()) } else { max_bytes };
            ends.push(append(&message, now, limit, stored)?);
        }
        Ok(())
    }

    /// Encodes the messages, each with the id and the version that the idempotency key gives it. `events` is
    /// the number of messages.
    #[inline]
    pub(super) fn encode_with_key<'m>(
        self,
        key: IdempotencyKey<'_>,
        messages: impl Iterator<Item = Message<'m>>,
        events: usize,
    ) -> Result<(), PublishError> {
        let Self { stored, ends, now, max_bytes } = self;
        let mut buffer = String::new();
        for (index, message) in messages.enumerate() {
            let event_key = key.of_event(index, events);
            let id = Some(event_key.id(&mut buffer));
            let version = Some(event_key.mark().to_version());
            ends.push(append(&Message { id, version, ..message }, now, max_bytes, stored)?);
        }
        Ok(())
    }
}

/// Appends an encoded event, and returns where it ends.
#[inline(always)]
pub(super) fn append(
    message: &Message<'_>,
    now: u64,
    max_bytes: usize,
    stored: &mut Vec<u8>,
) -> Result<usize, PublishError> {
    let begun = stored.len();
    message.encode(now, stored)?;
    let bytes = stored.len() - begun;
    if bytes > max_bytes { Err(PublishError::TooLarge { bytes, most: max_bytes }) } else { Ok(stored.len()) }
}
