//! The connection on which all threads and tasks of a client call one service.
//!
//! Callers put their requests into a table. A thread connects, sends what the table holds, and stores the
//! outcomes there. After a failure, it connects again and sends all unanswered requests again.
//!
//! | module | purpose |
//! |---|---|
//! | `table` | the requests in flight, their numbers and their outcomes |
//! | `calls` | the order and the inputs of the unanswered calls |
//! | `pending` | how callers wait |
//! | `wait_queues` | how threads whose calls travel together are woken together |
//! | `driver` | the thread: when to connect, retry, give up and end |
//! | `handshake` | from a URL to a WebSocket |
//! | `conversation` | the frames and the timeouts of one WebSocket |
//! | `client_session` | a session and its messages |
//! | `shared` | what the callers and the thread share |
//! | `link` | one open WebSocket |
//! | `watcher` | how the reader of a link waits |
//! | `loan` | when a caller that blocks reads the link, in place of the thread |
//! | `reading` | how it does that |
//! | `encoding` | JSON or postcard |
//! | `types` | whether a binary call fits the service's types |
//! | `requests` | the same calls and queries over HTTP |

mod calls;
mod client_session;
mod conversation;
mod driver;
mod encoding;
mod handshake;
mod link;
mod loan;
mod pending;
mod reading;
mod requests;
mod shared;
mod table;
mod types;
mod wait_queues;
mod watcher;

use std::cell::Cell;
use std::collections::HashMap;
use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result, without_credentials};
use crate::fork::Maker;
use crate::http::Http;
use crate::state::{ConnectionPhase, ConnectionState};
pub(crate) use client_session::OnClose;
use client_session::{Arrival, ClientSession};
pub(crate) use encoding::Encoding;
use link::Link;
pub use pending::Pending;
pub(crate) use pending::{block_on, block_until};
pub(crate) use requests::{QueryOptions, call_request, query_request};
use table::MAX_KEPT_BYTES;
use types::{Build, Builds, input_has_changed};

type State = shared::State<Link>;

/// A caller with many calls in flight sends this many together, so that the server can begin with them.
const CALLS_PER_MESSAGE: u64 = 256;

/// The connections of a client and its clones, by the name of their service and their encoding.
#[derive(Debug, Default)]
pub(crate) struct Connections(Mutex<HashMap<(String, Encoding), Arc<Connection>>>);

impl Connections {
    /// Returns the connection to a service. It opens with the first request.
    pub(crate) fn get(&self, http: &Arc<Http>, service: &str, encoding: Encoding) -> Arc<Connection> {
        let new = || Arc::new(Connection::new(Arc::clone(http), service, encoding, None));
        Arc::clone(lock(&self.0).entry((service.to_owned(), encoding)).or_insert_with(new))
    }
}

/// Ends each thread as soon as its requests are answered.
impl Drop for Connections {
    fn drop(&mut self) {
        for connection in lock(&self.0).values() {
            connection.of_this_process().update_and_send(|state| state.is_dropped = true);
        }
    }
}

pub(crate) struct Connection {
    pub(crate) http: Arc<Http>,
    service: String,
    pub(crate) encoding: Encoding,
    /// It grows only while the state is locked.
    builds: Builds,
    /// Set for good once a server has turned out not to offer WebSockets to this client.
    uses_http: AtomicBool,
    /// Whether it asks to be redirected to the leader.
    is_direct: AtomicBool,
    /// The names of the service's partitions, once a caller has asked for one.
    pub(crate) partitions: OnceLock<Vec<String>>,
    /// A fork must not touch the state: it has no thread for it, and its lock may be held for good.
    maker: Maker,
    state: Mutex<State>,
    /// What a fork uses instead.
    of_fork: OnceLock<Arc<Self>>,
}

/// How a blocking call travels.
#[derive(PartialEq, Eq)]
pub(crate) enum Turn {
    Connection,
    Http,
}

/// No code that can panic runs while these locks are held, except for a waker's `clone`.
#[inline]
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Lends this thread's buffer, so that requests and replies are converted without a lock or an allocation.
#[inline]
fn with_buffer<T>(task: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    thread_local! {
        static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    }
    let mut buffer = BUFFER.try_with(Cell::take).unwrap_or_default();
    buffer.clear();
    let result = task(&mut buffer);
    if buffer.capacity() <= MAX_KEPT_BYTES {
        // An error means that the thread is ending.
        let _ = BUFFER.try_with(|kept| kept.set(buffer));
    }
    result
}

impl Connection {
    fn new(http: Arc<Http>, service: &str, encoding: Encoding, session: Option<ClientSession>) -> Self {
        Self {
            uses_http: AtomicBool::new(http.uses_proxy && session.is_none()),
            is_direct: AtomicBool::new(false),
            partitions: OnceLock::new(),
            http,
            service: service.to_owned(),
            encoding,
            builds: Builds::default(),
            maker: Maker::this_process(),
            state: Mutex::new(State::new(encoding, session)),
            of_fork: OnceLock::new(),
        }
    }

