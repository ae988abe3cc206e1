//! The records in flight: when another may be sent, and what JetStream's response to it changes.
//!
//! A *record* is one message in the replicated log, which JetStream stores. It is *in flight* until JetStream
//! responds, and *lost* if it may not have reached the log. The *checkpoint* says how far the log is known to
//! go. A *term* names the leader and its voters. Each record has an *epoch*, which the leader raises whenever
//! it resends records or changes the voters. Replicas ignore records from the wrong epoch.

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

    /// Whether another record may be sent now. `flights` has the records that JetStream hasn't answered yet.
    pub(super) fn may_send_record(&self) -> bool {
        let last = self.flights.back().map(|flight| &flight.content);
        // The first record of an epoch, or a handover record, blocks all others while it is in flight.
        let is_blocked_by_last = matches!(last, Some(Content::Epoch(_) | Content::Handover));
        // While replication exceeds its share of the memory budget, send one record at a time.
        let max_records = if self.is_over_budget { 1 } else { MAX_IN_FLIGHT_RECORDS };
        // While `must_read_log_back` is set, a record may be lost, so the log's end is unknown.
        !self.must_read_log_back
            && self.bytes_in_flight < MAX_IN_FLIGHT_BYTES
            && self.flights.len() < max_records
            && !is_blocked_by_last
    }

    /// Whether every record that was sent is known to be in the log.
    pub(super) fn have_all_records_arrived(&self) -> bool {
        self.flights.is_empty() && !self.must_read_log_back
    }

    pub(super) fn max_record_bytes(&self) -> usize {
        MAX_RECORD_BYTES.min(self.max_message_bytes() / 2)
    }

    /// Sends a record of the current epoch, without waiting for JetStream's response.
    pub(super) async fn send(&mut self, message: Bytes, content: Content) {
        self.send_with_term(message, content, None).await;
    }

    /// Sends a record, and adds it to `flights` without waiting for JetStream's response. If the sending
    /// fails, the record counts as lost.
    ///
    /// Pass a `term` to begin the next epoch. The record then announces that term to the replicas.
    pub(super) async fn send_with_term(&mut self, message: Bytes, content: Content, term: Option<&Term>) {
        let bytes = message.len();
        let current_epoch = self.checkpoint.epoch();
        let epoch = if term.is_some() { current_epoch + 1 } else { current_epoch };
        // With `quorum`, the record says which events are committed. A later candidate for leader can then
        // tell whether it lacks any.
        let commit = Commit { next: self.stream.committed(), has_majority: self.has_majority };
        let commit = if self.node.is_quorum() { Some(commit) } else { None };
        // The stamp becomes the record's NATS headers. Its checksum continues that of the previous record.
        let stamp = Stamp::new(&message, epoch, self.last_sent.checksum, term)
            .of_generation(self.term.ballot.generation)
            .with_commit(commit);
        let sent_at = Instant::now();
        // JetStream accepts the record only if the log still ends at `last_sent.number`.
        match self.log.append(message, &stamp, self.last_sent.number).await {
            Ok(response) => {
                let number = self.last_sent.number + 1;
                self.last_sent = Mark { number, checksum: stamp.checksum() };
                self.bytes_in_flight += bytes;
                self.unstored_bytes += bytes as u64;
                self.flights.push_back(Flight { response, sent_at, number, bytes, stamp, content });
            }
            Err(error) => {
                // If the record has an update of the consumers, queue that update to be sent again.
                if let Some(update) = content.into_update() {
                    let size = self.max_record_bytes();
                    self.backlog.put_back(update, size);
                }
                self.mark_lost(&error);
            }
        }
    }

    /// Records that a record may not have reached the log. The leader sends no more until it has read the log
    /// back.
    pub(super) fn mark_lost(&mut self, error: &Error) {
        self.must_read_log_back = true;
        self.last_error = Some(error.to_string());
    }

    /// Handles JetStream's response to the oldest record in flight. Returns `None` while this node stays the
    /// leader, and otherwise what it does next.
    pub(super) async fn handle_publish_ack(
        &mut self,
        response: Result<PublishAck, PublishError>,
    ) -> Option<Next> {
        // The leader writes a handover record as its last one, when it steps down.
        let is_handover = matches!(self.flights.front(), Some(Flight { content: Content::Handover, .. }));
        // The record is stored only if it got this number. Both other arms set `must_read_log_back`.
        let expected_number = self.checkpoint.last_record + 1;
        match response {
            Ok(accepted) if accepted.sequence == expected_number => self.finish_oldest_flight(),
            Ok(_) => self.must_read_log_back = true,
            Err(error) => self.mark_lost(&Error::nats("write to the log", error)),
        }
        let is_handover_stored = is_handover && !self.must_read_log_back;
        if is_handover_stored {
            // Announce the handover record in a last heartbeat, so that the next leader reads it immediately.
            // Plain `beat` would announce the checkpoint, which stays before a handover record.
            self.beat_at(self.last_sent).await;
            return Some(self.next_after_step_down());
        }
        // With `quorum`, events are committed only once standbys have acknowledged them. So send the standbys
        // a heartbeat that announces the log's last record now, instead of at the next tick.
        if self.node.is_quorum() && self.term.voters.len() > 1 {
            self.beat().await;
        }
        None
    }

    /// Removes the oldest record in flight, which JetStream has stored, and advances the checkpoint past it
    /// unless it is the handover record.
    fn finish_oldest_flight(&mut self) {
        self.jetstream_responded_at = Instant::now();
        self.last_error = None;
        let flight = self.flights.pop_front().expect("it was answered");
        let Flight { sent_at, number, bytes, stamp, content, .. } = flight;
        // JetStream has also accepted all earlier records, so no other node had taken over by `sent_at`.
        self.lease.renew(number, sent_at);
        self.bytes_in_flight -= bytes;
        match content {
            Content::Events(end) => {
                self.checkpoint.last_record = number;
                self.checkpoint.checksum = stamp.checksum();
                self.checkpoint.next = end;
                // After a lost record, the leader waits for `backoff` before it tries again. Events have
                // reached the log now, so go back to the shortest delay.
                self.backoff.reset();
            }
            // A chunk of a large record completes no event, so `checkpoint.next` doesn't advance.
            Content::EventChunk => {
                self.checkpoint.last_record = number;
                self.checkpoint.checksum = stamp.checksum();
            }
            Content::Consumers(record) | Content::Epoch(record) => self.advance_past(&record, &stamp),
            // Leave the checkpoint before the handover record. This node will then read that record as a
            // standby, and learn from it not to take the lead again.
            Content::Handover => {}
        }
    }

    /// Advances the checkpoint past a record that this leader has sent, and that has reached the log. If the
    /// record's `stamp` (its headers) changes the voters, the new voters take effect now.
    pub(super) fn advance_past(&mut self, record: &Record, stamp: &Stamp) {
        self.checkpoint.advance_past(record, stamp);
        // Only a record that begins an epoch has a term in its stamp, and only a term names voters.
        let Some(term) = stamp.term() else { return };
        if term.voters == self.term.voters {
            return;
        }
        assert!(term.voters.len().abs_diff(self.term.voters.len()) <= 1, "voters change one at a time");
        self.term = term;
        // Remember which record names the new voters, until a majority has stored it.
        self.pending_voters_record = Some(self.checkpoint.last_record);
        self.planned_voters = None;
        // Store the new voters before committing anything more. After a restart, the node must know which
        // voters acknowledged its events.
        self.must_store_checkpoint = true;
    }
}

/// Waits for JetStream's response to the oldest record in flight, and leaves that record in `flights`. Never
/// completes if no record is in flight.
pub(super) async fn first_response(flights: &mut VecDeque<Flight>) -> Result<PublishAck, PublishError> {
    match flights.front_mut() {
        Some(flight) => flight.response.as_mut().await,
        None => std::future::pending().await,
    }
}
