//! The records in flight: when another may be sent, and what JetStream's response to it changes.

use std::collections::VecDeque;

use async_nats::jetstream::context::PublishError;
use async_nats::jetstream::publish::PublishAck;
use bytes::Bytes;
use tokio::time::Instant;

use super::{Content, Flight, Leading, MAX_IN_FLIGHT_BYTES, MAX_IN_FLIGHT_RECORDS};
use crate::Error;
use crate::nats::node::Next;
use crate::nats::record::Record;
use crate::nats::stamp::{Commit, Mark, Stamp};
use crate::replication::checkpoint::term::Term;

/// The maximum bytes of events in a record: half of nats-server's default maximum message size.
const MAX_RECORD_BYTES: usize = 512 << 10;

impl Leading<'_> {
    pub(super) fn max_message_bytes(&self) -> usize {
        self.node.cluster.client().max_payload()
    }

    /// Whether another record may be sent now. Apart from the limits on what is in flight, nothing is sent
    /// after a lost record, or while the first record of an epoch or a handover record is in flight.
    pub(super) fn has_room(&self) -> bool {
        let last = self.flights.back().map(|flight| &flight.content);
        let max_records = if self.is_over_budget { 1 } else { MAX_IN_FLIGHT_RECORDS };
        !self.is_lost
            && self.bytes < MAX_IN_FLIGHT_BYTES
            && self.flights.len() < max_records
            && !matches!(last, Some(Content::Epoch(_) | Content::Handover))
    }

    /// Returns the maximum size of a record, in bytes.
    pub(super) fn record_size(&self) -> usize {
        MAX_RECORD_BYTES.min(self.max_message_bytes() / 2)
    }

    /// Sends a record. If a term is given, the record starts the next epoch.
    pub(super) async fn send(&mut self, message: Bytes, content: Content, term: Option<&Term>) {
        let bytes = message.len();
        let epoch = self.checkpoint.epoch() + u64::from(term.is_some());
        let commit = Commit { next: self.stream.committed(), has_majority: self.has_majority };
        let stamp = Stamp::new(&message, epoch, self.sent.checksum, term)
            .of_generation(self.term.ballot.generation)
            .with_commit(self.node.is_quorum().then_some(commit));
        match self.log.append(message, &stamp, self.sent.number).await {
            Ok(response) => {
                self.sent = Mark { number: self.sent.number + 1, checksum: stamp.checksum() };
                self.bytes += bytes;
                self.unstored_bytes += bytes as u64;
                self.flights.push_back(Flight { response, number: self.sent.number, bytes, stamp, content });
            }
            Err(error) => {
                if let Some(update) = content.into_update() {
                    let size = self.record_size();
                    self.backlog.put_back(update, size);
                }
                self.mark_lost(&error);
            }
        }
    }

    /// Records that a record may not have reached the log. The leader sends no more until it has read the log
    /// back.
    pub(super) fn mark_lost(&mut self, error: &Error) {
        self.is_lost = true;
        self.last_error = Some(error.to_string());
    }

    /// Handles JetStream's response to the oldest record in flight. The record counts as lost unless it was
    /// stored under the expected number. A stored handover record ends the leadership, and the result then
    /// says what this node does next.
    pub(super) async fn handle_publish_ack(
        &mut self,
        response: Result<PublishAck, PublishError>,
    ) -> Option<Next> {
        let is_handover = matches!(self.flights.front(), Some(Flight { content: Content::Handover, .. }));
        match response {
            Ok(accepted) if accepted.sequence == self.checkpoint.log + 1 => self.finish_oldest_flight(),
            Ok(_) => self.is_lost = true,
            Err(error) => self.mark_lost(&Error::nats("write to the log", error)),
        }
        if is_handover && !self.is_lost {
            // Announce the record with a last heartbeat, so that the next leader reads it immediately.
            self.beat_at(self.sent).await;
            return Some(self.after_end());
        }
        // The commit depends on the standbys' acks, so notify them now instead of at the next tick.
        if self.node.is_quorum() && self.term.voters.len() > 1 {
            self.beat().await;
        }
        None
    }

    /// Removes the oldest record in flight, which JetStream has stored, and advances the checkpoint past it
    /// unless it is the handover record.
    fn finish_oldest_flight(&mut self) {
        self.contact = Instant::now();
        self.last_error = None;
        let Flight { number, bytes, stamp, content, .. } = self.flights.pop_front().expect("it was answered");
        self.bytes -= bytes;
        match content {
            Content::Events(end) => {
                self.checkpoint.log = number;
                self.checkpoint.checksum = stamp.checksum();
                self.checkpoint.next = end;
                self.backoff.reset();
            }
            Content::EventPart => {
                self.checkpoint.log = number;
                self.checkpoint.checksum = stamp.checksum();
            }
            Content::Consumers(record) | Content::Epoch(record) => self.advance_past(&record, &stamp),
            // After becoming a standby, this node rereads the handover record, which tells it not to take the
            // lead again.
            Content::Handover => {}
        }
    }

    /// Advances the checkpoint past a record of this term that has reached the log. If the record names other
    /// voters, they take effect now.
    pub(super) fn advance_past(&mut self, record: &Record, stamp: &Stamp) {
        self.checkpoint.advance_past(record, stamp);
        if let Some(term) = stamp.term().filter(|term| term.voters != self.term.voters) {
            assert!(term.voters.len().abs_diff(self.term.voters.len()) <= 1, "voters change one at a time");
            self.term = term;
            self.voters_record = Some(self.checkpoint.log);
            self.next_voters = None;
            // Store the new voters before committing anything more. After a restart, the node must know which
            // voters acknowledged its events.
            self.must_store = true;
        }
    }
}

/// Waits for JetStream's response to the oldest record in flight.
pub(super) async fn first_response(flights: &mut VecDeque<Flight>) -> Result<PublishAck, PublishError> {
    match flights.front_mut() {
        Some(flight) => flight.response.as_mut().await,
        None => std::future::pending().await,
    }
}
