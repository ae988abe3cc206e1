//! How a leader steps down gracefully: it closes its stream, waits until everything is committed, and then
//! sends a *handover record*. The *log* is the one in JetStream.

use std::time::Duration;

use tokio::time::Instant;

use super::{Content, Leading, StepDown};
use crate::nats::node::Next;
use crate::nats::record::Record;

/// The most time that a leader takes to step down. Without this cap, a huge limit would overflow the
/// deadline.
const MAX_STEP_DOWN_TIME: Duration = Duration::from_secs(3600);

impl Leading<'_> {
    pub(super) fn is_stepping_down(&self) -> bool {
        self.step_down.is_some()
    }

    /// Begins to step down in favour of `successor`. This node then reopens the stream as a standby.
    pub(super) fn begin_handover_to(&mut self, successor: String) {
        let limit_for_pending_events = self.node.lease() * 4;
        self.begin_step_down(Some(successor), limit_for_pending_events, Next::Open);
    }

    /// Begins to step down, and stops accepting events. `limit` is how long the leader waits for the pending
    /// events to reach the log. `then` is what this node does afterwards.
    pub(super) fn begin_step_down(&mut self, successor: Option<String>, limit: Duration, then: Next) {
        let deadline = Instant::now() + limit.min(MAX_STEP_DOWN_TIME);
        match &mut self.step_down {
            None => self.step_down = Some(StepDown { successor, deadline, then }),
            // A step-down has already begun. Only a request to stop changes it.
            Some(step_down) if then == Next::Stop => step_down.then = Next::Stop,
            Some(_) => {}
        }
        // `close` consumes a handle, but closes the stream for all its handles.
        self.stream.clone().close();
    }

    /// Returns what this node does after stepping down. By default, it reopens the stream as a standby.
    pub(super) fn next_after_step_down(&self) -> Next {
        self.step_down.as_ref().map_or(Next::Open, |step_down| step_down.then)
    }

    /// Continues a step-down, if one has begun: sends the handover record once everything is committed.
    ///
    /// Returns `Some` only if the leader gives up waiting, and must step down without the record. The value
    /// says what this node does next.
    pub(super) async fn continue_any_step_down(&mut self) -> Option<Next> {
        let step_down = self.step_down.as_ref()?;
        if !self.is_everything_committed() {
            // Give up at the deadline, or earlier if nothing can be committed now.
            let gives_up = Instant::now() >= step_down.deadline || self.obstacle().is_some();
            return gives_up.then_some(step_down.then);
        }
        let successor = step_down.successor.clone();
        self.send_handover(successor).await;
        // The leader must still wait for JetStream to store the record.
        None
    }

    /// Whether the log has everything from the closed stream, and all of its events are committed.
    fn is_everything_committed(&self) -> bool {
        // `checkpoint.next` is the sequence after the last event in the log.
        let is_committed = self.stream.committed() >= self.checkpoint.next;
        let is_all_sent = self.is_stream_exhausted && self.backlog.is_empty();
        is_all_sent && self.have_all_records_arrived() && is_committed
    }

    /// Stops reporting this node as the leader, and then sends the handover record.
    async fn send_handover(&mut self, successor: Option<String>) {
        let message = self.encoder.record(&Record::Handover { to: successor });
        // Once the record is sent, the next leader may start, even before this node has closed its files. So
        // publish first that this node no longer leads.
        self.has_handed_over = true;
        self.lease.give_up();
        self.publish_status();
        self.send(message, Content::Handover).await;
    }
}
