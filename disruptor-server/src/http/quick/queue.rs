//! The requests in flight on one connection. They enter the log in order, share its syncs, and are answered in
//! order.
//!
//! A request is *in the log*, or *logged*, once its events have their sequences in the pipeline's stream.
//! They needn't be synced yet.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use disruptor_engine::memory::{Account, Reservation, Use};
use futures_util::future::BoxFuture;

use super::output::Answer;

/// No further request starts while this many requests, or requests of this size, are in flight.
const MAX_REQUESTS: usize = 128;
const MAX_BYTES: usize = 64 << 10;

/// The memory of a request without its bytes: its future, its headers, and its response.
const REQUEST_BYTES: usize = 8 << 10;

/// Whether the newest request has its place in the log. That request's future sets the flag through a
/// callback, while it is polled.
#[derive(Default)]
pub(super) struct Logged {
    flag: AtomicBool,
}

impl Logged {
    pub(super) fn set(&self, is_logged: bool) {
        // Relaxed: only the connection's task uses the flag.
        self.flag.store(is_logged, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> bool {
        // Relaxed: as above.
        self.flag.load(Ordering::Relaxed)
    }
}

pub(super) struct Queue<'a> {
    requests: VecDeque<Entry<'a>>,
    bytes: usize,
    is_newest_logged: &'a Logged,
    /// Without this reservation, one request runs at a time.
    memory: Option<Reservation>,
}

struct Entry<'a> {
    /// `None` once there is a response.
    future: Option<BoxFuture<'a, Answer>>,
    response: Option<Answer>,
    bytes: usize,
}

impl Entry<'_> {
    /// Returns true once the response is there.
    fn poll(&mut self, context: &mut Context<'_>) -> bool {
        if let Some(Poll::Ready(response)) = self.future.as_mut().map(|it| it.as_mut().poll(context)) {
            self.future = None;
            self.response = Some(response);
        }
        self.response.is_some()
    }
}

impl<'a> Queue<'a> {
    pub(super) fn new(logged: &'a Logged) -> Self {
        Self { requests: VecDeque::new(), bytes: 0, is_newest_logged: logged, memory: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns whether another request may start. If the newest request isn't in the log yet, this polls it
    /// first, which is what moves it there.
    pub(super) fn poll_turn(&mut self, context: &mut Context<'_>) -> bool {
        // A request must not overtake the one before it.
        if !self.poll_newest(context) {
            return false;
        }
        self.requests.len() < MAX_REQUESTS && self.bytes < MAX_BYTES
    }

    /// Polls the newest request, unless it is in the log. Returns true once it is in the log or has its
    /// response, or if there is no request.
    fn poll_newest(&mut self, context: &mut Context<'_>) -> bool {
        let Some(newest) = self.requests.back_mut() else { return true };
        if self.is_newest_logged.get() {
            return true;
        }
        let has_response = newest.poll(context);
        // The request's future sets the flag while it is polled, and may then still wait for its sync.
        has_response || self.is_newest_logged.get()
    }

    /// Whether several requests may be in flight at once. Tries to reserve the memory for that, unless it is
    /// reserved already. The reservation stays until the queue is dropped.
    pub(super) fn may_overlap(&mut self, account: impl FnOnce() -> Account) -> bool {
        if self.memory.is_none() {
            let bytes = MAX_REQUESTS * REQUEST_BYTES + 3 * MAX_BYTES;
            self.memory = account().try_reserve(Use::Buffers, bytes);
        }
        self.memory.is_some()
    }

    /// Whether the client has ever had several requests in flight. The memory is reserved only for that case,
    /// and then stays reserved.
    pub(super) fn has_overlapped(&self) -> bool {
        self.memory.is_some()
    }

    /// Adds a request whose size is `bytes`. `is_logged` says that it is in the log already. Otherwise it
    /// starts when the next [`poll_turn`](Self::poll_turn) polls its future.
    pub(super) fn push(&mut self, future: BoxFuture<'a, Answer>, bytes: usize, is_logged: bool) {
        self.is_newest_logged.set(is_logged);
        self.bytes += bytes;
        self.requests.push_back(Entry { future: Some(future), response: None, bytes });
    }

    /// Returns the response to the oldest request, if it is ready. The requests behind it only wait for their
    /// sync, so they need no polling until it is their turn.
    pub(super) fn poll_response(&mut self, context: &mut Context<'_>) -> Option<Answer> {
        if !self.requests.front_mut()?.poll(context) {
            return None;
        }
        let Entry { response, bytes, .. } = self.requests.pop_front()?;
        self.bytes -= bytes;
        response
    }
}
