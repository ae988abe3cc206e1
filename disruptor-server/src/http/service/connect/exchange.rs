//! Passes a connection's calls and queries to the service, and their outcomes to the socket.
//!
//! A call is first checked and staged in a buffer. The staged calls are then admitted to the service's log
//! together.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use disruptor_api::wire::{Frame, MAX_QUERIES, OK, Outcome};
use disruptor_engine::memory::Use;
use disruptor_service::__private::{Fate, SendReplies};
use disruptor_service::{CallError, CloseReason, Ending};
use futures_util::FutureExt;

use super::inbox::Inbox;
use super::patience::{Stall, Ticks};
use super::queries::Queries;
use super::silence::Silence;
use super::socket::{End, Socket};
use super::{ClientContext, SERVICE_TIMEOUT, leadership};
use crate::http::body::{FREE_BYTES, refuse_for_memory};
use crate::http::problem::{ApiError, Result};
use crate::http::service::input::{no_input, too_large};
use crate::http::service::wait::wait_for_change;
use crate::services::{Calls, Changed, Encoding, MAX_REPLIES_BYTES};

/// How long a client may be idle or not read, if the server is stopping or other requests need its memory.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a connection that has ended waits for the entry that closes its session.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(1);

enum RequestKind {
    Call,
    Query,
}

/// Staged calls that wait because the service was too busy to admit them.
struct DeferredBatch {
    arrived: Instant,
    /// Completes when it is time to try again.
    changed: Changed,
}

pub(super) struct Exchange {
    client_context: Arc<ClientContext>,
    socket: Socket,
    inbox: Inbox,
    /// The calls in flight. If the token may only query, this is the error with which each call is refused.
    calls: Result<Box<dyn Calls>>,
    /// How far a call's number may be ahead of the client's last acknowledgement.
    credit: usize,
    /// The number of calls that are staged or admitted, and whose outcome isn't in a message yet.
    unanswered_calls: usize,
    deferred_batch: Option<DeferredBatch>,
    /// True once the service has ended the connection, so that it delivers no more outcomes of calls.
    is_ended_by_service: bool,
    queries: Queries,
    /// A refused call that waits for room in the message.
    refused_call: Option<(u64, ApiError)>,
    /// Once this is set, no more frames are read, and the connection ends when all requests are answered.
    pending_end: Option<End>,
    /// Counts the calls, queries and requests to leave.
    requests_read: u64,
    /// Counts only the outcomes, which are replies and errors, of admitted calls.
    outcomes_written: u64,
    ticks: Ticks,
    /// For how long the client has sent no request or, if it has a session, no bytes.
    client_send_stall: Stall,
    /// For how long the service has answered no call.
    service_stall: Stall,
    /// For how long the client has read nothing.
    client_read_stall: Stall,
    silence: Silence,
    since_heartbeat: Duration,
    /// True if the client has asked to close its session. That request waits until the staged calls are
    /// admitted.
    has_pending_leave: bool,
    /// True if the server has read all that the client has sent so far.
    has_read_all: bool,
}

impl Exchange {
    pub(super) fn new(
        client_context: &Arc<ClientContext>,
        socket: Socket,
        inbox: Inbox,
        calls: Result<Box<dyn Calls>>,
        credit: usize,
        silence: Silence,
    ) -> Self {
        let read_timeout = client_context.app.settings().limits.read_timeout.0;
        let shortest_timeout = silence.for_heartbeats().min(read_timeout);
        Self {
            client_context: Arc::clone(client_context),
            socket,
            inbox,
            calls,
            credit,
            unanswered_calls: 0,
            deferred_batch: None,
            is_ended_by_service: false,
            queries: Queries::new(client_context),
            refused_call: None,
            pending_end: None,
            requests_read: 0,
            outcomes_written: 0,
            ticks: Ticks::new(shortest_timeout),
            client_send_stall: Stall::default(),
            service_stall: Stall::default(),
            client_read_stall: Stall::default(),
            silence,
            since_heartbeat: Duration::ZERO,
            has_pending_leave: false,
            has_read_all: false,
        }
    }

