//! What the thread does with one link, from the hello until the link fails or isn't needed.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::task::Waker;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::Code;
use disruptor_api::wire::{Frame, Frames, MIN_MESSAGE_BYTES, OK, Outcome, VERSION};
use tungstenite::{Message, WebSocket};

use super::client_session::Arrival;
use super::handshake::{Stream, Timeouts, broken, parse_problem};
use super::link::Link;
use super::table::{Id, Terms};
use super::types::input_has_changed;
use super::watcher::{WakeUp, Watcher};
use super::{Connection, Encoding, State};
use crate::error::{Error, Result};
use crate::http::{CONNECT_TIMEOUT, Settings};
use crate::retry::Retries;
use crate::state::ConnectionPhase;

/// Far below the default of the server's `limits.read_timeout`, so that the server doesn't close a connection
/// just as it is used again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The bounds for the time between two checks for a timeout. Callers that write to the socket themselves don't
/// wake the thread.
const MIN_TICK: Duration = Duration::from_millis(1);
const MAX_TICK: Duration = Duration::from_secs(1);

/// A machine that loses its power closes no connection. So if there are other servers, a link that waits sends
/// pongs, which the machine must acknowledge. That tells sooner than the server's heartbeats.
const PONG_INTERVAL: Duration = Duration::from_millis(100);

/// How long TCP may repeat bytes in vain, or take to connect, if there are other servers.
const MIN_TCP_TIMEOUT: Duration = Duration::from_millis(300);

/// No timeout doubles beyond this.
const MAX_TIMEOUT: Duration = Duration::from_secs(30);

/// This many wake-ups take about as long as a sync. Their next calls are then sent, so that the server
/// works while the other callers are woken.
const WAKE_UPS_PER_SEND: usize = 16;

/// Calls that follow each other this closely share a message, until its first call has waited for the longer
/// time.
const MAX_GAP_IN_BURST: Duration = Duration::from_micros(1);
const MAX_BURST_TIME: Duration = Duration::from_micros(30);

/// If no caller has read replies for this long, the thread reads the socket again.
const MAX_UNREAD_TIME: Duration = Duration::from_millis(10);

/// While a caller keeps the server busy, a call that it doesn't wait for is sent within this time.
const NAP_TIME: Duration = Duration::from_millis(1);

/// How long the client waits for a server. A slow network looks like a dead server, so each timeout doubles
/// whenever an attempt has lasted that long, until a server proves that it works.
pub(super) struct Patience {
    tcp: Duration,
    silence: Duration,
    least_silence: Duration,
}

impl Patience {
    pub(super) fn new(silence: Duration) -> Self {
        Self { tcp: MIN_TCP_TIMEOUT, silence, least_silence: silence }
    }

    /// Notes an attempt that has ended without a reply.
    pub(super) fn note_failure(&mut self, duration: Duration) {
        if duration >= self.tcp {
            self.tcp = (2 * self.tcp).min(MAX_TIMEOUT);
        }
        // The last tick of a silence may come early.
        if duration >= self.silence / 2 {
            self.silence = self.silence.saturating_mul(2).min(MAX_TIMEOUT).max(self.least_silence);
        }
    }

    /// `time_left` is how long a request may still be retried.
    pub(super) fn for_handshake(&self, settings: &Settings, time_left: Option<Duration>) -> Timeouts {
        let silence = self.silence.min(time_left.unwrap_or(Duration::MAX)).max(self.least_silence);
        let connect = if settings.other_urls.is_empty() { silence } else { self.tcp };
        let response = if settings.timeout.is_zero() { silence } else { silence.min(settings.timeout) };
        Timeouts { connect: connect.min(CONNECT_TIMEOUT), response }
    }
}

/// What has come from the server since the last look.
#[derive(Default)]
struct News {
    /// True if there were bytes, even if their message isn't complete.
    has_bytes: bool,
    has_heartbeat: bool,
    has_other_frame: bool,
}

pub(super) struct Conversation<'a> {
    connection: &'a Connection,
    server: &'a str,
    retries: &'a mut Retries,
    patience: &'a mut Patience,
    pub(super) is_welcomed: bool,
    pub(super) has_replies: bool,
    news: News,
    /// `None` while it is lent to the callers.
    watcher: Option<Box<Watcher>>,
    /// The callers to wake. It takes turns with the table's list, so that neither is allocated again.
    woken: Vec<Waker>,
}

