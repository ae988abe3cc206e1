//! The thread of a connection. It runs while requests are in flight, and for a short time afterwards.

use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Waker;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::wire::{Frame, Frames, OK};
use mio::{Events, Poll};

use super::handshake::{self, Opened, broken, parse_problem};
use super::link::{Link, SOCKET};
use super::table::Id;
use super::{Connection, State, requests};
use crate::error::Error;
use crate::http::CONNECT_TIMEOUT;
use crate::retry::Retries;

/// Far below the default of the server's `limits.read_timeout`, so that the server doesn't close a connection
/// just as it is used again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The bounds for the time between two checks for a timeout. Callers that write to the socket themselves don't
/// wake the thread.
const MIN_TICK: Duration = Duration::from_millis(1);
const MAX_TICK: Duration = Duration::from_secs(1);

/// A machine that loses its power closes no connection. So if there are other servers, a link that waits sends
/// heartbeats, which the machine must acknowledge.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// How long TCP may repeat bytes in vain, or take to connect. This doubles with each slow attempt until a
/// reply arrives, because a slow network or a server that doesn't read looks the same.
const MIN_SILENCE_TIMEOUT: Duration = Duration::from_millis(300);
const MAX_SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// This many wake-ups take about as long as a sync. Their next calls are then sent, so that the server
/// works while the other callers are woken.
const WAKE_UPS_PER_SEND: usize = 16;

/// Starts the thread. The caller has set `is_running`.
pub(super) fn spawn(connection: &Arc<Connection>) {
    let own = Arc::clone(connection);
    let spawned = thread::Builder::new().name("disruptor-client".to_owned()).spawn(move || {
        let mut driver = Driver {
            connection: &own,
            retries: Retries::default(),
            has_replies: false,
            silence_timeout: MIN_SILENCE_TIMEOUT,
            woken: Vec::new(),
        };
        if catch_unwind(AssertUnwindSafe(|| driver.run())).is_err() {
            abort(&own, "the `on_wait` callback or a waker has panicked".to_owned());
        }
    });
    if let Err(error) = spawned {
        abort(connection, format!("cannot start a thread: {error}"));
    }
}

/// Fails all requests, because no thread will send them.
fn abort(connection: &Connection, reason: String) {
    let error =
        Error::Unreachable { url: connection.http.settings.url.clone(), reason, was_sent: false, stored: 0 };
    connection.update(|state| {
        (state.is_running, state.link) = (false, None);
        state.table.give_up(&error, Duration::ZERO);
    });
}

struct Driver<'a> {
    connection: &'a Connection,
    retries: Retries,
    /// Whether the last link has answered a request.
    has_replies: bool,
    silence_timeout: Duration,
    /// The callers to wake. It takes turns with the table's list, so that neither is allocated again.
    woken: Vec<Waker>,
}

