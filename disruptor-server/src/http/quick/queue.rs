//! The requests in flight on one connection. They enter the log in order, share its syncs, and are answered in
//! order.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use disruptor_engine::memory::{Account, Reservation, Use};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, MaybeDone};
use tokio::time::Sleep;

use super::output::{Answer, collect_body};
use crate::http::answer::Started;

/// No further request starts while this many requests, or requests of this size, are in flight.
const MAX_REQUESTS: usize = 128;
const MAX_BYTES: usize = 64 << 10;

/// The memory of a request without its bytes: its future, its headers, and its response.
const OVERHEAD_PER_REQUEST: usize = 8 << 10;

/// Whether the newest request has its place in the log: its events have their sequences, but needn't be
/// synced yet. That request's future sets the flag through a callback, while it is polled.
#[derive(Default)]
pub(super) struct Logged {
    flag: AtomicBool,
}

impl Logged {
    pub(super) fn set(&self, is_logged: bool) {
        // Relaxed: only the connection's task uses the flag.
        self.flag.store(is_logged, Ordering::Relaxed);
    }

    fn get(&self) -> bool {
        // Relaxed: only the connection's task uses the flag.
        self.flag.load(Ordering::Relaxed)
    }
}

/// The requests in flight: those that have started, and whose responses haven't moved to the output yet.
pub(super) struct Queue<'a> {
    requests: VecDeque<Entry<'a>>,
    /// The end of the oldest request, once that has started.
    finishing: Option<BoxFuture<'a, Answer>>,
    /// The timeout of the oldest request, if that is a call.
    timer: Option<Pin<Box<Sleep>>>,
    bytes: usize,
    is_newest_logged: &'a Logged,
    /// Without this reservation, one request runs at a time.
    memory: Option<Reservation>,
}

struct Entry<'a> {
    starting: MaybeDone<BoxFuture<'a, Started<'a>>>,
    bytes: usize,
}

impl<'a> Queue<'a> {
    pub(super) fn new(logged: &'a Logged) -> Self {
        Self {
            requests: VecDeque::new(),
            finishing: None,
            timer: None,
            bytes: 0,
            is_newest_logged: logged,
            memory: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Polls the newest request, and returns whether another request may start.
    pub(super) fn poll_ready_for_next(&mut self, context: &mut Context<'_>) -> bool {
        // Events must be stored in the order of their requests. So the newest request must have added its
        // events to the pipeline, or have left its handler, before the next request starts. The poll may set
        // the flag.
        let is_logged = || self.is_newest_logged.get();
        if let Some(newest) = self.requests.back_mut()
            && !is_logged()
        {
            if newest.starting.poll_unpin(context).is_ready() {
                self.is_newest_logged.set(true);
            }
            if !is_logged() {
                return false;
            }
        }
        self.requests.len() < MAX_REQUESTS && self.bytes < MAX_BYTES
    }

    /// Reserves the memory for having several requests in flight, unless it is reserved already. Returns
    /// false if the budget has no room. The reservation stays until the queue is dropped.
    pub(super) fn reserve_for_overlap(&mut self, account: impl FnOnce() -> Account) -> bool {
        if self.memory.is_none() {
            let bytes = MAX_REQUESTS * OVERHEAD_PER_REQUEST + 3 * MAX_BYTES;
            self.memory = account().try_reserve(Use::Buffers, bytes);
        }
        self.memory.is_some()
    }

    /// Whether the client has ever had several requests in flight.
    pub(super) fn has_overlapped(&self) -> bool {
        // `memory` is reserved when two requests first overlap, and stays reserved.
        self.memory.is_some()
    }

    /// Adds a request whose size is `bytes`. It starts when `poll_ready_for_next` polls its future.
    pub(super) fn push(&mut self, future: BoxFuture<'a, Started<'a>>, bytes: usize) {
        self.is_newest_logged.set(false);
        self.bytes += bytes;
        self.requests.push_back(Entry { starting: MaybeDone::Future(future), bytes });
    }

    /// Polls the oldest request. If its response is ready, removes the request and returns the response.
    ///
    /// Later requests needn't be polled here. `poll_ready_for_next` polls each of them until the pipeline has
    /// its events. After that, a request only waits for the sync to the disk.
    pub(super) fn poll_response(&mut self, context: &mut Context<'_>) -> Option<Answer> {
        let Poll::Ready(answer) = self.poll_oldest(context) else { return None };
        self.finishing = None;
        self.bytes -= self.requests.pop_front()?.bytes;
        Some(answer)
    }

    fn poll_oldest(&mut self, context: &mut Context<'_>) -> Poll<Answer> {
        if let Some(finishing) = &mut self.finishing {
            return finishing.poll_unpin(context);
        }
        let is_newest = self.requests.len() == 1;
        let Some(Entry { starting, .. }) = self.requests.front_mut() else { return Poll::Pending };
        ready!(starting.poll_unpin(context));
        if is_newest {
            // A `MaybeDone` mustn't be polled once its output is taken.
            self.is_newest_logged.set(true);
        }
        let started = Pin::new(&mut *starting).output_mut().expect("it is done");
        if let Some(text) = ready!(started.poll_plain_reply(&mut self.timer, context)) {
            return Poll::Ready(Answer::Json(text));
        }
        let started = Pin::new(starting).take_output().expect("it is done");
        let finishing = async { collect_body(started.finish().await).await };
        self.finishing.insert(Box::pin(finishing)).poll_unpin(context)
    }
}