    /// Serves the connection, and completes with the reason why it ends.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<End> {
        match self.advance(context) {
            Ok(()) if self.owes_outcomes() => Poll::Pending,
            Ok(()) => self.pending_end.take().map_or(Poll::Pending, Poll::Ready),
            Err(end) => Poll::Ready(end),
        }
    }

    pub(super) fn let_service_send(&self, send: SendReplies) {
        if let Ok(calls) = &self.calls {
            calls.let_service_send(send);
        }
    }

    /// Sends one message of new replies, outside the task whose waker is in `context`. Returns false if that
    /// task has to run, because it was waiting for more than these replies, or something is left.
    pub(super) fn send_replies(&mut self, context: &mut Context<'_>) -> bool {
        let Ok(calls) = &mut self.calls else { return false };
        let is_at_rest = self.has_read_all
            && self.pending_end.is_none()
            && self.deferred_batch.is_none()
            && !self.socket.has_unsent_bytes();
        // The task gets the same error again.
        if !is_at_rest || calls.poll_outcomes(self.inbox.acknowledged, context).is_err() {
            return false;
        }
        self.write_replies();
        let is_sent = matches!(self.socket.poll_send(context), Poll::Ready(Ok(())));
        self.charge_buffers().is_ok()
            && is_sent
            && self.calls.as_ref().is_ok_and(|calls| !calls.has_outcomes())
    }

    pub(super) fn into_socket(self) -> Socket {
        self.socket
    }

    /// If the client's session has closed, appends a frame that says why. Call this when the connection ends.
    ///
    /// Without this frame, the client would have to reconnect to learn the reason, and its credentials may
    /// have expired by then.
    pub(super) async fn tell_end_of_session(&mut self) {
        let Ok(calls) = &mut self.calls else { return };
        let deadline = Instant::now() + CLOSING_TIMEOUT;
        loop {
            // Listen before the check, so that a change right after it isn't missed.
            let changed = self.client_context.service.backend.changed();
            match calls.fate() {
                Some(Fate::Closed(ending)) => {
                    return session_closed_frame(ending).encode(self.socket.outgoing());
                }
                Some(Fate::Closing) => {}
                _ => return,
            }
            if !wait_for_change(&self.client_context.app, changed, deadline).await {
                return;
            }
        }
    }

    /// Whether any request will still be answered.
    fn owes_outcomes(&self) -> bool {
        self.calls.as_ref().is_ok_and(|calls| calls.has_outcomes())
            || self.refused_call.is_some()
            || ((self.unanswered_calls > 0 || self.queries.unanswered() > 0) && !self.is_ended_by_service)
    }

    /// Receives and sends until neither can continue, and then runs the checks that are due. An error ends
    /// the connection at once, without waiting for outcomes.
    fn advance(&mut self, context: &mut Context<'_>) -> Result<(), End> {
        if self.client_context.app.is_stopping() {
            self.begin_to_end(End::stopping());
        }
        // Send first, because clients are waiting for the replies. Then alternate: sending makes room for
        // more requests, and receiving can produce more to send.
        self.send(context)?;
        loop {
            let has_received = self.receive(context)?;
            let has_sent = self.send(context)?;
            if !has_received && !has_sent {
                break;
            }
        }
        self.charge_buffers()?;
        while let Some(tick) = self.ticks.poll(context) {
            self.check_progress(tick)?;
            self.send_heartbeat(tick, context)?;
        }
        Ok(())
    }

    /// Counts this connection's buffers, and the replies to its calls, against the memory budget.
    ///
    /// Fails if the replies that wait for the client exceed all that requests may have. That happens only if
    /// they are far larger than was expected when their calls were admitted. The service can't wait for a
    /// client, so the connection must go.
    fn charge_buffers(&mut self) -> Result<(), End> {
        let Ok(calls) = &self.calls else {
            self.socket.charge_buffers(0);
            return Ok(());
        };
        let reply_bytes = calls.reply_bytes();
        self.socket.charge_buffers(calls.held_bytes() + self.unanswered_calls * reply_bytes);
        let beyond_first = calls.waiting_outcomes().saturating_sub(1) * reply_bytes;
        if beyond_first > MAX_REPLIES_BYTES && beyond_first > self.client_context.account.share(Use::Requests)
        {
            return Err(refuse_for_memory(
                &self.client_context.app,
                "the client's unread replies take too much memory",
            )
            .into());
        }
        Ok(())
    }

    /// Reserves the memory for the reply to one more call, which can't be refused once the call is in the
    /// log. Returns how many calls may be unanswered now. Fails if no reply will come and free memory.
    fn reserve_for_reply(&mut self) -> Result<usize, End> {
        let Ok(calls) = &self.calls else { return Ok(usize::MAX) };
        let (count, reply_bytes) = (self.unanswered_calls + 1, calls.reply_bytes().max(1));
        match self.socket.reserve_buffers(calls.held_bytes() + count * reply_bytes) {
            Some(spare_bytes) => Ok(count + spare_bytes / reply_bytes),
            None if self.unanswered_calls > 0 => Ok(self.unanswered_calls),
            None if reply_bytes <= FREE_BYTES => Ok(count),
            None => {
                Err(refuse_for_memory(&self.client_context.app, "the server has no memory for a reply now")
                    .into())
            }
        }
    }

    /// Begins to end the connection: no more frames are read, but the requests in flight are still answered.
    /// Calls that aren't in the log yet are dropped without an outcome. If this is called again, the first
    /// reason stays.
    fn begin_to_end(&mut self, end: End) {
        self.pending_end.get_or_insert(end);
        self.deferred_batch = None;
        if let Ok(calls) = &mut self.calls {
            self.unanswered_calls -= calls.discard_staged();
        }
    }

    /// Reads up to one batch of requests, and passes them to the service. Returns whether it has read any.
    /// Fails only if the client is gone.
    fn receive(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let requests_before = self.requests_read;
        self.has_read_all = false;
        if self.pending_end.is_some() {
            return Ok(false);
        }
        // The previous batch must be in the log before the next batch is read.
        if !self.admit_to_log(context) {
            return Ok(false);
        }
        // A read error is handled last, so that the calls that came before the error still reach the log.
        let read_result = self.read_frames(context);
        // If the client has asked to leave its session, its earlier calls must be in the log first.
        if self.admit_to_log(context)
            && std::mem::take(&mut self.has_pending_leave)
            && let Ok(calls) = &self.calls
        {
            calls.leave();
        }
        match read_result {
            Err(End::Gone) => return Err(End::Gone),
            Err(end) => self.begin_to_end(end),
            Ok(()) => {}
        }
        Ok(self.requests_read != requests_before)
    }

    /// Handles the frames that have arrived, until a limit in `may_read` is reached.
    fn read_frames(&mut self, context: &mut Context<'_>) -> Result<(), End> {
        let max_unanswered = self.calls.as_ref().map_or(self.credit, |calls| calls.window());
        let mut reserved_replies = 0;
        while self.may_read(max_unanswered) {
            if self.inbox.poll_frame(&self.client_context, &mut self.socket, context)?.is_pending() {
                // No frame is ready. The server has read everything, unless the rate limit holds back frames.
                self.has_read_all = !self.inbox.is_throttled();
                break;
            }
            // At the limit, `may_read` still lets the server read from a client with a session, to see that
            // the client is alive. If the message that was just read has calls or queries, leave it in the
            // inbox.
            if self.unanswered_calls >= max_unanswered && self.inbox.has_requests() {
                break;
            }
            if self.unanswered_calls >= reserved_replies && self.inbox.is_at_call() {
                reserved_replies = self.reserve_for_reply()?;
                if self.unanswered_calls >= reserved_replies {
                    break;
                }
            }
            self.handle_frame()?;
        }
        Ok(())
    }

    /// Handles the inbox's next frame. Requests are only kept, to be passed to the service together.
    #[inline]
    fn handle_frame(&mut self) -> Result {
        match self.inbox.take_frame(self.credit)? {
            frame @ (Frame::Call { number, input } | Frame::BinaryCall { number, input }) => {
                let is_binary = matches!(frame, Frame::BinaryCall { .. });
                let encoding = if is_binary { Encoding::Binary } else { Encoding::Json };
                match check_and_stage(&self.client_context, &mut self.calls, number, encoding, input) {
                    Ok(()) => self.unanswered_calls += 1,
                    Err(failure) => self.refused_call = Some((number, failure)),
                }
                self.requests_read += 1;
            }
            Frame::Query { number, after, timeout_millis, name, body } => {
                self.queries.add(number, name, body, after, timeout_millis);
                self.requests_read += 1;
            }
            Frame::Leave => {
                self.has_pending_leave = true;
                self.requests_read += 1;
            }
            Frame::Cancel { number } => self.queries.cancel(number),
            Frame::Received { below } => {
                if let Ok(calls) = &self.calls {
                    calls.acknowledge_messages(below);
                }
            }
            // Only an `Ack` is left, and the inbox has recorded it.
            _ => {}
        }
        Ok(())
    }

    /// Whether the server may read another frame from the client. `max_unanswered` is the limit on calls that
    /// wait for their reply.
    #[inline]
    fn may_read(&mut self, max_unanswered: usize) -> bool {
        // Keep replies from piling up on the server. The protocol already limits the unacknowledged calls,
        // but a client can get around that by acknowledging replies that it hasn't read.
        // A client with a session times out if it is silent, so the server reads on until it meets a message
        // with calls or queries.
        if self.unanswered_calls >= max_unanswered && (!self.has_session() || self.inbox.has_requests()) {
            return false;
        }
        // This is `>` and not `>=`: a client may run `MAX_QUERIES` queries, and still send calls and
        // cancellations.
        // Only one refused call can be kept, so read no further call until its error is written.
        if self.queries.unanswered() > MAX_QUERIES || self.refused_call.is_some() {
            return false;
        }
        let staged_bytes = self.calls.as_ref().map_or(0, |calls| calls.staged_bytes());
        self.socket.batch_has_room(staged_bytes)
    }

    /// Whether the client has connected with an open session. Only then is its silence limited.
    #[inline]
    fn has_session(&self) -> bool {
        self.silence.of_client.is_some()
    }

    /// Appends the staged calls to the log. Returns false if some remain, or the connection ends.
    fn admit_to_log(&mut self, context: &mut Context<'_>) -> bool {
        match self.poll_admit_to_log(context) {
            Poll::Ready(Ok(())) => true,
            Poll::Ready(Err(error)) => {
                self.begin_to_end(self.client_context.end_for_service_error(error));
                false
            }
            Poll::Pending => false,
        }
    }

    /// Appends the calls that are staged in `self.calls` to the log.
    ///
    /// If the service is busy, this returns `Pending`, and sets `deferred_batch`. The future `changed` in
    /// there wakes the task at the service's next progress, and the next poll tries again.
    #[inline]
    fn poll_admit_to_log(&mut self, context: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        let Ok(calls) = &mut self.calls else { return Poll::Ready(Ok(())) };
        if calls.staged_bytes() == 0 {
            return Poll::Ready(Ok(()));
        }
        // Calls that are tried again keep their first time of arrival.
        let arrived = self.deferred_batch.as_ref().map_or(self.inbox.arrived, |batch| batch.arrived);
        if self.deferred_batch.is_none() {
            // The first attempt usually succeeds, so save the cost of creating `changed`. After a `Busy`, the
            // loop below creates it, and tries again at once.
            match calls.admit(self.inbox.acknowledged, arrived) {
                Err(CallError::Busy) => {}
                result => return Poll::Ready(result),
            }
        }
        loop {
            if let Some(batch) = &mut self.deferred_batch {
                ready!(batch.changed.poll_unpin(context));
            }
            // Create `changed` before the attempt, so that a change right after a `Busy` isn't missed.
            let changed = self.client_context.service.backend.changed();
            self.deferred_batch = None;
            match calls.admit(self.inbox.acknowledged, arrived) {
                Err(CallError::Busy) => self.deferred_batch = Some(DeferredBatch { arrived, changed }),
                result => return Poll::Ready(result),
            }
        }
    }

    /// Sends the outcomes that have arrived, as far as the socket takes them. Returns whether there were any.
    fn send(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        if !self.is_ended_by_service
            && let Ok(calls) = &mut self.calls
            && let Err(error) = calls.poll_outcomes(self.inbox.acknowledged, context)
        {
            self.is_ended_by_service = true;
            self.begin_to_end(self.client_context.end_for_service_error(error));
        }
        let mut has_written_any = false;
        loop {
            while self.socket.has_room()
                && (self.write_refusal() || self.write_replies() || self.write_answer(context))
            {
                has_written_any = true;
            }
            // If the outgoing message still has room, the loop above ended because no outcome was left.
            // Otherwise more outcomes may be waiting, so repeat if the flush makes room.
            let has_written_all = self.socket.has_room();
            let has_room_after_flush = self.socket.poll_send(context)?.is_ready() || self.socket.has_room();
            if has_written_all || !has_room_after_flush {
                return Ok(has_written_any);
            }
        }
    }

    /// Appends the error of a refused call. Returns false if there is none.
    #[inline]
    fn write_refusal(&mut self) -> bool {
        let Some((number, failure)) = self.refused_call.take() else { return false };
        self.write_failure(RequestKind::Call, number, &failure);
        true
    }

    /// Appends a batch of the calls' replies to the outgoing message. If a call has failed, the batch ends
    /// with that call's error. Returns false if nothing is ready.
    #[inline]
    fn write_replies(&mut self) -> bool {
        let Ok(calls) = &mut self.calls else { return false };
        if !calls.has_outcomes() {
            return false;
        }
        let max_bytes = self.socket.max_outgoing_bytes();
        let (reply_count, failed_call) = calls.write_replies(self.socket.outgoing(), max_bytes);
        self.client_context.app.counters.count_answers(OK, reply_count as u64);
        let outcomes = reply_count + usize::from(failed_call.is_some());
        self.unanswered_calls -= outcomes;
        self.outcomes_written += outcomes as u64;
        if let Some((number, error)) = failed_call {
            let failure = self.client_context.failure(error);
            self.write_failure(RequestKind::Call, number, &failure);
        }
        true
    }

    /// Appends the answer to one query. Returns false if no query has finished.
    #[inline]
    fn write_answer(&mut self, context: &mut Context<'_>) -> bool {
        let Some((number, answer)) = self.queries.poll_answer(context) else { return false };
        match answer {
            Ok(replied) => {
                let outcome = Outcome::reply(number, replied.sequence, replied.value());
                Frame::Answer(outcome).encode(self.socket.outgoing());
                self.client_context.app.counters.count_answers(OK, 1);
            }
            Err(failure) => self.write_failure(RequestKind::Query, number, &failure),
        }
        true
    }

    /// Appends the error of the call or query with this number, and counts it.
    fn write_failure(&mut self, kind: RequestKind, number: u64, failure: &ApiError) {
        let problem = failure.to_line();
        let outcome = Outcome::problem(number, failure.status(), problem.as_bytes());
        let frame = match kind {
            RequestKind::Call => Frame::Reply(outcome),
            RequestKind::Query => Frame::Answer(outcome),
        };
        frame.encode(self.socket.outgoing());
        self.client_context.app.counters.count_answers(failure.status(), 1);
    }

    /// Sends a heartbeat if one is due. `tick` is the timer's period.
    ///
    /// A heartbeat shows that the server is alive. It also prompts a client with a session to show that it is
    /// alive too. A browser needs that prompt, because it may throttle timers, but still delivers messages.
    fn send_heartbeat(&mut self, tick: Duration, context: &mut Context<'_>) -> Result<(), End> {
        self.since_heartbeat += tick;
        // Heartbeats should be at most a third of the allowed silence apart.
        if self.since_heartbeat + tick <= self.silence.for_heartbeats() / 3 || self.socket.has_unsent_bytes()
        {
            return Ok(());
        }
        self.since_heartbeat = Duration::ZERO;
        // If the client reconnects with unanswered calls, it sends this sequence back. Its later calls come
        // later in the log, so the service can tell whether it might have applied and forgotten them.
        let last_processed = match &self.calls {
            Ok(calls) => calls.processed(),
            // A client that may only query has no calls in the log, and -1 precedes every entry.
            Err(_) => -1,
        };
        Frame::Heartbeat { sequence: last_processed }.encode(self.socket.outgoing());
        self.send(context)?;
        Ok(())
    }

    /// Runs the checks that are due at each tick of the timer. An error ends the connection at once.
    fn check_progress(&mut self, tick: Duration) -> Result<(), End> {
        let client_timeout = self.client_timeout();
        if self.pending_end.is_none() && self.socket.should_close_to_free_memory() {
            let detail = "other requests need the memory of this connection";
            self.begin_to_end(refuse_for_memory(&self.client_context.app, detail).into());
        }
        // A leader that is cut off may be replaced without noticing.
        leadership::confirm(&self.client_context, self.silence.for_leadership())?;
        if self.client_read_stall.stuck_for(self.socket.sending_progress(), tick) >= client_timeout {
            return Err(End::Gone);
        }
        self.check_service_replies(tick)?;
        self.check_client_sends(tick, client_timeout)
    }

    /// Returns for how long the client may fail to read, or to send.
    fn client_timeout(&self) -> Duration {
        let read_timeout = self.client_context.app.settings().limits.read_timeout.0;
        // Only a client with a session has an allowed silence.
        let usual = self.silence.of_client.unwrap_or(read_timeout);
        let holds_answers = self.queries.unanswered() > 0 && self.socket.has_unsent_bytes();
        let is_urgent = self.client_context.app.is_stopping()
            || self.socket.holds_contended_memory()
            || (holds_answers && self.client_context.account.is_contended(Use::Requests));
        if is_urgent { usual.min(SHORT_TIMEOUT) } else { usual }
    }

    /// Fails if calls have waited for `SERVICE_TIMEOUT` without any outcome.
    fn check_service_replies(&mut self, tick: Duration) -> Result<(), End> {
        // If the socket has unsent bytes, the cause may be a slow client, so don't blame the service.
        let awaits_service = self.unanswered_calls > 0 && !self.socket.has_unsent_bytes();
        let progress = awaits_service.then_some(self.outcomes_written);
        if self.service_stall.stuck_for(progress, tick) < SERVICE_TIMEOUT {
            return Ok(());
        }
        let error = if self.deferred_batch.is_some() { CallError::Busy } else { CallError::Timeout };
        Err(self.client_context.failure(error).into())
    }

    /// Fails if the client has been idle for as long as `limit`.
    ///
    /// With a session, any received byte counts as activity. Without a session, only a request does. A
    /// successful write to the socket never counts, because the kernel accepts bytes for a client that is
    /// long gone.
    fn check_client_sends(&mut self, tick: Duration, limit: Duration) -> Result<(), End> {
        let progress = if self.has_session() {
            // If the server is behind with reading, the client isn't to blame, so `None` resets the timeout.
            self.has_read_all.then(|| self.socket.received_bytes())
        } else {
            let waits_for_server =
                self.owes_outcomes() || self.socket.has_unsent_bytes() || self.inbox.is_throttled();
            (!waits_for_server).then_some(self.requests_read)
        };
        if self.client_send_stall.stuck_for(progress, tick) >= limit { Err(End::Idle) } else { Ok(()) }
    }
}