impl Driver<'_> {
    fn run(&mut self) {
        let connection = self.connection;
        while connection.update(|state| {
            state.is_running = !state.table.is_empty();
            state.is_running
        }) {
            if connection.uses_http() {
                self.fetch();
            } else if let Err(error) = self.connect() {
                self.retry(&error);
            }
        }
    }

    /// Sends one request over HTTP.
    fn fetch(&self) {
        let Connection { http, service, .. } = self.connection;
        let Some((id, body, query)) = self.connection.state().table.next_request() else { return };
        let reply = requests::fetch(http, service, &body, query.as_ref());
        let outcome = reply.as_ref().map(|it| (it.sequence, it.reply.get().as_bytes())).map_err(Error::clone);
        self.connection.update(|state| state.table.settle(id, outcome));
    }

    /// Opens a link to the first server that can be reached, and uses it until it is idle or fails.
    fn connect(&mut self) -> Result<(), Error> {
        let (connection, http) = (self.connection, &self.connection.http);
        let mut others = http.settings.other_urls.len();
        loop {
            let index = connection.state().server;
            let server =
                index.checked_sub(1).map_or(&http.settings.url, |other| &http.settings.other_urls[other]);
            let has_others = !http.settings.other_urls.is_empty();
            let limit = if has_others { self.silence_timeout.min(CONNECT_TIMEOUT) } else { CONNECT_TIMEOUT };
            let began = Instant::now();
            let (error, was_open) = match handshake::open(connection, server, limit) {
                Ok(Some(opened)) => {
                    let served = self.serve(opened, server);
                    connection.state().link = None;
                    let Err(error) = served else { return Ok(()) };
                    (error, true)
                }
                Ok(None) => {
                    let error =
                        broken(http, server, io::Error::other("it no longer accepts a WebSocket").into());
                    // Relaxed: as in `uses_http`.
                    connection.uses_http.store(true, Ordering::Relaxed);
                    connection.update(|state| state.table.give_up_sent_calls(&error));
                    return Ok(());
                }
                Err(error) => (error, false),
            };
            if !self.has_replies && began.elapsed() >= self.silence_timeout {
                self.silence_timeout = (2 * self.silence_timeout).min(MAX_SILENCE_TIMEOUT);
            }
            // A standby that asks for a retry at once has just found the next leader.
            if error.is_temporary() && error.retry_after() != Some(Duration::ZERO) {
                connection.state().server = (index + 1) % (http.settings.other_urls.len() + 1);
            }
            if was_open || others == 0 || !matches!(error, Error::Unreachable { .. }) {
                return Err(error);
            }
            others -= 1;
        }
    }

    /// Fails the requests that can't be retried, and waits before the others are.
    fn retry(&mut self, error: &Error) {
        let settings = &self.connection.http.settings;
        let limit = if error.is_temporary() { settings.retry_for } else { Duration::ZERO };
        let had_replies = std::mem::take(&mut self.has_replies);
        let Some(left) = self.connection.update(|state| state.table.give_up(error, limit)) else { return };
        settings.on_wait.iter().for_each(|call| call(error));
        // After a link that has worked, the next one probably works at once.
        if !had_replies {
            self.retries.sleep(error.retry_after().unwrap_or_default(), left);
        }
    }

    fn serve(&mut self, Opened { socket, terms, sequence }: Opened, server: &str) -> Result<(), Error> {
        let (connection, http) = (self.connection, &self.connection.http);
        let fail = |error: io::Error| broken(http, server, error.into());
        let (mut poll, mut events) = (Poll::new().map_err(fail)?, Events::with_capacity(2));
        let link = Arc::new(Link::new(socket, &poll).map_err(fail)?);
        connection.update(|state| {
            state.table.begin(terms, sequence);
            state.link = Some(Arc::clone(&link));
        });
        let has_others = !http.settings.other_urls.is_empty();
        if has_others {
            link.limit_silence(self.silence_timeout).map_err(fail)?;
        }
        let tick = (http.settings.timeout / 8)
            .clamp(MIN_TICK, if has_others { HEARTBEAT_INTERVAL } else { MAX_TICK });
        // When the socket was last active, and when the thread first saw requests wait after that.
        let (mut active_at, mut waiting_since) = (Instant::now(), None);
        loop {
            while let Some(message) = link.receive().map_err(|error| broken(http, server, error))? {
                self.deliver(&message, &link)?;
            }
            if events.iter().any(|event| event.token() != SOCKET) {
                // This thread may have preempted the caller that woke it, whose further calls would then need a
                // sync of their own. On a free core, this returns at once.
                thread::yield_now();
            }
            let now = Instant::now();
            if events.iter().any(|event| event.token() == SOCKET) {
                (active_at, waiting_since) = (now, None);
            }
            let mut state = connection.state();
            let State { table, is_woken, is_dropped, .. } = &mut *state;
            *is_woken = false;
            let retry_at = table.release_queries(now);
            let is_empty = table.is_empty();
            if is_empty && (*is_dropped || now - active_at >= IDLE_TIMEOUT) {
                state.link = None;
                drop(state);
                link.close();
                return Ok(());
            }
            waiting_since = waiting_since.or(Some(now)).filter(|_| !is_empty);
            let limit = http.settings.timeout.saturating_add(table.extra_time());
            drop(state);
            if waiting_since.is_some_and(|since| now - since > limit) {
                return Err(fail(ErrorKind::TimedOut.into()));
            }
            if has_others && !is_empty && now - active_at >= HEARTBEAT_INTERVAL && events.is_empty() {
                link.queue_heartbeat();
            }
            if !is_empty && let Err(error) = link.send(connection) {
                // The server may have sent replies and its reason before it closed the connection.
                while let Ok(Some(message)) = link.receive() {
                    self.deliver(&message, &link)?;
                }
                return Err(broken(http, server, error));
            }
            match poll.poll(&mut events, Some(retry_at.map_or(tick, |at| tick.min(at - now)))) {
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(fail(error)),
                _ => {}
            }
        }
    }

    /// Stores the outcomes in a message under one lock, and wakes their callers.
    fn deliver(&mut self, message: &[u8], link: &Link) -> Result<(), Error> {
        let (http, mut retried) = (&self.connection.http, None);
        let mut state = self.connection.state();
        let result = Frames::new(message).try_for_each(|frame| {
            let (id, outcome) = match frame.map_err(|error| http.wrong(error.to_string()))? {
                Frame::Reply(outcome) => (Id::Call(outcome.number), outcome),
                Frame::Answer(outcome) => (Id::Query(outcome.number), outcome),
                Frame::Error { problem } => return Err(parse_problem(http, problem)),
                _ => return Ok(()),
            };
            let outcome = match outcome.status {
                OK => Ok((outcome.sequence, outcome.payload)),
                _ => Err(parse_problem(http, outcome.payload)),
            };
            if let (Id::Query(number), Err(error)) = (id, &outcome)
                && error.is_temporary()
                && state.table.retry_query(number, self.retries.next_delay(), http.settings.retry_for)
            {
                retried = outcome.err();
            } else if !state.table.settle(id, outcome) {
                return Err(http.wrong("it answers a request that isn't in flight".to_owned()));
            } else if !std::mem::replace(&mut self.has_replies, true) {
                (self.retries, self.silence_timeout) = (Retries::default(), MIN_SILENCE_TIMEOUT);
            }
            Ok(())
        });
        std::mem::swap(&mut self.woken, &mut state.table.woken);
        drop(state);
        for (woken, waker) in (1..).zip(self.woken.drain(..)) {
            waker.wake();
            if woken % WAKE_UPS_PER_SEND == 0 {
                // The thread's loop takes over if this fails.
                link.try_send(self.connection);
            }
        }
        if let (Some(error), Some(call)) = (retried, &http.settings.on_wait) {
            call(&error);
        }
        result
    }
}
