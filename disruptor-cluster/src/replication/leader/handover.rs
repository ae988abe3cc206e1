//! How a leader ends in good order.

use std::time::Duration;

use tokio::time::Instant;

use super::{Content, End, Leading, Next};
use crate::replication::record::Record;

impl Leading<'_> {
    /// Takes no more events, and lets those that are there arrive.
    pub(super) fn begin_end(&mut self, to: Option<String>, limit: Duration, then: Next) {
        let end = self.end.get_or_insert(End { to, until: Instant::now() + limit, then });
        if then == Next::Stop {
            end.then = then;
        }
        self.stream.clone().close();
    }

    /// Returns what comes after this node has led.
    pub(super) fn after_end(&self) -> Next {
        self.end.as_ref().map_or(Next::Open, |end| end.then)
    }

    /// Writes the handover once everything is committed. Returns whether it is time to end without one.
    pub(super) async fn hand_over(&mut self) -> bool {
        let Some(End { to, until, .. }) = &self.end else { return false };
        let is_committed = self.stream.committed() >= self.place.next;
        let is_sent = self.has_all && self.flights.is_empty() && self.backlog.is_empty() && !self.is_lost;
        if !(is_sent && is_committed) {
            return Instant::now() >= *until || self.obstacle().is_some();
        }
        let message = self.encoder.record(&Record::Handover { to: to.clone() });
        // The next leader may begin before this node has closed its files.
        self.has_handed_over = true;
        self.tell();
        self.send(message, Content::Handover, None).await;
        false
    }
}