/// Returns the frame that tells a client why its session is over.
pub(super) fn session_closed_frame(ending: Ending) -> Frame<'static> {
    let reason = ending.reason.map_or("unknown", CloseReason::as_str);
    Frame::Closed { missed: ending.missed, reason: reason.as_bytes() }
}

/// Checks a call's size, and keeps the call for the next batch. `calls` is an error if the client may only
/// query, and the call then fails with that error.
#[inline]
fn check_and_stage(
    client_context: &ClientContext,
    calls: &mut Result<Box<dyn Calls>>,
    number: u64,
    encoding: Encoding,
    input: &[u8],
) -> Result {
    let calls = calls.as_mut().map_err(|forbidden| forbidden.clone())?;
    // An empty binary input is valid, because postcard writes nothing for a type without fields.
    let lacks_input = input.is_empty() && encoding != Encoding::Binary;
    let has_wrong_size = lacks_input || input.len() > client_context.max_body_bytes;
    // A retry isn't refused for its size, because the service may already have applied it.
    if has_wrong_size && !calls.is_retry(number) {
        return Err(if lacks_input {
            no_input()
        } else {
            too_large(input.len(), client_context.max_body_bytes)
        });
    }
    calls.stage(number, encoding, input).map_err(|error| client_context.failure(error))
}