/// The times of one link.
struct Clock {
    looked_at: Instant,
    /// For how long nothing has arrived. Time in which this process didn't run is left out.
    silent_for: Duration,
    /// When anything but a heartbeat last passed the socket.
    active_at: Instant,
    /// When the thread first saw requests wait after that.
    waiting_since: Option<Instant>,
    sign_of_life_at: Instant,
}

impl<'a> Conversation<'a> {
    pub(super) fn new(
        connection: &'a Connection,
        server: &'a str,
        retries: &'a mut Retries,
        patience: &'a mut Patience,
    ) -> Self {
        Self {
            connection,
            server,
            retries,
            patience,
            is_welcomed: false,
            has_replies: false,
            news: News::default(),
            watcher: None,
            woken: Vec::new(),
        }
    }

    fn broken(&self, error: impl Into<tungstenite::Error>) -> Error {
        broken(self.server, error.into(), self.connection.http.settings.timeout)
    }

    pub(super) fn run(&mut self, socket: WebSocket<Stream>) -> Result {
        let (connection, settings) = (self.connection, &self.connection.http.settings);
        let watcher = Watcher::new().map_err(|error| self.broken(error))?;
        let link = Arc::new(Link::new(socket, watcher.registry()).map_err(|error| self.broken(error))?);
        self.watcher = Some(watcher);
        if !settings.other_urls.is_empty() {
            link.limit_retransmissions(self.patience.tcp).map_err(|error| self.broken(error))?;
        }
        let Some(hello) = connection.update(|state| state.hello(settings.silence)) else { return Ok(()) };
        link.queue(Message::binary(hello));
        let now = Instant::now();
        let mut clock = Clock {
            looked_at: now,
            silent_for: Duration::ZERO,
            active_at: now,
            waiting_since: None,
            sign_of_life_at: now,
        };
        let mut wake_up = WakeUp::default();
        loop {
            self.watcher = self.watcher.take().or_else(|| connection.state().loan.take_back());
            while self.watcher.is_some()
                && let Some(message) = link.receive().map_err(|error| self.broken(error))?
            {
                self.deliver(&message, &link)?;
            }
            if wake_up.by_caller {
                self.wait_for_rest_of_burst();
            }
            let Some(timeout) = self.look(&link, wake_up, &mut clock)? else {
                link.close();
                return Ok(());
            };
            match link.send(connection) {
                Ok(true) => {}
                // Only the watcher tells when the socket has room again.
                Ok(false) => connection.state().loan.recall(),
                Err(error) => {
                    // The server may have sent replies and its reason before it closed the connection.
                    while let Ok(Some(message)) = link.receive() {
                        self.deliver(&message, &link)?;
                    }
                    return Err(self.broken(error));
                }
            }
            wake_up = self.wait(timeout).map_err(|error| self.broken(error))?;
        }
    }

    /// Lets the caller that has woken this thread add its further calls, which would need a sync of their
    /// own.
    fn wait_for_rest_of_burst(&self) {
        let unsent =
            || Some(self.connection.state()).filter(|it| it.table.has_unsent()).map(|it| it.table.issued());
        let began = Instant::now();
        while let Some(before) = unsent() {
            // This thread may have preempted that caller.
            thread::yield_now();
            let resumed = Instant::now();
            while resumed.elapsed() < MAX_GAP_IN_BURST {
                std::hint::spin_loop();
            }
            if unsent().is_none_or(|now| now == before) || began.elapsed() >= MAX_BURST_TIME {
                return;
            }
        }
    }

    /// Waits for the socket or a caller.
    fn wait(&mut self, timeout: Duration) -> io::Result<WakeUp> {
        let Some(watcher) = &mut self.watcher else {
            let mut state = self.connection.state();
            state.loan.is_napping = state.table.keeps_server_busy();
            let limit = if state.loan.is_napping { NAP_TIME } else { MAX_UNREAD_TIME };
            drop(state);
            thread::park_timeout(timeout.min(limit));
            return Ok(WakeUp { by_caller: self.connection.state().is_woken, ..WakeUp::default() });
        };
        // Callers that keep several messages in flight don't wait for each reply, and need the core
        // themselves.
        let is_awaited = self.connection.state().table.has_one_message_at_most();
        watcher.wait(timeout, is_awaited)
    }

