//! How a leader steps down gracefully.

use std::time::Duration;

use tokio::time::Instant;

use super::{Content, End, Leading};
use crate::nats::node::Next;
use crate::nats::record::Record;

/// The most time that a leader takes to step down. A limit without an end would overflow its deadline.
const MAX_END_TIME: Duration = Duration::from_secs(3600);

impl Leading<'_> {
    /// Begins to step down: stops accepting events, and gives the pending ones up to `limit` to reach the
    /// log. `to` names the next leader, and `then` is what this node does afterwards. During a step-down, a
    /// further call can only change `then` to a stop.
    pub(super) fn begin_end(&mut self, to: Option<String>, limit: Duration, then: Next) {
        let until = Instant::now() + limit.min(MAX_END_TIME);
        let end = self.end.get_or_insert(End { to, until, then });
        if then == Next::Stop {
            end.then = then;
        }
        self.stream.clone().close();
    }

    /// Returns what this node does after stepping down.
    pub(super) fn after_end(&self) -> Next {
        self.end.as_ref().map_or(Next::Open, |end| end.then)
    }

    /// During a step-down, writes the handover record once everything is in the log and committed. Returns
    /// true if the leader must step down without that record, because the deadline has passed or nothing can
    /// be committed now. Returns false in all other cases, even after it has sent the record.
    pub(super) async fn hand_over(&mut self) -> bool {
        let Some(End { to, until, .. }) = &self.end else { return false };
        let is_committed = self.stream.committed() >= self.checkpoint.next;
        let is_sent = self.has_all && self.flights.is_empty() && self.backlog.is_empty() && !self.is_lost;
        if !(is_sent && is_committed) {
            return Instant::now() >= *until || self.obstacle().is_some();
        }
        let message = self.encoder.record(&Record::Handover { to: to.clone() });
        // Stop reporting this node as the leader before sending the handover, because the next leader may
        // start before this node has closed its files.
        self.has_handed_over = true;
        self.publish_status();
        self.send(message, Content::Handover, None).await;
        false
    }
}
