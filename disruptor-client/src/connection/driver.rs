//! The thread of a connection: when to connect, retry, give up and end. It runs while there is a session or a
//! request, and for a short time afterwards.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::Code;

use super::conversation::{Conversation, Patience};
use super::encoding::{Encoding, needs_json};
use super::handshake::{self, Handshake};
use super::{Connection, State, requests};
use crate::error::{Error, Result};
use crate::http::Token;
use crate::key::random_id;
use crate::retry::Retries;
use crate::state::ConnectionPhase;

/// A function may return a ticket that is just expiring, so it gets further chances.
const MAX_REFUSED_TOKENS: u32 = 3;

/// Starts the thread. The caller has set `is_running`.
pub(super) fn spawn(connection: &Arc<Connection>) {
    let own = Arc::clone(connection);
    let spawned = thread::Builder::new().name("disruptor-client".to_owned()).spawn(move || {
        let mut driver = Driver {
            connection: &own,
            retries: Retries::default(),
            patience: Patience::new(own.http.settings.silence),
            has_replies: false,
            refused_tokens: 0,
            time_left: None,
        };
        if catch_unwind(AssertUnwindSafe(|| driver.run())).is_err() {
            abort(&own, "a callback of the client or a waker has panicked".to_owned());
        }
    });
    if let Err(error) = spawned {
        abort(connection, format!("cannot start a thread: {error}"));
    }
}

/// Fails all requests and the session, because no thread will serve them.
fn abort(connection: &Connection, reason: String) {
    let error = Error::unreachable(&connection.http.settings.url, reason);
    connection.update(|state| state.abandon(&error));
}

struct Driver<'a> {
    connection: &'a Connection,
    retries: Retries,
    patience: Patience,
    /// Whether the last link has answered a request.
    has_replies: bool,
    /// The number of attempts in a row whose token was refused.
    refused_tokens: u32,
    /// For how long the most impatient request may still be retried.
    time_left: Option<Duration>,
}

