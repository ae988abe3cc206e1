//! Passes a connection's calls and queries to the service, and their outcomes to the socket.
//!
//! A call is first *staged*: checked, and kept in a buffer. The staged calls are then *admitted*: appended to
//! the service's log together. A request's *outcome* is its reply or its error. Each request and each outcome
//! is a *frame*, and a WebSocket *message* holds one or more frames. A *silence* is the longest time for
//! which the client or the server may send nothing. Timeouts are checked at each *tick* of a timer.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use disruptor_api::wire::{Frame, LINEARIZABLE, MAX_QUERIES, OK, Outcome};
use disruptor_engine::memory::Use;
use disruptor_service::__private::Fate;
use disruptor_service::{CallError, CloseReason, Ending};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::inbox::Inbox;
use super::patience::{Ticks, Wait};
use super::silence::Silence;
use super::socket::{End, Socket};
use super::{Peer, SERVICE_TIMEOUT, leadership};
use crate::http::body::{COPIES, refuse};
use crate::http::problem::ApiError;
use crate::http::service::failure::failure;
use crate::http::service::input::{check_size, check_timeout, no_input};
use crate::http::service::wait::{read_index, run_query, wait_for_change};
use crate::http::target::Route;
use crate::services::{Calls, Changed, Encoding, QueryLimits, Replied};

/// How long a client may be idle or not read, if the server is stopping or other requests need its memory.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a connection that has ended waits for the entry that closes its session.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(1);

/// The memory of a running query, without its body.
const QUERY_BYTES: usize = 2 << 10;

enum RequestKind {
    Call,
    Query,
}

/// A running query.
struct Querying<'a> {
    number: u64,
    answer: BoxFuture<'a, Result<Replied, ApiError>>,
}

impl Future for Querying<'_> {
    type Output = (u64, Result<Replied, ApiError>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.answer.poll_unpin(context).map(|answer| (self.number, answer))
    }
}

/// The wait of staged calls that the service was too busy to admit.
struct Busy {
    arrived: Instant,
    /// Completes when it is time to try again.
    changed: Changed,
}

