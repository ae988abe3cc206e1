//! The fast path, which encodes messages straight into the queue's open batch.

use std::time::Duration;

use disruptor_runtime::Sequence;

use super::encoder::append;
use crate::memory::Reservation;
use crate::stream::StreamCore;
use crate::stream::batch::{Batch, Encoded};
use crate::stream::inlet::WhenFull;
use crate::stream::queue::{Appender, Queue};
use crate::{Message, PublishError};

impl StreamCore {
    /// Encodes the messages into the last batch of the locked queue, and publishes them. Returns the sequence
    /// of the first event. After an error, the batch has none of the events.
    #[inline]
    pub(super) fn append_in_place<'a>(
        &self,
        queue: &Queue,
        mut appender: Appender<'_>,
        messages: impl ExactSizeIterator<Item = Message<'a>>,
        max_bytes: usize,
    ) -> Result<Sequence, PublishError> {
        let events = messages.len();
        let first = appender.next_sequence();
        let batch = appender.batch();
        match self.fill_in_place(queue, batch, first, messages, max_bytes) {
            Ok(reservation) => appender.reservation = reservation,
            Err(error) => {
                // Remove the events that were encoded before the error. Earlier events stay in the batch.
                batch.truncate(first);
                return Err(error);
            }
        }
        // The events have a placeholder for their time. Whoever takes the batch from the queue sets it.
        appender.leave_unstamped(events);
        let no_linger = Duration::ZERO;
        Ok(appender.finish(events, no_linger))
    }

    /// Appends the encoded messages to `batch`. Returns the reservation of their memory, if they need one.
    ///
    /// `first` is the first message's sequence, and `max_bytes` limits the size of one event. After an error,
    /// the caller must remove the new events from the batch.
    #[inline]
    fn fill_in_place<'a>(
        &self,
        queue: &Queue,
        batch: &mut Batch,
        first: Sequence,
        messages: impl Iterator<Item = Message<'a>>,
        max_bytes: usize,
    ) -> Result<Option<Reservation>, PublishError> {
        let new_events = encode_without_time(batch, messages, max_bytes)?;
        // The queue is locked, so fail instead of waiting for memory.
        let reservation =
            self.reserve_memory(queue, new_events, WhenFull::Fail).map_err(|_| PublishError::Full)?;
        // Record the events' keys, because a conditional append must also check uncommitted events.
        self.in_flight.record_keys(new_events, queue.epoch, first, &self.signal);
        Ok(reservation)
    }
}

/// Encodes the messages at the end of a batch, with a placeholder for their time. Returns the new events.
#[inline]
fn encode_without_time<'a, 'b>(
    batch: &'b mut Batch,
    messages: impl Iterator<Item = Message<'a>>,
    max_bytes: usize,
) -> Result<Encoded<'b>, PublishError> {
    let begin = batch.size();
    let earlier_events = batch.ends().len();
    for message in messages {
        debug_assert!(message.id.is_none() && message.time.is_none());
        let placeholder_time = 0;
        batch.push_with(
            #[inline(always)]
            |stored| append(&message, placeholder_time, max_bytes, stored),
        )?;
    }
    Ok(Encoded { stored: batch.bytes(), begin, ends: &batch.ends()[earlier_events..] })
}
