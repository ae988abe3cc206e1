//! How a leader sends the stream's events: as one record for each batch, or in chunks.
//!
//! A *record* is one message in the JetStream log. It is *in flight*, and listed in `flights`, from when it
//! is sent until JetStream acknowledges it. A record is *full* if its events reach `max_record_bytes()`.

use disruptor_engine::replica::Batch;

use super::{Content, Leading, MAX_IN_FLIGHT_BYTES, MAX_PARTIAL_RECORDS};
use crate::Error;
use crate::nats::record::{Encoder, Record, split_events};

/// A message's overhead beyond its events: the record's header and the NATS headers.
pub(super) const OVERHEAD_BYTES: usize = 1024;

impl Leading<'_> {
    /// Whether a record of events may be sent now. Once `MAX_PARTIAL_RECORDS` are in flight, the next record
    /// must be full, because a small record takes NATS and the standbys nearly as long as a large one.
    pub(super) fn may_send_events(&self) -> bool {
        self.may_send_record()
            && !self.is_stream_exhausted
            && (self.event_flights() < MAX_PARTIAL_RECORDS || self.has_full_record())
    }

    /// Sends the next events as one record. If they are too large for that, this only queues their chunks,
    /// to be sent later.
    pub(super) async fn send_events(&mut self) -> Result<(), Error> {
        let max_record_bytes = self.max_record_bytes();
        // The events of one conditional append (`publish_if`) must be replicated all or none. So `read_whole`
        // never stops between them, and the batch may exceed `max_record_bytes`.
        self.source.read_whole(&mut self.batch, max_record_bytes)?;
        let event_count = self.batch.ends().len();
        if event_count == 0 {
            return Ok(());
        }
        let message = self.encoder.events(&self.batch);
        let end = self.batch.end();
        if self.must_split_batch(message.len(), max_record_bytes) {
            self.unsent_chunks = split_events(message.into(), end, max_record_bytes);
        } else {
            self.send(message, Content::Events(end)).await;
        }
        if self.batch.size() > MAX_IN_FLIGHT_BYTES {
            // Free the buffers, which would otherwise keep this size.
            self.batch = Batch::default();
            self.encoder = Encoder::default();
        }
        Ok(())
    }

    /// Whether `self.batch` must be sent in chunks. `message_bytes` is its size after encoding, and
    /// `max_record_bytes` is the normal size limit of a record.
    fn must_split_batch(&self, message_bytes: usize, max_record_bytes: usize) -> bool {
        let has_several_events = self.batch.ends().len() > 1;
        // Encoding may compress the batch, so both the raw and the encoded size must exceed the limit.
        let is_too_large = self.batch.size() > max_record_bytes && message_bytes > max_record_bytes;
        // Several events exceed the limit together only if they include a conditional append (`publish_if`).
        // Its events can't be divided among batches, so the one batch is sent in chunks.
        if has_several_events && is_too_large {
            return true;
        }
        // A single event may exceed `max_record_bytes`. It is split only if it doesn't fit into a NATS
        // message, which happens if NATS has lowered its limit since the event was accepted.
        let room_for_nats_headers = OVERHEAD_BYTES / 2;
        message_bytes + room_for_nats_headers > self.max_message_bytes()
    }

    /// Sends the next queued record of a batch of events that was too large for one record.
    pub(super) async fn send_next_chunk(&mut self) {
        let Some(record) = self.unsent_chunks.pop_front() else { return };
        let content = match record {
            // `split_events` puts an empty `Record::Events` after the chunks, which completes the batch. Its
            // `first` is the sequence after the batch.
            Record::Events { first: batch_end, .. } => Content::Events(batch_end),
            _ => Content::EventChunk,
        };
        let message = self.encoder.record(&record);
        self.send(message, content).await;
    }

    fn event_flights(&self) -> usize {
        self.flights.iter().filter(|flight| matches!(flight.content, Content::Events(_))).count()
    }

    /// Whether the next record would be full, assuming the same event size as in the previous record.
    fn has_full_record(&self) -> bool {
        let waiting_events = (self.source.limit() - self.source.next_sequence()).max(0) as usize;
        // `batch` still has the events of the previous record, if any.
        let previous_events = self.batch.ends().len();
        let bytes_per_event = self.batch.size() / previous_events.max(1);
        let waiting_bytes = waiting_events.saturating_mul(bytes_per_event);
        waiting_bytes >= self.max_record_bytes()
    }
}