pub(super) struct Exchange<'a> {
    peer: &'a Peer,
    socket: &'a mut Socket,
    inbox: Inbox,
    /// The calls in flight. If the token may only query, this is the error with which each call is refused.
    calls: Result<Box<dyn Calls>, ApiError>,
    /// How far a call's number may be ahead of the client's last acknowledgement.
    credit: usize,
    /// The number of calls that are staged or admitted, and whose outcome isn't in a message yet.
    unanswered: usize,
    busy: Option<Busy>,
    /// False once the service has ended the connection.
    expects_outcomes: bool,
    queries: FuturesUnordered<Querying<'a>>,
    /// A refused call that waits for room in the message.
    refused: Option<(u64, ApiError)>,
    /// Once this is set, no more frames are read, and the connection ends when all requests are answered.
    end: Option<End>,
    /// Counts the calls, queries and requests to leave.
    requests_read: u64,
    /// Counts only the outcomes of admitted calls.
    outcomes_written: u64,
    ticks: Ticks,
    /// For how long the client has sent no request or, if it has a session, no bytes.
    wait_for_client_send: Wait,
    /// For how long the service has answered no call.
    wait_for_service: Wait,
    /// For how long the client has read nothing.
    wait_for_client_read: Wait,
    silence: Silence,
    since_heartbeat: Duration,
    /// True if the client has asked to close its session. That request waits until the staged calls are
    /// admitted.
    has_pending_leave: bool,
    /// True if the server has read all that the client has sent so far.
    has_read_all: bool,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(
        peer: &'a Peer,
        socket: &'a mut Socket,
        inbox: Inbox,
        calls: Result<Box<dyn Calls>, ApiError>,
        credit: usize,
        silence: Silence,
    ) -> Self {
        let read_timeout = peer.app.settings().limits.pause.0;
        Self {
            peer,
            socket,
            inbox,
            calls,
            credit,
            unanswered: 0,
            busy: None,
            expects_outcomes: true,
            queries: FuturesUnordered::new(),
            refused: None,
            end: None,
            requests_read: 0,
            outcomes_written: 0,
            ticks: Ticks::new(silence.for_heartbeats().map_or(read_timeout, |it| it.min(read_timeout))),
            wait_for_client_send: Wait::default(),
            wait_for_service: Wait::default(),
            wait_for_client_read: Wait::default(),
            silence,
            since_heartbeat: Duration::ZERO,
            has_pending_leave: false,
            has_read_all: false,
        }
    }

    /// Serves the connection, and completes with the reason why it ends. After `finish`, it first waits until
    /// the requests in flight are answered. An error from `advance` ends the connection at once.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<End> {
        match self.advance(context) {
            Ok(()) if self.owes_outcomes() => Poll::Pending,
            Ok(()) => self.end.take().map_or(Poll::Pending, Poll::Ready),
            Err(end) => Poll::Ready(end),
        }
    }

    /// Appends a frame that tells the client why its session has closed, if that is what has ended the
    /// connection. Only version 2 of the protocol allows the frame here. Without it, the client would have to
    /// connect again to ask, perhaps with credentials (a ticket) that have expired.
    pub(super) async fn tell_end_of_session(&mut self) {
        let Ok(calls) = &mut self.calls else { return };
        let speaks_version_2 = self.inbox.extension.is_some();
        if !speaks_version_2 {
            return;
        }
        let deadline = Instant::now() + CLOSING_TIMEOUT;
        loop {
            // Listen before the check, so that a change right after it isn't missed.
            let changed = self.peer.service.backend.changed();
            match calls.fate() {
                Some(Fate::Closed(ending)) => return closed(ending).encode(self.socket.outgoing()),
                // The service has yet to process the entry that closes the session, so wait for that.
                Some(Fate::Closing) => {}
                _ => return,
            }
            if !wait_for_change(&self.peer.app, changed, deadline).await {
                return;
            }
        }
    }

    /// Whether any request will still be answered.
    fn owes_outcomes(&self) -> bool {
        let has_outcomes = self.calls.as_ref().is_ok_and(|calls| calls.has_outcomes());
        if has_outcomes || self.refused.is_some() {
            return true;
        }
        // Requests that are still running count only until the service ends the connection.
        let has_running_requests = self.unanswered > 0 || !self.queries.is_empty();
        has_running_requests && self.expects_outcomes
    }

    /// Receives and sends until neither can continue, and then runs the checks that are due. An error ends
    /// the connection at once, without waiting for outcomes.
    fn advance(&mut self, context: &mut Context<'_>) -> Result<(), End> {
        if self.peer.app.is_stopping() {
            self.finish(End::stopping());
        }
        // Replies come first, because their callers are waiting. Then alternate, because sending makes room
        // for more requests, and receiving can produce more to send.
        self.send(context)?;
        loop {
            let has_received = self.receive(context)?;
            let has_sent = self.send(context)?;
            if !has_received && !has_sent {
                break;
            }
        }
        // Charge the connection's buffers to the server's memory budget.
        self.socket.account(self.calls.as_ref().map_or(0, |calls| calls.held_bytes()));
        while let Some(tick) = self.ticks.poll(context) {
            self.check_progress(tick)?;
            self.send_heartbeat(tick, context)?;
        }
        Ok(())
    }

    /// Begins to end the connection: no more frames are read, but the requests in flight are still answered.
    /// Calls that aren't in the log yet are dropped without an outcome. If this is called again, the first
    /// reason stays.
    fn finish(&mut self, end: End) {
        self.end.get_or_insert(end);
        self.busy = None;
        if let Ok(calls) = &mut self.calls {
            self.unanswered -= calls.discard();
        }
    }

    /// Reads up to one batch of requests, and passes them to the service. Returns whether it has read any.
    /// Fails only if the client is gone.
    fn receive(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let requests_before = self.requests_read;
        self.has_read_all = false;
        // The previous batch must be in the log before the next one is read.
        if self.end.is_some() || !self.admit(context) {
            return Ok(false);
        }
        // An error from `read` is handled last, so that the calls that came before it are still admitted.
        let read = self.read(context);
        let has_admitted_all = self.admit(context);
        // The session closes only after the calls that came before the request to leave.
        if has_admitted_all {
            self.leave_if_asked();
        }
        match read {
            Err(End::Gone) => return Err(End::Gone),
            Err(end) => self.finish(end),
            Ok(()) => {}
        }
        Ok(self.requests_read != requests_before)
    }

    /// Passes on the client's request to close its session, if there is a new one.
    #[inline]
    fn leave_if_asked(&mut self) {
        if !self.has_pending_leave {
            return;
        }
        self.has_pending_leave = false;
        if let Ok(calls) = &self.calls {
            calls.leave();
        }
    }

    /// Handles the frames that have arrived, until a limit in `may_read` is reached.
    fn read(&mut self, context: &mut Context<'_>) -> Result<(), End> {
        // The window is the number of calls that may be unanswered. It shrinks while replies are large.
        let window = self.calls.as_ref().map_or(self.credit, |calls| calls.window());
        while self.may_read(window) {
            if self.inbox.poll_frame(self.peer, self.socket, context)?.is_pending() {
                // Either nothing more has arrived, or the rate limit holds back requests that have.
                self.has_read_all = !self.inbox.is_throttled();
                break;
            }
            // Despite a full window, `may_read` lets a client with a session show that it is alive. But
            // `poll_frame` may just have received a message with calls or queries, which must wait for room.
            let is_window_full = self.unanswered >= window;
            if is_window_full && self.inbox.has_requests() {
                break;
            }
            self.handle_frame()?;
        }
        Ok(())
    }

    /// Handles the inbox's next frame. A query starts at once. A call is only staged, and `admit` later
    /// appends it to the log together with others.
    #[inline]
    fn handle_frame(&mut self) -> Result<(), ApiError> {
        match self.inbox.next_request(self.credit)? {
            Some(frame @ (Frame::Call { number, input } | Frame::BinaryCall { number, input })) => {
                let is_binary = matches!(frame, Frame::BinaryCall { .. });
                let encoding = if is_binary { Encoding::Binary } else { Encoding::Json };
                match stage(self.peer, &mut self.calls, number, encoding, input) {
                    Ok(()) => self.unanswered += 1,
                    Err(failure) => self.refused = Some((number, failure)),
                }
                self.requests_read += 1;
            }
            Some(Frame::Query { number, after, timeout_millis, name, body }) => {
                let query = start_query(self.peer, name, body, after, timeout_millis);
                // If `start_query` has refused the query, that error becomes the query's answer.
                self.queries.push(Querying { number, answer: Box::pin(async move { query?.await }) });
                self.requests_read += 1;
            }
            Some(Frame::Leave) => {
                self.has_pending_leave = true;
                self.requests_read += 1;
            }
            Some(Frame::Cancel { number }) => self.cancel_query(number),
            // The client confirms the private messages that the service has sent to its session.
            Some(Frame::Received { below }) => {
                if let Ok(calls) = &self.calls {
                    calls.acknowledge_messages(below);
                }
            }
            // `next_request` returns `None` for an acknowledgement of replies, which it applies itself.
            _ => {}
        }
        Ok(())
    }

    /// Whether there is room for another frame. `window` is the number of calls that may be unanswered.
    ///
    /// The window is needed in addition to `credit`, which limits only the unacknowledged calls. A client can
    /// acknowledge replies without reading them, and those replies would pile up on the server.
    #[inline]
    fn may_read(&mut self, window: usize) -> bool {
        if self.unanswered >= window && !self.awaits_sign_of_life() {
            return false;
        }
        // With exactly `MAX_QUERIES` running, the client is within its limit, so its calls and cancellations
        // are still read.
        let has_too_many_queries = self.queries.len() > MAX_QUERIES;
        // `refused` has room for one call, so its error must be written before another call can be refused.
        if has_too_many_queries || self.refused.is_some() {
            return false;
        }
        let staged_bytes = self.calls.as_ref().map_or(0, |calls| calls.staged_bytes());
        // The staged calls must stay below the size limit of a batch.
        self.socket.may_grow(staged_bytes)
    }

    /// Whether to keep reading although too many calls are unanswered. A client with a session must be able
    /// to show that it is alive. So reading continues until a message has calls or queries, which need room.
    #[inline]
    fn awaits_sign_of_life(&self) -> bool {
        let has_session = self.silence.of_client.is_some();
        has_session && !self.inbox.has_requests()
    }

    /// Drops a running query, so that queries that nobody waits for can't keep the server from reading calls.
    fn cancel_query(&mut self, number: u64) {
        if self.queries.iter().any(|query| query.number == number) {
            // `FuturesUnordered` can't remove a single future, so rebuild it.
            let all = std::mem::take(&mut self.queries);
            self.queries = all.into_iter().filter(|query| query.number != number).collect();
        }
    }

    /// Appends the staged calls to the log. Returns false if some remain, or the connection ends.
    fn admit(&mut self, context: &mut Context<'_>) -> bool {
        match self.poll_admit(context) {
            Poll::Ready(Ok(())) => true,
            Poll::Ready(Err(error)) => {
                self.finish(self.peer.interruption(error));
                false
            }
            Poll::Pending => false,
        }
    }

    /// Tries to append the staged calls to the log. While the service is busy, this is pending, and tries
    /// again whenever the service has made progress.
    #[inline]
    fn poll_admit(&mut self, context: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        let Ok(calls) = &mut self.calls else { return Poll::Ready(Ok(())) };
        if calls.staged_bytes() == 0 {
            return Poll::Ready(Ok(()));
        }
        // Calls that are tried again keep their first time of arrival.
        let arrived = self.busy.as_ref().map_or(self.inbox.arrived, |busy| busy.arrived);
        if self.busy.is_none() {
            // The fast path: most batches are admitted at once, and need no listener for progress. After a
            // `Busy`, the loop below tries again at once, with a listener.
            match calls.admit(self.inbox.acknowledged, arrived) {
                Err(CallError::Busy) => {}
                result => return Poll::Ready(result),
            }
        }
        loop {
            if let Some(busy) = &mut self.busy {
                ready!(busy.changed.poll_unpin(context));
            }
            // Listen before the attempt, so that progress right after a `Busy` isn't missed.
            let changed = self.peer.service.backend.changed();
            self.busy = None;
            match calls.admit(self.inbox.acknowledged, arrived) {
                Err(CallError::Busy) => self.busy = Some(Busy { arrived, changed }),
                result => return Poll::Ready(result),
            }
        }
    }

    /// Sends the outcomes that have arrived, as far as the socket takes them. Returns whether there were any.
    fn send(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        self.collect_outcomes(context);
        let mut has_written = false;
        loop {
            while self.socket.has_room() && self.write_outcomes(context) {
                has_written = true;
            }
            // If the outgoing message still has room, the loop above ended because no outcome was left.
            // Otherwise more outcomes may be waiting, so repeat if the flush makes room.
            let has_written_all = self.socket.has_room();
            let has_room_after_flush = self.flush(context)?;
            if has_written_all || !has_room_after_flush {
                return Ok(has_written);
            }
        }
    }

    /// Moves the calls' new outcomes from the service into `self.calls`, where they wait to be written. After
    /// an error, no more are expected, and the connection begins to end.
    #[inline]
    fn collect_outcomes(&mut self, context: &mut Context<'_>) {
        if !self.expects_outcomes {
            return;
        }
        let Ok(calls) = &mut self.calls else { return };
        if let Err(error) = calls.poll_outcomes(self.inbox.acknowledged, context) {
            self.expects_outcomes = false;
            self.finish(self.peer.interruption(error));
        }
    }

    /// Sends as much of the outgoing message as the socket takes. Returns whether more frames fit now.
    #[inline]
    fn flush(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let has_sent_all = self.socket.poll_send(context)?.is_ready();
        Ok(has_sent_all || self.socket.has_room())
    }

    /// Appends the first of these that is ready to the outgoing message: the error of a refused call, a batch
    /// of replies to calls, or the answer to one query. Returns false if nothing is ready.
    fn write_outcomes(&mut self, context: &mut Context<'_>) -> bool {
        self.write_refusal() || self.write_replies() || self.write_answer(context)
    }

    /// Appends the error of a refused call. Returns false if there is none.
    #[inline]
    fn write_refusal(&mut self) -> bool {
        let Some((number, failure)) = self.refused.take() else { return false };
        self.write_failure(RequestKind::Call, number, &failure);
        true
    }

    /// Appends a batch of replies to calls, which ends at a failed call. Returns false if nothing is ready.
    #[inline]
    fn write_replies(&mut self) -> bool {
        let Ok(calls) = &mut self.calls else { return false };
        if !calls.has_outcomes() {
            return false;
        }
        let max_bytes = self.socket.outgoing_bytes();
        let (replies, failed) = calls.write_replies(self.socket.outgoing(), max_bytes);
        self.peer.app.counters.count_answers(OK, replies as u64);
        let outcomes = replies + usize::from(failed.is_some());
        self.unanswered -= outcomes;
        self.outcomes_written += outcomes as u64;
        if let Some((number, error)) = failed {
            let failure = self.peer.failure(error);
            self.write_failure(RequestKind::Call, number, &failure);
        }
        true
    }

    /// Appends the answer to one query. Returns false if no query has finished.
    #[inline]
    fn write_answer(&mut self, context: &mut Context<'_>) -> bool {
        if self.queries.is_empty() {
            return false;
        }
        let Poll::Ready(Some((number, answer))) = self.queries.poll_next_unpin(context) else { return false };
        match answer {
            Ok(replied) => {
                let outcome = Outcome::reply(number, replied.sequence, replied.value());
                Frame::Answer(outcome).encode(self.socket.outgoing());
                self.peer.app.counters.count_answers(OK, 1);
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
        self.peer.app.counters.count_answers(failure.status(), 1);
    }

    /// Sends a heartbeat if one is due. `tick` is the timer's period. A heartbeat is the server's sign of
    /// life, and a client with a session responds with its own. A client in a browser depends on that,
    /// because the browser may throttle its timers, but still delivers messages.
    fn send_heartbeat(&mut self, tick: Duration, context: &mut Context<'_>) -> Result<(), End> {
        self.since_heartbeat += tick;
        // A heartbeat is due if the next tick would come later than a third of the allowed silence.
        let at_next_tick = self.since_heartbeat + tick;
        let is_due = self.silence.for_heartbeats().is_some_and(|silence| at_next_tick > silence / 3);
        if is_due && self.socket.backlog().is_none() {
            self.since_heartbeat = Duration::ZERO;
            // The heartbeat carries the last processed sequence, or -1 if the token may only query. Calls
            // that the client sends from now on get higher sequences. If the client must resend such a call
            // after a reconnect, it puts this sequence into its hello, as `since`. The service can then tell
            // whether it might have applied and forgotten the call.
            let sequence = self.calls.as_ref().map_or(-1, |calls| calls.processed());
            Frame::Heartbeat { sequence }.encode(self.socket.outgoing());
            return self.send(context).map(drop);
        }
        Ok(())
    }

    /// Runs the checks that are due at each tick. An error ends the connection at once.
    fn check_progress(&mut self, tick: Duration) -> Result<(), End> {
        let client_timeout = self.client_timeout();
        // End the connection if an earlier large message has grown its receive buffer, and other requests
        // wait for memory. That buffer never shrinks, so nothing else frees it.
        if self.end.is_none() && self.socket.hoards_memory() {
            self.finish(refuse(&self.peer.app, "other requests need the memory of this connection").into());
        }
        // On Raft, a connection with heartbeats ends if no majority confirms this leader in time.
        if let Some(allowed_silence) = self.silence.for_leadership() {
            leadership::confirm(self.peer, allowed_silence)?;
        }
        self.check_client_reads(tick, client_timeout)?;
        self.check_service_replies(tick)?;
        self.check_client_sends(tick, client_timeout)
    }

    /// Returns for how long the client may fail to read, or to send.
    fn client_timeout(&self) -> Duration {
        // Only a client with a session has an allowed silence. Any other gets the server's read timeout.
        let usual = self.silence.of_client.unwrap_or(self.peer.app.settings().limits.pause.0);
        // A connection is in the way if it holds memory for which other requests are waiting.
        let is_urgent = self.peer.app.is_stopping() || self.socket.is_in_the_way();
        if is_urgent { usual.min(SHORT_TIMEOUT) } else { usual }
    }

    /// Fails if the client has taken none of the waiting bytes for `limit`.
    fn check_client_reads(&mut self, tick: Duration, limit: Duration) -> Result<(), End> {
        // `backlog` is a counter that rises as the client takes bytes, or `None` if no bytes are waiting.
        let stuck = self.wait_for_client_read.stuck(self.socket.backlog(), tick);
        if stuck >= limit { Err(End::Gone) } else { Ok(()) }
    }

    /// Fails if calls have waited for `SERVICE_TIMEOUT` without any outcome.
    fn check_service_replies(&mut self, tick: Duration) -> Result<(), End> {
        // While bytes wait for the client, the delay may not be the service's fault.
        let awaits_service = self.unanswered > 0 && self.socket.backlog().is_none();
        let progress = if awaits_service { Some(self.outcomes_written) } else { None };
        if self.wait_for_service.stuck(progress, tick) < SERVICE_TIMEOUT {
            return Ok(());
        }
        // `busy` is set if the service hasn't even admitted the staged calls.
        let error = if self.busy.is_some() { CallError::Busy } else { CallError::Timeout };
        Err(self.peer.failure(error).into())
    }

    /// Fails if, for `limit`, a client with a session has sent no bytes, or a client without one has sent no
    /// request. A successful write to the socket doesn't show that the client is alive, because the kernel
    /// accepts bytes for a client that is long gone.
    fn check_client_sends(&mut self, tick: Duration, limit: Duration) -> Result<(), End> {
        let has_session = self.silence.of_client.is_some();
        let progress = if has_session { self.progress_in_bytes() } else { self.progress_in_requests() };
        if self.wait_for_client_send.stuck(progress, tick) >= limit { Err(End::Idle) } else { Ok(()) }
    }

    /// Returns the number of received bytes, which a client with a session must keep raising. Returns `None`,
    /// which resets the timeout, while the server is behind with reading them.
    fn progress_in_bytes(&self) -> Option<u64> {
        if self.has_read_all { Some(self.socket.received_bytes()) } else { None }
    }

    /// Returns the number of requests, which a client without a session must keep raising. Returns `None`,
    /// which resets the timeout, while the client waits for outcomes or for the rate limit.
    fn progress_in_requests(&self) -> Option<u64> {
        let may_wait = self.owes_outcomes() || self.socket.backlog().is_some() || self.inbox.is_throttled();
        if may_wait { None } else { Some(self.requests_read) }
    }
}

/// Returns the frame that tells a client why its session is over.
pub(super) fn closed(ending: Ending) -> Frame<'static> {
    let reason = ending.reason.map_or("unknown", CloseReason::as_str);
    Frame::Closed { missed: ending.missed, reason: reason.as_bytes() }
}

