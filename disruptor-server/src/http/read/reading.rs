//! The state of one client that reads a pipeline, independent of the transport.

use std::time::{Duration, SystemTime};

use axum::http::StatusCode;
use bytes::{Bytes, BytesMut};
use disruptor_api::Code;
use disruptor_engine::{ConsumeError, Sequence};
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::resume::LastEvent;
use crate::http::problem::Failure;
use crate::lines::{Frame, Writer};
use crate::pipeline::Reader;
use crate::pipelines::{Deletion, Hosted, Instance};

/// The maximum time that a connection stays silent. Proxies close idle connections, nginx for example after a
/// minute.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// What a reader gets next.
pub(super) enum Step {
    Events(Bytes),
    Heartbeat,
    End(End),
}

/// Why reading has ended.
#[derive(Debug)]
pub(super) enum End {
    /// All events that were asked for are sent.
    Complete,
    Stopping,
    /// The pipeline's definition or leader is changing. The reader can resume.
    Closed,
    /// Retention or a deletion has removed the next event.
    Gone(Failure),
    Failed(Failure),
}

/// A client that reads events. The server keeps no state for the client after the connection closes.
#[derive(Debug)]
pub(super) struct Reading {
    consumer: Reader,
    writer: Writer,
    buffer: BytesMut,
    /// Where reading ends, unless it follows new events.
    until: Option<Sequence>,
    /// The number of events that may still be sent.
    left: u64,
    /// The last event that was written as a server-sent event.
    last: Option<(Sequence, SystemTime)>,
    /// Why reading ended. This is delivered after the buffered events.
    end: Option<End>,
    stops: watch::Receiver<bool>,
    instance: Option<Instance>,
    deletion: Deletion,
    /// Ticks twice per [`HEARTBEAT`], which avoids setting a timer for each event.
    ticks: Interval,
    has_sent_since_tick: bool,
}

impl Reading {
    pub(super) fn new(
        hosted: &Hosted,
        consumer: Reader,
        writer: Writer,
        (follows, limit): (bool, u64),
        stops: watch::Receiver<bool>,
    ) -> Self {
        let mut ticks = interval_at(Instant::now() + HEARTBEAT / 2, HEARTBEAT / 2);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            consumer,
            writer,
            buffer: BytesMut::new(),
            until: (!follows).then(|| hosted.pipeline.stream().committed()),
            left: limit,
            last: None,
            end: None,
            stops,
            instance: hosted.instance,
            deletion: hosted.deletion.clone(),
            ticks,
            has_sent_since_tick: true,
        }
    }

    pub(super) fn stops(&self) -> watch::Receiver<bool> {
        self.stops.clone()
    }

    /// Waits for the next step, which has up to about `max_bytes` of events.
    pub(super) async fn next(&mut self, max_bytes: usize) -> Step {
        loop {
            if let Some(step) = self.try_next(max_bytes) {
                return step;
            }
            let ready = tokio::select! {
                ready = self.consumer.wait_async() => ready,
                _ = self.stops.wait_for(|stops| *stops) => return Step::End(End::Stopping),
                _ = self.ticks.tick() => {
                    self.has_sent_since_tick = !self.has_sent_since_tick;
                    if self.has_sent_since_tick {
                        return Step::Heartbeat;
                    }
                    continue;
                }
            };
            match ready {
                Ok(true) => {}
                Ok(false) => return Step::End(self.explain(None)),
                Err(error) => return Step::End(self.explain(Some(error))),
            }
        }
    }

    /// Returns the next step if it is ready without waiting.
    pub(super) fn try_next(&mut self, max_bytes: usize) -> Option<Step> {
        if self.end.is_none() {
            self.buffer.reserve(max_bytes);
            // Filters take CPU time, during which this thread can't serve other requests.
            let filled = if self.consumer.has_filters() {
                tokio::task::block_in_place(|| self.fill(max_bytes))
            } else {
                self.fill(max_bytes)
            };
            self.end = filled.unwrap_or_else(|error| Some(self.explain(Some(error))));
        }
        if self.buffer.is_empty() {
            return self.end.take().map(Step::End);
        }
        if let Some((sequence, time)) = self.last.take() {
            self.buffer.extend_from_slice(
                id_block(LastEvent { sequence, time: Some(time), instance: self.instance }).as_bytes(),
            );
        }
        self.has_sent_since_tick = true;
        Some(Step::Events(self.buffer.split().freeze()))
    }

    /// Writes the available events.
    fn fill(&mut self, max_bytes: usize) -> Result<Option<End>, ConsumeError> {
        let is_server_sent = self.writer.frame() == Frame::ServerSent;
        while self.buffer.len() < max_bytes {
            if self.left == 0 || self.until.is_some_and(|until| self.consumer.next_sequence() >= until) {
                return Ok(Some(End::Complete));
            }
            let Some(event) = self.consumer.try_next()? else {
                // Without `follow`, reading ends at the position of the `after` stage.
                return Ok(self.until.map(|_| End::Complete));
            };
            self.writer.write(&event, &mut self.buffer);
            if is_server_sent {
                self.last = Some((event.sequence, event.time()));
            }
            self.left -= 1;
        }
        Ok(None)
    }

    /// Finds out why the stream has ended or failed.
    fn explain(&self, error: Option<ConsumeError>) -> End {
        if self.deletion.has_begun() {
            let failure =
                Failure::new(StatusCode::GONE, "the pipeline was deleted").code(Code::PipelineReplaced);
            return End::Gone(failure.help("if it is created again, read it from its first event"));
        }
        match error {
            None => End::Closed,
            // Only a follower's response may end without an error. Any other reader would wrongly assume that
            // it had received all events.
            Some(ConsumeError::Closed { .. }) if self.until.is_none() => End::Closed,
            Some(error @ ConsumeError::Gone { .. }) => End::Gone(error.into()),
            Some(error) => End::Failed(error.into()),
        }
    }
}

/// Returns an SSE block that only sets the id with which a browser reconnects. The block isn't a message, so
/// the id of each message is still the event's sequence.
pub(super) fn id_block(last: LastEvent) -> String {
    format!("id: {last}\n\n")
}
