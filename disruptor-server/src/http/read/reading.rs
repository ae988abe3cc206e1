//! The state of one client that reads a pipeline, independent of the transport.
//!
//! A waiting reader holds no events in memory. If its client stalls in the middle of a large event, the
//! reader keeps only the number of bytes that were sent, and serializes the event again later.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use bytes::{Buf, Bytes, BytesMut};
use disruptor_api::Code;
use disruptor_engine::{ConsumeError, Sequence};
use futures_util::FutureExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout};

use super::outlet::Outlet;
use crate::app::App;
use crate::http::last_event::LastEvent;
use crate::http::problem::ApiError;
use crate::lines::{Frame, Writer};
use crate::pipeline::Reader;
use crate::pipelines::{Deletion, Hosted, Instance};
use crate::stages::reader::Polled;

/// The maximum time that a connection stays silent. Proxies close idle connections, nginx for example after a
/// minute.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// A chunk may exceed its limit by this much, so that small events are never split.
const SLACK_BYTES: usize = 4 << 10;

/// A chunk's buffer gets this much more capacity than the previous chunk needed.
const CAPACITY_MARGIN_BYTES: usize = SLACK_BYTES / 4;

/// Makes `fill` write exactly one event: it writes only whole events, and stops once it has this many bytes.
const ENOUGH_FOR_ONE_EVENT: usize = 1;

/// What a reader gets next.
pub(super) enum Step {
    /// A chunk of the serialized events. A large event is split across several chunks.
    Events {
        bytes: Bytes,
        ends_event: bool,
    },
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
    Gone(ApiError),
    Failed(ApiError),
}

impl End {
    fn deleted() -> Self {
        let failure =
            ApiError::new(StatusCode::GONE, "the pipeline was deleted").code(Code::PipelineReplaced);
        Self::Gone(failure.help("if it is created again, read it from its first event"))
    }
}

/// An event of which only the beginning has been sent.
#[derive(Debug)]
struct Partial {
    sequence: Sequence,
    sent_bytes: usize,
    /// The rest of the serialized event. It is empty after the reader has freed its buffers.
    rest: Bytes,
}

/// An event that was serialized into a buffer.
#[derive(Clone, Copy)]
struct Written {
    sequence: Sequence,
    /// Where the event begins in the buffer.
    offset: usize,
    /// The id with which a browser reconnects after this event. Only server-sent events have one.
    id: Option<LastEvent>,
}

/// The result of trying to serialize the next event.
enum Attempt {
    Wrote(Written),
    /// The reader has skipped events that retention has removed, and can try again at once.
    Skipped,
    NoEventYet,
    Ended(End),
}

