//! How a leader steps down gracefully: it closes its stream, waits until everything is committed, and then
//! sends a *handover record*. The *log* is the one in JetStream, and `Leading::end` is the step-down in
//! progress.

use std::time::Duration;

use tokio::time::Instant;

use super::{Content, End, Leading};
use crate::nats::node::Next;
use crate::nats::record::Record;

/// The most time that a leader takes to step down. Without this cap, a huge limit would overflow the
/// deadline.
const MAX_END_TIME: Duration = Duration::from_secs(3600);

impl Leading<'_> {
    /// Begins to step down, and stops accepting events. `limit` is how long the leader waits for the pending
    /// events to reach the log. `to` names the next leader, and `then` is what this node does afterwards. If
    /// a step-down has already begun, it keeps its settings, except that `Next::Stop` replaces its `then`.
    pub(super) fn begin_end(&mut self, to: Option<String>, limit: Duration, then: Next) {
        let until = Instant::now() + limit.min(MAX_END_TIME);
        let end = self.end.get_or_insert(End { to, until, then });
        if then == Next::Stop {
            end.then = then;
        }
        // `close` consumes a handle, but closes the stream for all its handles.
        self.stream.clone().close();
    }

    /// Returns what this node does after stepping down. By default, it reopens the stream as a standby.
    pub(super) fn after_end(&self) -> Next {
        self.end.as_ref().map_or(Next::Open, |end| end.then)
    }

    /// During a step-down, sends the handover record once everything is committed.
    ///
    /// The result doesn't report success. True means that the leader must stop waiting for the commits, and
    /// step down now without the record. False means that the leader's loop goes on.
    pub(super) async fn hand_over(&mut self) -> bool {
        let Some(end) = &self.end else { return false };
        if !self.is_everything_committed() {
            // Give up at the deadline, or earlier if nothing can be committed now.
            return Instant::now() >= end.until || self.obstacle().is_some();
        }
        let successor = end.to.clone();
        self.send_handover(successor).await;
        // The leader must still wait for JetStream to store the record.
        false
    }

    /// Whether the log has everything from the closed stream, and all of its events are committed.
    fn is_everything_committed(&self) -> bool {
        // `checkpoint.next` is the sequence after the last event in the log.
        let is_committed = self.stream.committed() >= self.checkpoint.next;
        // `has_all` means that the closed stream was read to its end. The backlog has the unsent updates of
        // the consumers.
        let is_all_sent = self.has_all && self.backlog.is_empty();
        // Flights are records that JetStream hasn't acknowledged yet. `is_lost` means that a record was
        // rejected or got no response.
        let has_all_arrived = self.flights.is_empty() && !self.is_lost;
        is_all_sent && has_all_arrived && is_committed
    }

    /// Stops reporting this node as the leader, and then sends the handover record.
    async fn send_handover(&mut self, successor: Option<String>) {
        let message = self.encoder.record(&Record::Handover { to: successor });
        // The status comes first, because the next leader may start before this node has closed its files.
        self.has_handed_over = true;
        self.publish_status();
        self.send(message, Content::Handover, None).await;
    }
}