    /// Returns this connection, or in a fork one with a new identity.
    #[inline]
    pub(crate) fn of_this_process(self: &Arc<Self>) -> &Arc<Self> {
        let mut connection = self;
        while connection.maker.is_ancestor() {
            let new = || Arc::new(Self::new(Arc::clone(&self.http), &self.service, self.encoding, None));
            connection = connection.of_fork.get_or_init(new);
        }
        connection
    }

    /// Fails in a fork of the process that has made this connection.
    #[inline]
    fn check_process(&self) -> Result {
        if self.maker.is_ancestor() {
            return Err(Error::Settings {
                text: "the process has forked, and only its parent has this request or session".to_owned(),
                help: "after a fork, open a new session, and wait for no earlier request",
            });
        }
        Ok(())
    }

    /// Starts another connection to this service, which asks for a session.
    pub(crate) fn open_session(&self, on_close: OnClose) -> Arc<Self> {
        let session = Some(ClientSession::new(on_close));
        let connection = Arc::new(Self::new(Arc::clone(&self.http), &self.service, self.encoding, session));
        if self.is_direct() {
            connection.prefer_leader();
        }
        connection.state().is_running = true;
        driver::spawn(&connection);
        connection
    }

    #[inline]
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(crate) fn prefer_leader(&self) {
        // Relaxed: the flag guards no other data, and a connection that misses it is only relayed.
        self.is_direct.store(true, Ordering::Relaxed);
    }

    fn is_direct(&self) -> bool {
        // Relaxed: as in `prefer_leader`.
        self.is_direct.load(Ordering::Relaxed)
    }

    fn uses_http(&self) -> bool {
        // Relaxed: the flag guards no other data, and the thread answers a caller that misses its change.
        self.uses_http.load(Ordering::Relaxed)
    }

    /// Over HTTP, the thread sends one request at a time. A caller that blocks anyway then sends its own, once
    /// the calls before it are answered.
    pub(crate) fn wait_for_turn(&self) -> Turn {
        if !self.uses_http() || self.encoding == Encoding::Binary {
            return Turn::Connection;
        }
        let end = self.state().table.next_number();
        pending::block_on(|context| self.state().table.poll_answered_below(end, context.waker()));
        Turn::Http
    }

    /// Starts a call, or a query if there are options. Blocks while the table is full, or a binary call needs
    /// the service's types.
    pub(crate) fn send<R: DeserializeOwned>(
        self: &Arc<Self>,
        body: &(impl Serialize + ?Sized),
        query: Option<&QueryOptions>,
    ) -> Result<Pending<R>> {
        self.check_process()?;
        let encoding = self.encoding_of(query);
        let build = match (encoding == Encoding::Binary).then(|| self.builds.check_call::<R>(body)) {
            None => None,
            Some(Ok(build)) => Some(build),
            Some(Err(_)) => {
                let mut connecting = pin!(self.connect());
                if let Err(error) = block_on(|context| connecting.as_mut().poll(context)) {
                    return Ok(self.failed(error));
                }
                Some(self.builds.check_call::<R>(body)?)
            }
        };
        with_buffer(|buffer| {
            encoding.write(body, buffer)?;
            let wait = || pending::block_on(|context| self.poll_add(buffer, query, build, context));
            Ok(self.try_add(buffer, query, build, None).unwrap_or_else(wait))
        })
        .map(|slot| Pending::new(Arc::clone(self), slot, build.map(|it| it.number)))
    }

    #[inline]
    fn encoding_of(&self, query: Option<&QueryOptions>) -> Encoding {
        if query.is_some() { Encoding::Json } else { self.encoding }
    }

    /// Like [`send`](Self::send), for a task.
    pub(crate) async fn send_async<R: DeserializeOwned>(
        self: &Arc<Self>,
        body: &(impl Serialize + ?Sized),
        query: Option<&QueryOptions>,
    ) -> Result<Pending<R>> {
        self.check_process()?;
        let encoding = self.encoding_of(query);
        let build = match (encoding == Encoding::Binary).then(|| self.builds.check_call::<R>(body).ok()) {
            None => None,
            Some(Some(build)) => Some(build),
            Some(None) => {
                // Boxed, so that this rare wait doesn't enlarge the future of every call.
                Box::pin(self.connect()).await?;
                Some(self.builds.check_call::<R>(body)?)
            }
        };
        // Only a task that has to wait needs a buffer of its own.
        let added = with_buffer(|buffer| {
            encoding.write(body, buffer)?;
            Ok::<_, Error>(self.try_add(buffer, query, build, None).ok_or_else(|| std::mem::take(buffer)))
        });
        let slot = match added? {
            Ok(slot) => slot,
            Err(body) => poll_fn(|context| self.poll_add(&body, query, build, context)).await,
        };
        Ok(Pending::new(Arc::clone(self), slot, build.map(|it| it.number)))
    }

    /// Waits until a server has welcomed this client. Without a link, the service's types are unknown, or
    /// may be those of an earlier build, so they are no reason to refuse a call.
    async fn connect(self: &Arc<Self>) -> Result {
        let query = QueryOptions { only_connects: true, ..QueryOptions::default() };
        let slot = poll_fn(|context| self.poll_add(b"", Some(&query), None, context)).await;
        Pending::<()>::new(Arc::clone(self), slot, None).await.map(drop)
    }