/// Checks a call, and keeps it for the next batch.
#[inline]
fn stage(
    peer: &Peer,
    calls: &mut Result<Box<dyn Calls>, ApiError>,
    number: u64,
    encoding: Encoding,
    input: &[u8],
) -> Result<(), ApiError> {
    let calls = calls.as_mut().map_err(|forbidden| forbidden.clone())?;
    // An empty binary input is valid, because postcard writes nothing for a type without fields.
    let lacks_input = input.is_empty() && encoding != Encoding::Binary;
    let has_wrong_size = lacks_input || input.len() > peer.max_body_bytes;
    // A retry isn't refused for its size, because the service may already have applied it.
    if has_wrong_size && !calls.is_retry(number) {
        if lacks_input {
            return Err(no_input());
        }
        check_size(input, peer.max_body_bytes)?;
    }
    calls.stage(number, encoding, input).map_err(|error| peer.failure(error))
}

/// Checks a query and reserves its memory. Returns the future that runs it.
fn start_query<'a>(
    peer: &'a Peer,
    name: &str,
    body: &[u8],
    after: i64,
    timeout_millis: u32,
) -> Result<impl Future<Output = Result<Replied, ApiError>> + use<'a>, ApiError> {
    let timeout = check_timeout(f64::from(timeout_millis) / 1e3)?;
    check_size(body, peer.max_body_bytes)?;
    let memory = peer.account.try_reserve(Use::Requests, QUERY_BYTES + name.len() + COPIES * body.len());
    let memory = memory.ok_or_else(|| refuse(&peer.app, "the server has no memory for this query now"))?;
    let name = name.to_owned();
    let body = body.to_vec();
    let mut limits = QueryLimits { after, timeout, arrived: Instant::now() };
    Ok(async move {
        let _held = memory;
        let name = if name.is_empty() { None } else { Some(&name[..]) };
        // `after` is the sequence that the service must have processed before it runs the query. For a
        // linearizable query, it is a special value, and the cluster supplies the sequence.
        if after == LINEARIZABLE {
            limits.after = read_index(&peer.app, &peer.service, limits).await?;
        }
        let replied = run_query(&peer.app, &peer.service, name, peer.identity.as_ref(), &body, limits).await;
        replied.map_err(|error| failure(&peer.service, Route::Query(name), error))
    })
}
