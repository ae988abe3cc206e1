//! How a leader sends the stream's events: as one record for each batch, or in chunks.
//!
//! A *record* is one message in the JetStream log. It is *in flight*, and listed in `flights`, from when it
//! is sent until JetStream acknowledges it. A record is *full* if its events reach `record_size()` bytes.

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
        // `has_all` means that the stream is closed, and was read to its end.
        let is_stream_exhausted = self.has_all;
        self.has_room()
            && !is_stream_exhausted
            && (self.event_flights() < MAX_PARTIAL_RECORDS || self.has_full_record())
    }

    /// Sends the next events as one record. If they are too large for that, this only queues their chunks,
    /// which `send_event_part` sends later.
    pub(super) async fn send_events(&mut self) -> Result<(), Error> {
        let record_size = self.record_size();
        // `read_whole` never stops within a conditional append, so the batch may exceed `record_size`.
        self.source.read_whole(&mut self.batch, record_size)?;
        // `ends` has one offset for each event.
        if self.batch.ends().is_empty() {
            return Ok(());
        }
        let message = self.encoder.events(&self.batch);
        let end = self.batch.end();
        if self.must_split_batch(message.len(), record_size) {
            self.event_parts = split_events(message.into(), end, record_size);
        } else {
            self.send(message, Content::Events(end), None).await;
        }
        if self.batch.size() > MAX_IN_FLIGHT_BYTES {
            // Free the buffers, which would otherwise keep this size.
            self.batch = Batch::default();
            self.encoder = Encoder::default();
        }
        Ok(())
    }

    /// Whether `self.batch` must be sent in chunks. `message_bytes` is its size after encoding.
    fn must_split_batch(&self, message_bytes: usize, record_size: usize) -> bool {
        let has_several_events = self.batch.ends().len() > 1;
        // The batch fits if either size does, because the encoding may have compressed it.
        let exceeds_record_size = self.batch.size() > record_size && message_bytes > record_size;
        // Several events exceed `record_size` only because of a conditional append, which `send_events` must
        // read whole.
        if has_several_events && exceeds_record_size {
            return true;
        }
        // A single event is allowed to exceed `record_size`. It is split only if it doesn't fit into a NATS
        // message, which happens if NATS has lowered its limit since the event was accepted.
        let room_for_nats_headers = OVERHEAD_BYTES / 2;
        message_bytes + room_for_nats_headers > self.max_message_bytes()
    }

    /// Sends the next queued record of a batch of events that was too large for one record.
    pub(super) async fn send_event_part(&mut self) {
        let Some(record) = self.event_parts.pop_front() else { return };
        let content = match record {
            // `split_events` puts an empty `Record::Events` after the chunks, which completes the batch. Its
            // `first` is the sequence after the batch.
            Record::Events { first: batch_end, .. } => Content::Events(batch_end),
            _ => Content::EventPart,
        };
        let message = self.encoder.record(&record);
        self.send(message, content, None).await;
    }

    fn event_flights(&self) -> usize {
        self.flights.iter().filter(|flight| matches!(flight.content, Content::Events(_))).count()
    }

    /// Whether the next record would be full, assuming the same event size as in the previous record.
    fn has_full_record(&self) -> bool {
        let waiting_events = (self.source.limit() - self.source.next_sequence()).max(0) as usize;
        // `batch` still has the events of the previous record.
        let bytes_per_event = self.batch.size() / self.batch.ends().len().max(1);
        waiting_events.saturating_mul(bytes_per_event) >= self.record_size()
    }
}
