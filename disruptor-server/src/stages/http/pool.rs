//! The threads that send the requests of a concurrent `http` stage. Each thread has its own connection,
//! starts when a request needs it, and ends when it has been unused for a moment.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, SystemTime};
use std::{io, thread};

use disruptor_engine::memory::{Reservation, Use};
use disruptor_engine::{Sequence, Stopper};

use super::endpoint::{Endpoint, FailedRequest};
use super::headers::EventHeaders;
use crate::stages::handler::{Failure, Link};
use crate::util::lock;

/// How long an unused thread keeps its connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The memory of a thread's stack, buffers and TLS state.
const THREAD_BYTES: usize = 256 << 10;

/// The request for one event.
pub(super) struct Request {
    pub(super) sequence: Sequence,
    pub(super) published: SystemTime,
    pub(super) headers: EventHeaders,
    pub(super) body: Vec<u8>,
}

pub(super) type Sent = (Sequence, Result<(), FailedRequest>);

/// Dropping the pool ends each thread after its current request, whose result is discarded.
pub(super) struct Pool(Arc<Shared>);

struct Shared {
    endpoint: Arc<Endpoint>,
    state: Mutex<State>,
    has_request: Condvar,
    has_result: Condvar,
}

struct State {
    requests: VecDeque<Arc<Request>>,
    results: Vec<Sent>,
    threads: usize,
    /// The number of requests that are queued or running. It never exceeds the number of threads.
    unfinished_requests: usize,
    /// Covers all threads except the first, so that the stage makes progress even if the budget is exhausted.
    memory: Reservation,
    /// Wakes the stage's supervisor. It is `None` once the pool is dropped, so that a request that hangs
    /// doesn't keep the stream alive.
    supervisor_waker: Option<Stopper>,
}

impl Pool {
    pub(super) fn new(endpoint: Arc<Endpoint>, link: &Link) -> Self {
        let state = Mutex::new(State {
            requests: VecDeque::new(),
            results: Vec::new(),
            threads: 0,
            unfinished_requests: 0,
            memory: link.account.empty(Use::Stages),
            supervisor_waker: Some(link.stopper.clone()),
        });
        Self(Arc::new(Shared { endpoint, state, has_request: Condvar::new(), has_result: Condvar::new() }))
    }

    /// Queues a request for a free thread, and starts a thread if none is free. Returns false, without
    /// queueing the request, if that thread's memory can't be reserved.
    pub(super) fn start(&self, request: &Arc<Request>) -> io::Result<bool> {
        let state = &mut *lock(&self.0.state);
        let needs_thread = state.unfinished_requests == state.threads;
        if needs_thread && !self.add_thread(state)? {
            return Ok(false);
        }
        state.unfinished_requests += 1;
        state.requests.push_back(Arc::clone(request));
        self.0.has_request.notify_one();
        Ok(true)
    }

    /// Starts another thread. Returns false if its memory can't be reserved.
    fn add_thread(&self, state: &mut State) -> io::Result<bool> {
        // The first thread reserves nothing, so it is always allowed.
        if state.threads > 0 && state.is_contended()
            || !state.memory.try_resize(reserved_bytes(state.threads + 1))
        {
            return Ok(false);
        }
        let shared = Arc::clone(&self.0);
        let spawned = thread::Builder::new().name("webhook".to_owned()).spawn(move || shared.work());
        if let Err(error) = spawned {
            // Give the new thread's memory back.
            state.memory.resize(reserved_bytes(state.threads));
            return Err(error);
        }
        state.set_threads(state.threads + 1);
        Ok(true)
    }

    pub(super) fn has_results(&self) -> bool {
        !lock(&self.0.state).results.is_empty()
    }

    /// Returns the results of finished requests. If there are none, this waits for at most `timeout`.
    pub(super) fn take_results(&self, timeout: Duration) -> Vec<Sent> {
        let mut state = lock(&self.0.state);
        if !timeout.is_zero() {
            let waited = self.0.has_result.wait_timeout_while(state, timeout, |it| it.results.is_empty());
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        std::mem::take(&mut state.results)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.requests.clear();
        // The pool's threads end when they see that `supervisor_waker` is `None`.
        let waker = state.supervisor_waker.take();
        drop(state);
        drop(waker);
        self.0.has_request.notify_all();
    }
}

impl State {
    /// Whether other stages are waiting for memory. The pool then shrinks to one thread.
    fn is_contended(&self) -> bool {
        self.memory.account().is_contended(Use::Stages)
    }

    /// Whether an idle thread must end now: the pool is dropped, or other stages need the thread's memory.
    fn must_end_idle_thread(&self) -> bool {
        let is_dropped = self.supervisor_waker.is_none();
        is_dropped || (self.threads > 1 && self.is_contended())
    }

    fn set_threads(&mut self, threads: usize) {
        self.threads = threads;
        self.memory.resize(reserved_bytes(threads));
    }
}

/// Returns the memory that a pool with this many threads reserves. The first thread needs no reservation.
fn reserved_bytes(threads: usize) -> usize {
    threads.saturating_sub(1) * THREAD_BYTES
}

impl Shared {
    /// Runs one of the pool's threads: sends queued requests over its own connection, and stores their
    /// results.
    fn work(&self) {
        let mut client = self.endpoint.client();
        while let Some(request) = self.next_request() {
            let send = AssertUnwindSafe(|| self.endpoint.send(&mut client, &request.headers, &request.body));
            // Turn a panic into a failure. Without a result, the stage would wait for this event forever.
            let result = catch_unwind(send)
                .unwrap_or_else(|_| Err(Failure::Attempt("the HTTP client panicked".to_owned()).into()));
            let mut state = lock(&self.state);
            // Only the first result has to wake the stage's supervisor, which then collects them all.
            let waker = if state.results.is_empty() { state.supervisor_waker.clone() } else { None };
            state.results.push((request.sequence, result));
            state.unfinished_requests -= 1;
            drop(state);
            self.has_result.notify_one();
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }

    /// Waits for a request. Returns `None` if the calling thread must end.
    fn next_request(&self) -> Option<Arc<Request>> {
        let keeps_waiting = |state: &mut State| state.requests.is_empty() && !state.must_end_idle_thread();
        let waited = self.has_request.wait_timeout_while(lock(&self.state), IDLE_TIMEOUT, keeps_waiting);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        let request = state.requests.pop_front();
        if request.is_none() {
            // The thread was unused for too long, the pool is dropped, or other stages need the thread's
            // memory. Stop counting the thread, which releases that memory.
            let other_threads = state.threads - 1;
            state.set_threads(other_threads);
        }
        request
    }
}
