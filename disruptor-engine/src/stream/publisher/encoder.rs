//! Encodes messages as events, and refuses those that are too large.

use super::call_ids::CallIds;
use crate::idempotency::IdempotencyKey;
use crate::stream::StreamCore;
use crate::{Message, PublishError};

/// Encodes the events of one publish call into a publisher's buffers. `stored` gets the encoded events, one
/// after another, and `ends` gets the offset at which each of them ends.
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
        let now = core.now();
        core.check_accepts_events()?;
        let max_bytes = core.options.max_event;
        Ok(Self { stored, ends, now, max_bytes })
    }

    /// Encodes the messages that aren't duplicates, and records their ids in `ids`. A message is a duplicate
    /// if the stream knows its id, or an earlier one of these messages has that id.
    #[inline]
    pub(super) fn encode_new<'i, 'm: 'i>(
        self,
        messages: impl IntoIterator<Item = Message<'m>>,
        ids: &mut CallIds<'i>,
    ) -> Result<(), PublishError> {
        let Self { stored, ends, now, max_bytes } = self;
        for mut message in messages {
            if let Some(id) = message.id {
                if !ids.insert(id, ends.len(), &message)? {
                    continue;
                }
                // Some values of `message.version` are reserved to mark the id as an idempotency key. This id
                // is an ordinary one, so clear the version if it happens to have such a value.
                message = message.without_mark();
            }
            // A message with a due time is a timer. Its event grows when the timer fires, and must then still
            // fit into a journal segment. So its size limit may be lower.
            let limit =
                if message.due.is_some() { max_bytes.min(ids.core.max_timer_bytes()) } else { max_bytes };
            ends.push(append(&message, now, limit, stored)?);
        }
        Ok(())
    }

    /// Encodes the messages of a publish call that has an idempotency key, replacing their ids and versions.
    /// `event_count` is the number of messages.
    #[inline]
    pub(super) fn encode_with_key<'m>(
        self,
        key: IdempotencyKey<'_>,
        messages: impl Iterator<Item = Message<'m>>,
        event_count: usize,
    ) -> Result<(), PublishError> {
        let Self { stored, ends, now, max_bytes } = self;
        let mut buffer = String::new();
        for (index, message) in messages.enumerate() {
            let event_key = key.of_event(index, event_count);
            // The ids are `KEY`, `KEY/1`, `KEY/2`, and so on.
            let id = Some(event_key.id(&mut buffer));
            // The version holds a few flags, such as whether another event of the call follows.
            let version = Some(event_key.mark().to_version());
            ends.push(append(&Message { id, version, ..message }, now, max_bytes, stored)?);
        }
        Ok(())
    }
}

/// Encodes an event at the end of `stored`, and returns the offset at which it ends. Fails if the event is
/// larger than `max_bytes`. Its bytes then stay in `stored`.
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