    #[cold]
    fn failed<R>(self: &Arc<Self>, error: Error) -> Pending<R> {
        let slot = self.state().table.add_failed(error);
        Pending::new(Arc::clone(self), slot, None)
    }

    fn poll_add(
        self: &Arc<Self>,
        body: &[u8],
        query: Option<&QueryOptions>,
        build: Option<&Build>,
        context: &mut Context<'_>,
    ) -> Poll<u32> {
        self.try_add(body, query, build, Some(context.waker())).map_or(Poll::Pending, Poll::Ready)
    }

    /// Adds a request to the table, sees to it that it is sent, and returns its slot. A binary call has been
    /// checked against `build`.
    fn try_add(
        self: &Arc<Self>,
        body: &[u8],
        query: Option<&QueryOptions>,
        build: Option<&Build>,
        waker: Option<&Waker>,
    ) -> Option<u32> {
        let mut state = self.state();
        let is_lone = state.table.expects_lone_request();
        if let Some(refusal) = state.session.as_ref().and_then(ClientSession::refusal) {
            return Some(state.table.add_failed(refusal));
        }
        if build.is_some_and(Build::is_outdated) {
            return Some(state.table.add_failed(input_has_changed()));
        }
        if query.is_some_and(|it| it.only_connects) && state.link.is_some() {
            return Some(state.table.add_connected());
        }
        let Some(slot) = state.table.try_add(body, query, waker) else {
            state.loan.recall();
            return None;
        };
        // Waking the thread for each burst would take a core from the caller, who sends its calls anyway.
        let is_batched = query.is_none() && state.loan.sends_soon() && state.table.keeps_server_busy();
        if is_batched && state.table.unsent_calls() < CALLS_PER_MESSAGE {
            return Some(slot);
        }
        if !std::mem::replace(&mut state.is_running, true) {
            drop(state);
            driver::spawn(self);
        } else if let Some(link) = state.link.as_ref().filter(|_| !state.is_woken).cloned() {
            // A lone request would gain nothing from a batch, so it skips the hand-over to the thread.
            if is_lone || is_batched {
                drop(state);
                if link.try_send(self) {
                    return Some(slot);
                }
                state = self.state();
            }
            state.is_woken = true;
            link.wake(state);
        }
        Some(slot)
    }

    fn cancel(&self, slot: u32) -> bool {
        !self.maker.is_ancestor() && self.update_and_send(|state| state.table.cancel(slot))
    }

    pub(crate) fn poll_message(&self, waker: &Waker) -> Poll<Result<Arrival>> {
        self.check_process()?;
        self.update_and_send(|state| state.session().poll_message(waker))
    }

    pub(crate) fn leave(self: &Arc<Self>) {
        if self.maker.is_ancestor() {
            return;
        }
        // A service without sessions needs no thread while it is idle, but only a thread reports the end.
        let needs_thread = self.update_and_send(|state| {
            let was_open = state.session().refusal().is_none();
            state.session().is_leaving = true;
            was_open && !std::mem::replace(&mut state.is_running, true)
        });
        if needs_thread {
            driver::spawn(self);
        }
    }

    /// Waits for the requests in flight, and then for a short time until the session has ended.
    pub(crate) fn wait_for_end(&self) {
        if self.maker.is_ancestor() {
            return;
        }
        block_on(|context| self.state().table.poll_empty(context.waker()));
        let deadline = Instant::now().checked_add(self.http.settings.leave_timeout());
        block_until(deadline, |context| self.state().session().poll_report(context.waker()));
    }

    pub(crate) fn reported(&self) -> ConnectionState {
        match self.check_process() {
            Ok(()) => self.state().reported.clone(),
            Err(error) => {
                ConnectionState { phase: ConnectionPhase::Closed, error: Some(error), ..Default::default() }
            }
        }
    }

    /// Tells the program the new state. Only the thread does that, so the reports are in order.
    fn report(&self, phase: ConnectionPhase, server: Option<&str>, error: Option<Error>) {
        let mut state = self.state();
        let session = state.session.as_ref().and_then(|session| session.id);
        let reported = ConnectionState { phase, server: server.map(without_credentials), session, error };
        state.reported = reported.clone();
        drop(state);
        if let Some(call) = &self.http.settings.on_state {
            call(&self.service, &reported);
        }
    }

    /// Like [`update`](Self::update), for a caller's change about which the server must hear.
    fn update_and_send<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = self.update(change);
        let mut state = self.state();
        if let Some(link) = state.link.clone().filter(|_| !state.is_woken) {
            state.is_woken = true;
            link.wake(state);
        }
        result
    }

    /// Changes the table, and then wakes the callers that this concerns, after the lock is released.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        state.collect_woken();
        if !state.table.woken.is_empty() {
            let woken = std::mem::take(&mut state.table.woken);
            drop(state);
            woken.into_iter().for_each(Waker::wake);
        }
        result
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("service", &self.service).finish_non_exhaustive()
    }
}