impl Driver<'_> {
    fn run(&mut self) {
        let connection = self.connection;
        loop {
            let mut last_error = None;
            if connection.update(State::needs_link) {
                connection.report(ConnectionPhase::Connecting, None, None);
            }
            while connection.update(State::needs_link) {
                if connection.uses_http() {
                    self.fetch();
                    continue;
                }
                last_error = self.connect().err();
                if let Some(error) = &last_error {
                    self.recover(error);
                }
                if let Some(ended) = connection.update(|state| state.session.as_mut()?.renewal.take()) {
                    connection.report(ConnectionPhase::Connecting, None, Some(ended));
                }
            }
            // This comes before the thread gives up its turn, so that the next thread's reports follow it.
            match connection.update(|state| state.session.as_ref()?.end.clone()) {
                Some(end) => {
                    connection.report(ConnectionPhase::Closed, None, Some(end));
                    connection.update(|state| state.session().note_report());
                }
                None => connection.report(ConnectionPhase::Idle, None, last_error),
            }
            if connection.update(State::try_stop) {
                return;
            }
        }
    }

    /// Sends one request over HTTP.
    fn fetch(&self) {
        let Connection { http, service, .. } = self.connection;
        let Some((id, body, query)) = self.connection.state().table.next_request() else { return };
        let only_connects = query.as_ref().is_some_and(|it| it.only_connects);
        if only_connects || self.connection.encoding_of(query.as_ref()) == Encoding::Binary {
            self.connection.update(|state| state.table.settle(id, Err(needs_json())));
            return;
        }
        let reply = requests::fetch(http, service, &body, query.as_ref());
        let outcome = reply.as_ref().map(|it| (it.sequence, it.reply.get().as_bytes())).map_err(Error::clone);
        self.connection.update(|state| state.table.settle(id, outcome));
    }

    /// Opens a link to the first server that can be reached, and uses it until it isn't needed or fails.
    fn connect(&mut self) -> Result {
        let (connection, settings) = (self.connection, &self.connection.http.settings);
        let mut others = settings.other_urls.len();
        loop {
            let index = connection.state().server;
            let server = index.checked_sub(1).map_or(&settings.url, |other| &settings.other_urls[other]);
            let began = Instant::now();
            let mut was_welcomed = false;
            let Err(error) = self.attempt(server, &mut was_welcomed) else { return Ok(()) };
            if !self.has_replies {
                self.patience.note_failure(began.elapsed());
            }
            // A standby that asks for a retry at once has just found the next leader.
            if error.is_temporary() && error.retry_after() != Some(Duration::ZERO) {
                connection.state().server = (index + 1) % (settings.other_urls.len() + 1);
            }
            if was_welcomed || others == 0 || !matches!(error, Error::Unreachable { .. }) {
                return Err(error);
            }
            others -= 1;
        }
    }

    fn attempt(&mut self, server: &str, was_welcomed: &mut bool) -> Result {
        let connection = self.connection;
        let timeouts = self.patience.for_handshake(&connection.http.settings, self.time_left);
        let socket = match handshake::open(connection, server, timeouts)? {
            Handshake::Open(socket) => *socket,
            Handshake::HttpOnly(error) if connection.state().session.is_some() => return Err(error),
            Handshake::HttpOnly(_) => {
                let error = Error::unreachable(server, "it no longer accepts a WebSocket".to_owned());
                // Relaxed: as in `uses_http`.
                connection.uses_http.store(true, Ordering::Relaxed);
                connection.update(|state| state.table.give_up_sent_calls(&error));
                return Ok(());
            }
        };
        let mut conversation = Conversation::new(connection, server, &mut self.retries, &mut self.patience);
        let result = conversation.run(socket);
        connection.state().end_link();
        *was_welcomed = conversation.is_welcomed;
        self.has_replies = conversation.has_replies;
        if conversation.is_welcomed {
            self.refused_tokens = 0;
            self.time_left = None;
        }
        result
    }

    /// Fails what can't be retried, and waits before the rest is.
    fn recover(&mut self, error: &Error) {
        let (connection, settings) = (self.connection, &self.connection.http.settings);
        self.refused_tokens = if error.status() == Some(401) { self.refused_tokens + 1 } else { 0 };
        let may_renew = matches!(settings.token, Token::Function(_))
            && (1..MAX_REFUSED_TOKENS).contains(&self.refused_tokens);
        let limit = if error.is_temporary() || may_renew { settings.retry_for } else { Duration::ZERO };
        // Whether no later attempt to connect can succeed, not even after an operator has mended the service.
        let is_final = match error {
            Error::Refused(refusal) => refusal.status < 500 && !matches!(refusal.status, 408 | 429),
            _ => !error.is_temporary(),
        };
        let had_replies = std::mem::take(&mut self.has_replies);
        self.time_left = connection.update(|state| {
            if error.code() == Some(Code::HistoryLost) {
                state.client = random_id();
                state.table.last_reply = None;
                if let Some(session) = state.session.as_mut().filter(|session| session.id.is_some()) {
                    session.close("lost", None);
                }
            } else if is_final && !may_renew {
                state.session.iter_mut().for_each(|session| session.finish(error.clone()));
            }
            if had_replies {
                state.table.renew_patience();
            }
            let time_left = state.table.give_up(error, limit);
            if let Some(session) = state.session.as_mut().filter(|_| time_left.is_none()) {
                session.check_leave(Some(error), settings.leave_timeout());
            }
            time_left
        });
        if !connection.update(State::needs_link) {
            return;
        }
        connection.report(ConnectionPhase::Connecting, None, Some(error.clone()));
        settings.on_wait.iter().for_each(|call| call(error));
        // After a link that has worked, the next one probably works at once.
        if !had_replies {
            self.retries
                .sleep(error.retry_after().unwrap_or_default(), self.time_left.unwrap_or(Duration::MAX));
        }
    }
}