    /// Checks the timeouts, and queues what is due. Returns how long to sleep, or `None` if the link isn't needed.
    fn look(&mut self, link: &Link, wake_up: WakeUp, clock: &mut Clock) -> Result<Option<Duration>> {
        let settings = &self.connection.http.settings;
        let has_others = !settings.other_urls.is_empty();
        let now = Instant::now();
        let mut state = self.connection.state();
        let mut news = std::mem::take(&mut self.news);
        news.has_other_frame |= state.loan.take_has_replies();
        let has_bytes = news.has_bytes || news.has_other_frame || wake_up.is_readable;
        if news.has_other_frame || (wake_up.by_socket && !news.has_heartbeat) {
            clock.active_at = now;
            clock.waiting_since = None;
        } else if now - clock.active_at >= MAX_UNREAD_TIME {
            state.loan.recall();
        }

        state.is_woken = false;
        state.loan.is_napping = false;
        if state.is_done_with_link(now - clock.active_at >= IDLE_TIMEOUT) {
            state.end_link();
            return Ok(None);
        }
        let retry_at = state.table.release_queries(now);
        let has_requests = !state.table.is_empty();
        let reply_timeout = settings.timeout.saturating_add(state.table.extra_time());
        let session = state.session.as_ref().and_then(|it| Some((it.silence?, it.sign_of_life())));
        drop(state);

        let session_silence = session.map(|(silence, _)| silence);
        let shortest = settings.timeout.min(settings.silence).min(session_silence.unwrap_or(Duration::MAX));
        let tick = (shortest / 8).clamp(MIN_TICK, if has_others { PONG_INTERVAL } else { MAX_TICK });
        let passed = (now - std::mem::replace(&mut clock.looked_at, now)).min(2 * tick);
        clock.silent_for = if has_bytes { Duration::ZERO } else { clock.silent_for + passed };
        let silence = self.patience.silence;
        if clock.silent_for + tick >= silence {
            return Err(Error::unreachable(self.server, format!("it has been silent for {silence:?}")));
        }
        clock.waiting_since = if has_requests { clock.waiting_since.or(Some(now)) } else { None };
        if clock.waiting_since.is_some_and(|since| now - since > reply_timeout) {
            return Err(self.broken(io::Error::from(ErrorKind::TimedOut)));
        }

        if has_others
            && has_requests
            && now - clock.active_at >= PONG_INTERVAL
            && wake_up == WakeUp::default()
        {
            // This gives the server's machine some bytes to acknowledge. A pong needs no response, so a busy
            // server can't be taken for a lost one.
            link.queue(Message::Pong(Default::default()));
        }
        if let Some((_, frame)) = session.filter(|(silence, _)| now - clock.sign_of_life_at >= *silence / 4) {
            clock.sign_of_life_at = now;
            let mut message = Vec::new();
            frame.encode(&mut message);
            link.queue(Message::binary(message));
        }
        Ok(Some(retry_at.map_or(tick, |at| tick.min(at - now))))
    }

    /// Stores what a message has under one lock, and wakes the callers that it concerns.
    fn deliver(&mut self, message: &[u8], link: &Arc<Link>) -> Result {
        let connection = self.connection;
        let was_welcomed = self.is_welcomed;
        let mut retried = None;
        let mut state = connection.state();
        let reply_bytes = if self.has_replies { state.table.settle_replies(message) } else { 0 };
        let mut frames = Frames::at(message, reply_bytes);
        self.news.has_bytes = true;
        self.news.has_other_frame |= reply_bytes > 0;
        let mut result = if was_welcomed { Ok(()) } else { self.read_welcome(&mut state, frames.clone()) };
        if result.is_ok() {
            result = frames.try_for_each(|frame| {
                let frame = frame.map_err(|error| connection.http.wrong(error.to_string()))?;
                self.read(&mut state, frame, &mut retried)
            });
        }
        let has_begun = !was_welcomed && result.is_ok() && !state.is_done_with_link(false);
        if has_begun {
            state.link = Some(Arc::clone(link));
        }
        if result.is_ok() && self.has_replies && !state.has_waiters() {
            state.loan.offer(&mut self.watcher);
        }
        state.collect_woken();
        std::mem::swap(&mut self.woken, &mut state.table.woken);
        drop(state);
        if has_begun {
            connection.report(ConnectionPhase::Connected, Some(self.server), None);
        }
        for (woken, waker) in (1..).zip(self.woken.drain(..)) {
            waker.wake();
            if woken % WAKE_UPS_PER_SEND == 0 {
                // The thread's loop takes over if this fails.
                link.try_send(connection);
            }
        }
        if let (Some(error), Some(call)) = (retried, &connection.http.settings.on_wait) {
            call(&error);
        }
        result
    }