/// A client that reads events. The server keeps no state for the client after the connection closes.
#[derive(Debug)]
pub(super) struct Reading {
    consumer: Reader,
    writer: Writer,
    outlet: Outlet,
    partial: Option<Partial>,
    /// The capacity for the next chunk, which is probably as large as the last one.
    next_chunk_capacity: usize,
    filter_permits: Arc<Semaphore>,
    /// Where reading begins, if the client wants whatever is retained instead of a certain event.
    skippable_start: Option<Sequence>,
    /// Where reading ends. Without an end, the reader follows the pipeline, and waits for new events.
    until: Option<Sequence>,
    /// The number of events that may still be sent.
    events_left: u64,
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
    /// Creates a reader that sends at most `limit` events. It ends before the sequence `until`, or follows
    /// new events if that is `None`.
    pub(super) fn new(
        app: &App,
        hosted: &Hosted,
        mut consumer: Reader,
        writer: Writer,
        until: Option<Sequence>,
        limit: u64,
        outlet: Outlet,
    ) -> Self {
        let tick_period = HEARTBEAT / 2;
        let mut ticks = interval_at(Instant::now() + tick_period, tick_period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let stops = app.stops();
        let deletion = hosted.deletion.clone();
        // Interrupt a long-running filter when the server stops or the pipeline is deleted.
        consumer.stop_when(Arc::new(move || *stops.borrow() || deletion.has_begun()));
        Self {
            consumer,
            writer,
            outlet,
            partial: None,
            next_chunk_capacity: 0,
            filter_permits: Arc::clone(&app.filtering),
            skippable_start: None,
            until,
            events_left: limit,
            end: None,
            stops: app.stops(),
            instance: hosted.instance,
            deletion: hosted.deletion.clone(),
            ticks,
            has_sent_since_tick: true,
        }
    }

    /// Makes the reader skip to the oldest retained event, instead of failing, if retention removes `start`
    /// before it is read. `start` is the sequence at which reading begins.
    pub(super) fn allow_later_start(&mut self, start: Sequence) {
        self.skippable_start = Some(start);
    }

    /// Returns a receiver whose value becomes true when the server stops.
    pub(super) fn stops(&self) -> watch::Receiver<bool> {
        self.stops.clone()
    }

    /// Returns the sequence at which another read continues.
    pub(super) fn next_sequence(&self) -> Sequence {
        self.consumer.next_sequence()
    }

    /// Whether reading continues with new events, instead of ending with the last one.
    pub(super) fn follows(&self) -> bool {
        self.until.is_none()
    }

    pub(super) fn has_reached_limit(&self) -> bool {
        self.events_left == 0
    }

    /// Whether the client has received only the beginning of an event.
    pub(super) fn is_within_event(&self) -> bool {
        self.partial.is_some()
    }

    /// Waits for the next step, which has up to about `max_bytes` of events.
    pub(super) async fn next(&mut self, max_bytes: usize) -> Step {
        loop {
            if let Some(end) = self.end.take() {
                return Step::End(end);
            }
            if self.outlet.is_full() {
                // Yield first, so that hyper writes the earlier chunks to the socket. Otherwise the socket's
                // free space wouldn't account for those chunks.
                tokio::task::yield_now().await;
                let room = self.wait_freeing_buffers(self.outlet.wait_for_room()).await;
                self.outlet.set_room(room);
            }
            self.outlet.wait_for_memory().await;
            // The permits limit how many threads are blocked at once.
            let permit = if self.next_step_may_block() {
                self.wait_freeing_buffers(Box::pin(Arc::clone(&self.filter_permits).acquire_owned()))
                    .await
                    .ok()
            } else {
                None
            };
            if let Some(step) = self.ready_step(max_bytes, permit) {
                return step;
            }
            if let Some(step) = self.wait_for_events().await {
                return step;
            }
        }
    }

    /// Returns the next step if it is ready without waiting.
    pub(super) fn try_next(&mut self, max_bytes: usize) -> Option<Step> {
        // If reading has ended, leave it to `Self::next` to report that.
        if self.outlet.room() == 0 || self.end.is_some() {
            return None;
        }
        if !self.next_step_may_block() {
            return self.ready_step(max_bytes, None);
        }
        let permit = Arc::clone(&self.filter_permits).try_acquire_owned().ok()?;
        self.ready_step(max_bytes, Some(permit))
    }

    /// Whether the next step may block its thread, by running filters or by waiting for the key index.
    fn next_step_may_block(&self) -> bool {
        // If the unsent rest of an event is in memory, the step only sends that, and doesn't use `consumer`.
        self.consumer.may_block() && !self.has_buffered_rest()
    }

    /// Whether the unsent rest of a partly sent event is in memory.
    fn has_buffered_rest(&self) -> bool {
        self.partial.as_ref().is_some_and(|partial| !partial.rest.is_empty())
    }

    /// Awaits a future, and frees the reader's buffers if that takes longer than it may keep them.
    async fn wait_freeing_buffers<T>(&mut self, mut future: impl Future<Output = T> + Unpin) -> T {
        if let Some(result) = (&mut future).now_or_never() {
            return result;
        }
        if let Some(limit) = self.outlet.time_to_keep_buffers()
            && let Ok(result) = timeout(limit, &mut future).await
        {
            return result;
        }
        self.free_buffers();
        future.await
    }

    /// Waits for new events or a timer. Returns a step if a heartbeat is due or reading has ended. `None`
    /// tells the caller to try to read again.
    async fn wait_for_events(&mut self) -> Option<Step> {
        let keep_time = self.outlet.time_to_keep_buffers();
        if keep_time.is_none() {
            self.free_buffers();
        }
        let expired = async { tokio::time::sleep(keep_time.unwrap_or_default()).await };
        tokio::select! {
            ready = self.consumer.wait_async() => match ready {
                Ok(true) => None,
                Ok(false) => Some(Step::End(self.deleted_or_closed())),
                Err(error) => Some(Step::End(self.end_for_error(error))),
            },
            () = self.stops.wait_for(|stops| *stops).map(drop) => Some(Step::End(End::Stopping)),
            _ = self.ticks.tick() => self.handle_tick(),
            () = expired, if keep_time.is_some() => {
                self.free_buffers();
                None
            }
        }
    }

    /// Returns a heartbeat if nothing was sent since the last tick.
    fn handle_tick(&mut self) -> Option<Step> {
        // The heartbeat counts as sent data, so an idle reader gets one at every second tick.
        self.has_sent_since_tick = !self.has_sent_since_tick;
        // A heartbeat must not come between the chunks of one event.
        (self.has_sent_since_tick && !self.is_within_event()).then_some(Step::Heartbeat)
    }

    /// Frees all buffers. If they held the unsent rest of an event, the consumer moves back by one event, so
    /// that the event can be serialized again.
    fn free_buffers(&mut self) {
        let must_repeat_event = self.has_buffered_rest();
        if let Some(partial) = &mut self.partial {
            partial.rest = Bytes::new();
        }
        if must_repeat_event {
            // Serializing the event again will subtract it from `events_left` a second time, so add it back.
            self.events_left += 1;
        }
        self.consumer.release_memory(must_repeat_event);
        self.outlet.release_reservation();
    }

    /// Returns a chunk of the available events, or the end of reading, or `None` if there is nothing to send
    /// now. It doesn't wait for new events. Pass a `permit` if reading may block the thread, as filters do.
    fn ready_step(&mut self, max_bytes: usize, permit: Option<OwnedSemaphorePermit>) -> Option<Step> {
        let max_bytes = max_bytes.min(self.outlet.room());
        let bytes = match permit {
            // `_permit` is held until the chunk is ready.
            Some(_permit) => tokio::task::block_in_place(|| self.take_chunk(max_bytes)),
            None => self.take_chunk(max_bytes),
        };
        if bytes.is_empty() {
            return self.end.take().map(Step::End);
        }
        self.outlet.record_sent(bytes.len());
        // Reserve memory for the buffers that remain after this chunk, or else free them. A partly sent event
        // stays allocated as a whole, so its sent bytes count too.
        let partial_bytes =
            self.partial.as_ref().map_or(0, |partial| partial.sent_bytes + partial.rest.len());
        let kept_bytes = self.consumer.held_bytes() + partial_bytes;
        if !self.outlet.try_reserve_buffers(kept_bytes) {
            self.free_buffers();
        }
        self.has_sent_since_tick = true;
        Some(Step::Events { bytes, ends_event: self.partial.is_none() })
    }

    /// Returns up to about `max_bytes` of the available events.
    fn take_chunk(&mut self, max_bytes: usize) -> Bytes {
        match self.partial.take() {
            Some(partial) => self.continue_event(partial, max_bytes),
            None => self.begin_events(max_bytes),
        }
    }

    /// Serializes the next events, and returns them as a chunk of about `max_bytes` at most. The chunk may
    /// end in the middle of a large event.
    fn begin_events(&mut self, max_bytes: usize) -> Bytes {
        let mut buffer = BytesMut::with_capacity(self.next_chunk_capacity);
        // A reader has `Frame::Nothing` only on a WebSocket. There, each event is a message of its own, so a
        // chunk must not have more than one event.
        let is_websocket = self.writer.frame() == Frame::Nothing;
        let wanted_bytes = if is_websocket { ENOUGH_FOR_ONE_EVENT } else { max_bytes };
        let last = self.fill(&mut buffer, wanted_bytes);
        let expected_bytes = buffer.len().min(max_bytes);
        self.next_chunk_capacity = if buffer.is_empty() { 0 } else { expected_bytes + CAPACITY_MARGIN_BYTES };
        match last {
            Some(last) if buffer.len() > max_bytes + SLACK_BYTES => {
                self.split_last_event(buffer, last, max_bytes)
            }
            _ => buffer.freeze(),
        }
    }

    /// Returns the first `chunk_bytes` of the buffer, which end within the event `last`. The rest of that
    /// event is kept in `partial`.
    fn split_last_event(&mut self, mut buffer: BytesMut, last: Written, chunk_bytes: usize) -> Bytes {
        // Copy the bytes, because a slice queued in the connection's buffer would keep the whole event
        // allocated.
        let chunk = Bytes::copy_from_slice(&buffer[..chunk_bytes]);
        buffer.advance(chunk_bytes);
        let sent_bytes = chunk_bytes - last.offset;
        self.partial = Some(Partial { sequence: last.sequence, sent_bytes, rest: buffer.freeze() });
        chunk
    }

    /// Returns the next chunk of a partly sent event. The chunk is empty if `serialize_rest` fails.
    fn continue_event(&mut self, mut partial: Partial, max_bytes: usize) -> Bytes {
        if partial.rest.is_empty() {
            let Some(rest) = self.serialize_rest(&partial) else {
                self.partial = Some(partial);
                return Bytes::new();
            };
            partial.rest = rest;
        }
        // Copy the bytes, because a slice queued in the connection's buffer would keep the whole event
        // allocated.
        let bytes = Bytes::copy_from_slice(&partial.rest[..max_bytes.min(partial.rest.len())]);
        partial.rest.advance(bytes.len());
        partial.sent_bytes += bytes.len();
        self.partial = (!partial.rest.is_empty()).then_some(partial);
        bytes
    }

    /// Recreates the unsent part of a partly sent event, after `free_buffers` has dropped it. Returns `None`
    /// if that fails, and also sets `self.end` if the failure is permanent.
    fn serialize_rest(&mut self, partial: &Partial) -> Option<Bytes> {
        let mut buffer = BytesMut::new();
        // `free_buffers` has moved the consumer back by one event, so the same event should come next.
        let written = self.fill(&mut buffer, ENOUGH_FOR_ONE_EVENT);
        if self.consumer.is_busy() {
            // The consumer was interrupted before it had the event, for example in a filter. A later step
            // tries again.
            return None;
        }
        let is_same_event =
            written.is_some_and(|event| event.sequence == partial.sequence && event.offset == 0);
        if is_same_event && buffer.len() > partial.sent_bytes {
            return Some(buffer.freeze().slice(partial.sent_bytes..));
        }
        // The consumer hasn't repeated the event, for example because retention has removed it.
        self.end = Some(End::Closed);
        None
    }

    /// Serializes whole events until the buffer has `enough` bytes, or no event is available. Returns the
    /// last event that it wrote. Sets `end` if reading is complete or has failed.
    fn fill(&mut self, buffer: &mut BytesMut, enough: usize) -> Option<Written> {
        let mut last = None;
        while buffer.len() < enough {
            match self.write_next(buffer) {
                Attempt::Wrote(written) => last = Some(written),
                Attempt::Skipped => {}
                Attempt::NoEventYet => break,
                Attempt::Ended(end) => {
                    self.end = Some(end);
                    break;
                }
            }
        }
        if let Some(Written { id: Some(id), .. }) = last {
            buffer.extend_from_slice(id_block(id).as_bytes());
        }
        last
    }

    /// Tries to serialize one more event into the buffer, without waiting for new events.
    #[inline]
    fn write_next(&mut self, buffer: &mut BytesMut) -> Attempt {
        if self.has_reached_limit() || self.until.is_some_and(|until| self.consumer.next_sequence() >= until)
        {
            return Attempt::Ended(End::Complete);
        }
        let follows = self.follows();
        let event = match self.consumer.poll() {
            Ok(Polled::Event(event)) => event,
            Ok(Polled::Empty) if follows => return Attempt::NoEventYet,
            // A client that doesn't follow new events is done. It may not have reached `self.until`, if it
            // reads behind a stage that lags.
            Ok(Polled::Empty) => return Attempt::Ended(End::Complete),
            // `Busy` means that the poll was interrupted, and should be repeated. But once a deletion has
            // begun, a long-running filter is interrupted every time, so reading must end.
            Ok(Polled::Busy) if self.deletion.has_begun() => return Attempt::Ended(self.deleted_or_closed()),
            Ok(Polled::Busy) => return Attempt::NoEventYet,
            Err(error) => return self.skip_or_end(error),
        };
        // Only the start may be skipped if retention removes it. From here on, a skip would leave a gap.
        self.skippable_start = None;
        let mut written = Written { sequence: event.sequence, offset: buffer.len(), id: None };
        if self.writer.frame() == Frame::ServerSent {
            let time = Some(event.time());
            written.id = Some(LastEvent { sequence: event.sequence, time, instance: self.instance });
        }
        self.writer.write(&event, buffer);
        self.events_left -= 1;
        Attempt::Wrote(written)
    }

    /// Handles an error of the consumer, which usually ends reading. The exception is that retention has
    /// removed the event at `skippable_start`. Reading then starts at the oldest retained event instead.
    fn skip_or_end(&mut self, error: ConsumeError) -> Attempt {
        match error {
            ConsumeError::Gone { wanted, first: oldest } if self.skippable_start == Some(wanted) => {
                // Retention may remove `oldest` too before it is read, so allow another skip.
                self.skippable_start = Some(oldest);
                match self.consumer.skip_to(oldest) {
                    Ok(()) => Attempt::Skipped,
                    Err(error) => Attempt::Ended(End::Failed(error.into())),
                }
            }
            other => Attempt::Ended(self.end_for_error(other)),
        }
    }

    /// Returns why reading ends if the consumer has no more events, or was interrupted.
    fn deleted_or_closed(&self) -> End {
        if self.deletion.has_begun() { End::deleted() } else { End::Closed }
    }

    /// Returns why reading ends after an error of the consumer.
    fn end_for_error(&self, error: ConsumeError) -> End {
        if self.deletion.has_begun() {
            return End::deleted();
        }
        match error {
            // The stream has closed. A client that follows new events will reconnect, and needs no error. Any
            // other client gets `Failed` below: without an error, it would assume that it has all events.
            ConsumeError::Closed { .. } if self.follows() => End::Closed,
            error @ ConsumeError::Gone { .. } => End::Gone(error.into()),
            error => End::Failed(error.into()),
        }
    }
}

/// Returns a block of server-sent events that only sets the id with which a browser reconnects.
///
/// This id has more than the sequence, such as the event's time. It goes into a block without data, which a
/// browser doesn't deliver as a message. So the messages can keep the plain sequence as their id.
pub(super) fn id_block(last: LastEvent) -> String {
    format!("id: {last}\n\n")
}
