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

    /// Whether another record may be sent now. Apart from the limits on what is in flight, nothing is sent
    /// after a lost record, or while the first record of an epoch or a handover record is in flight.
    pub(super) fn has_room(&self) -> bool {
        let last = self.flights.back().map(|flight| &flight.content);
        // While replication exceeds its share of the memory budget, send one record at a time.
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

    /// Sends a record, and adds it to the records in flight, without waiting for JetStream's response. If the
    /// sending fails, the record counts as lost. With a `term`, the record names that term, and starts the
    /// next epoch.
    pub(super) async fn send(&mut self, message: Bytes, content: Content, term: Option<&Term>) {
        let bytes = message.len();
        let epoch = self.checkpoint.epoch() + u64::from(term.is_some());
        // The stamp becomes the record's NATS headers. Its checksum continues that of the previous record.
        // With `quorum`, it also says which events are committed, for later elections.
        let commit = Commit { next: self.stream.committed(), has_majority: self.has_majority };
        let stamp = Stamp::new(&message, epoch, self.sent.checksum, term)
            .of_generation(self.term.ballot.generation)
            .with_commit(self.node.is_quorum().then_some(commit));
        // JetStream accepts the record only if the log's last record has the number `self.sent.number`.
        match self.log.append(message, &stamp, self.sent.number).await {
            Ok(response) => {
                self.sent = Mark { number: self.sent.number + 1, checksum: stamp.checksum() };
                // `self.bytes` counts what is in flight. `unstored_bytes` counts what the checkpoint on this
                // node's disk doesn't cover, and helps `store_if_due` decide when to store it again.
                self.bytes += bytes;
                self.unstored_bytes += bytes as u64;
                self.flights.push_back(Flight { response, number: self.sent.number, bytes, stamp, content });
            }
            Err(error) => {
                // If the record is an update of the consumers, put it back into the backlog of unsent
                // updates, so that it is sent again.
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
        // The leader writes a handover record as its last one, when it steps down.
        let is_handover = matches!(self.flights.front(), Some(Flight { content: Content::Handover, .. }));
        match response {
            // `checkpoint.log` is the number of the last record that JetStream has stored.
            Ok(accepted) if accepted.sequence == self.checkpoint.log + 1 => self.finish_oldest_flight(),
            Ok(_) => self.is_lost = true,
            Err(error) => self.mark_lost(&Error::nats("write to the log", error)),
        }
        if is_handover && !self.is_lost {
            // Announce the record with a last heartbeat, so that the next leader reads it immediately. `beat`
            // would name the checkpoint's record, and the checkpoint stays before a handover record.
            self.beat_at(self.sent).await;
            return Some(self.after_end());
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
        // `contact` is when JetStream last responded.
        self.contact = Instant::now();
        self.last_error = None;
        let Flight { number, bytes, stamp, content, .. } = self.flights.pop_front().expect("it was answered");
        self.bytes -= bytes;
        match content {
            Content::Events(end) => {
                self.checkpoint.log = number;
                self.checkpoint.checksum = stamp.checksum();
                self.checkpoint.next = end;
                // The delay before a new epoch grows only while no events reach the log.
                self.backoff.reset();
            }
            // This is one chunk of a large record of events, so `next`, the end of the log's events, stays.
            Content::EventPart => {
                self.checkpoint.log = number;
                self.checkpoint.checksum = stamp.checksum();
            }
            Content::Consumers(record) | Content::Epoch(record) => self.advance_past(&record, &stamp),
            // The checkpoint stays before the handover record, so this node reads it again as a standby. The
            // record then tells it not to take the lead again.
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
            // Remember which record names the new voters, until a majority has stored it.
            self.voters_record = Some(self.checkpoint.log);
            self.next_voters = None;
            // Store the new voters before committing anything more. After a restart, the node must know which
            // voters acknowledged its events.
            self.must_store = true;
        }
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