    /// Looks at the first two frames, which say whether the server takes this client, and gives it a session.
    fn read_welcome(&mut self, state: &mut State, mut frames: Frames<'_>) -> Result {
        let http = &self.connection.http;
        match frames.next() {
            Some(Ok(Frame::Welcome {
                version: VERSION,
                credit: credit @ 1..,
                max_message_bytes,
                sequence,
                types,
            })) => {
                if self.connection.encoding == Encoding::Binary && !self.connection.builds.meet(types) {
                    state.table.give_up_calls(&input_has_changed());
                }
                let max_message_bytes = (max_message_bytes as usize).max(MIN_MESSAGE_BYTES);
                state.table.begin(Terms { credit: credit as usize, max_message_bytes }, sequence);
                state.was_welcomed = true;
                self.is_welcomed = true;
            }
            Some(Ok(Frame::Error { problem })) => {
                let error = parse_problem(http, problem);
                // The service has forgotten this client, so no later attempt can learn more.
                if error.code() == Some(Code::OutcomeUnknown) {
                    state.table.give_up_sent_calls(&error);
                }
                return Err(error);
            }
            _ => return Err(http.wrong(format!("its first frame isn't a welcome of version {VERSION}"))),
        }
        if !matches!(frames.next(), Some(Ok(Frame::Session { .. } | Frame::Closed { .. }))) {
            state.session.iter_mut().for_each(|session| session.go_without());
        }
        Ok(())
    }

    #[inline]
    fn read(&mut self, state: &mut State, frame: Frame<'_>, retried: &mut Option<Error>) -> Result {
        if let Frame::Heartbeat { sequence } = frame {
            self.news.has_heartbeat = true;
            state.table.see(sequence);
            // With requests, a large reply may still be stuck behind it.
            if state.table.is_empty() {
                self.note_success();
            }
            return Ok(());
        }
        self.news.has_other_frame = true;
        match (frame, &mut state.session) {
            (Frame::Reply(outcome), _) => {
                return self.settle(state, Id::Call(outcome.number), outcome, retried);
            }
            (Frame::Answer(outcome), _) => {
                return self.settle(state, Id::Query(outcome.number), outcome, retried);
            }
            (Frame::Error { problem }, _) => return Err(parse_problem(&self.connection.http, problem)),
            (Frame::Session { session: id, silence_millis }, Some(session)) => {
                session.attach(id, Duration::from_millis(silence_millis.into()));
            }
            (Frame::Message { sequence, time, payload, .. }, Some(session)) => {
                session.push(Arrival { sequence, time, json: payload.to_vec() });
            }
            (Frame::Closed { missed, reason }, Some(session)) => {
                session.close(&String::from_utf8_lossy(reason), missed);
            }
            _ => {}
        }
        Ok(())
    }

    #[inline]
    fn settle(
        &mut self,
        state: &mut State,
        id: Id,
        outcome: Outcome<'_>,
        retried: &mut Option<Error>,
    ) -> Result {
        let http = &self.connection.http;
        let outcome = match outcome.status {
            OK => Ok((outcome.sequence, outcome.payload)),
            _ => Err(parse_problem(http, outcome.payload)),
        };
        if let (Id::Query(number), Err(error)) = (id, &outcome)
            && error.is_temporary()
            && state.table.retry_query(number, self.retries.next_delay(), http.settings.retry_for)
        {
            *retried = outcome.err();
            return Ok(());
        }
        // A request that was cancelled may still get its outcome.
        if !state.table.settle(id, outcome) && !state.table.has_issued(id) {
            return Err(http.wrong("it answers a request that isn't in flight".to_owned()));
        }
        if !std::mem::replace(&mut self.has_replies, true) {
            self.note_success();
        }
        Ok(())
    }

    fn note_success(&mut self) {
        *self.retries = Retries::default();
        *self.patience = Patience::new(self.patience.least_silence);
    }
}
