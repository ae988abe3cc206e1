//! Waiting for the outcome of a request, as a thread or as a task.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use disruptor_api::Reply;
use serde::de::DeserializeOwned;

use super::{Connection, Encoding, State, with_buffer};
use crate::error::{Error, Result};
use crate::http::no_response;

/// A call or a query in flight. A thread [waits](Self::wait) for it, and a task on any executor awaits it.
///
/// Dropping it discards the reply, but doesn't [cancel](Self::cancel) the call.
#[must_use = "without its reply, you don't know whether the call was applied"]
pub struct Pending<R> {
    connection: Arc<Connection>,
    /// `None` once the outcome has been returned.
    slot: Option<u32>,
    /// For a binary call, the number of the build against which it was checked.
    build: Option<usize>,
    reply: PhantomData<fn() -> R>,
}

impl<R> Pending<R> {
    pub(super) fn new(connection: Arc<Connection>, slot: u32, build: Option<usize>) -> Self {
        Self { connection, slot: Some(slot), build, reply: PhantomData }
    }

    /// Returns true if the outcome has arrived, so that [`wait`](Self::wait) won't block.
    #[inline]
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let Some(slot) = self.slot.filter(|_| !self.connection.maker.is_ancestor()) else { return true };
        let state = self.connection.state();
        state.table.has_outcome(slot)
            || self.connection.read_for(state, slot, Duration::ZERO).table.has_outcome(slot)
    }

    /// Begins a blocking wait, and returns the locked state unless the outcome has arrived.
    #[inline]
    fn begin_wait(&self, limit: Duration) -> Option<(MutexGuard<'_, State>, u32)> {
        let slot = self.slot.filter(|_| !self.connection.maker.is_ancestor())?;
        let mut state = self.connection.state();
        if state.table.has_outcome(slot) {
            return None;
        }
        let is_lone = !state.has_waiters();
        state.loan.count_wait(is_lone);
        let state = self.connection.read_for(state, slot, limit);
        (!state.table.has_outcome(slot)).then_some((state, slot))
    }

    /// Gives up the request, so that it isn't sent any more. Returns true if it has certainly had no effect.
    /// Otherwise the service applies the call at most once.
    pub fn cancel(self) -> bool {
        self.slot.is_some_and(|slot| self.connection.cancel(slot))
    }
}

impl<R: DeserializeOwned> Pending<R> {
    /// Blocks until the reply has arrived, or the client has given up retrying.
    pub fn wait(mut self) -> Result<Reply<R>> {
        if let Poll::Ready(outcome) = self.try_take(None) {
            return outcome;
        }
        if let Some((mut state, slot)) = self.begin_wait(Duration::MAX)
            && let Some(queue) = state.table.wait_queue(slot)
        {
            state.loan.recall();
            drop(queue.0.wait_while(state, |state| !state.table.has_outcome(slot)));
        }
        block_on(|context| Pin::new(&mut self).poll(context))
    }

    /// Like [`wait`](Self::wait), but [cancels](Self::cancel) the request after this time.
    ///
    /// # Errors
    /// Then returns [`Error::Unreachable`], whose `was_sent` says whether the call may have been applied.
    pub fn wait_within(mut self, limit: Duration) -> Result<Reply<R>> {
        let deadline = Instant::now().checked_add(limit);
        drop(self.begin_wait(limit));
        if let Some(outcome) = block_until(deadline, |context| Pin::new(&mut self).poll(context)) {
            return outcome;
        }
        let error = Error::unreachable(&self.connection.http.settings.url, no_response(limit));
        Err(if self.cancel() { error } else { error.after_sending() })
    }

    /// Returns the outcome if it has arrived. Otherwise its arrival will wake `waker`.
    #[inline]
    fn try_take(&mut self, waker: Option<&Waker>) -> Poll<Result<Reply<R>>> {
        let slot = self.slot.expect("a future isn't polled after it has completed");
        self.connection.check_process()?;
        with_buffer(|payload| {
            let mut state = self.connection.state();
            let Some(sequence) = state.table.take_outcome(slot, payload) else {
                if let Some(waker) = waker {
                    state.table.await_outcome(slot, waker);
                    state.loan.recall();
                }
                return Poll::Pending;
            };
            drop(state);
            self.slot = None;
            let sequence = sequence.map_err(|error| *error)?;
            let Connection { http, builds, .. } = &*self.connection;
            let encoding = if let Some(build) = self.build {
                let changed = |cause| http.wrong(format!("the call was applied, but {cause}"));
                builds.check_later_replies::<R>(build).map_err(changed)?;
                Encoding::Binary
            } else {
                Encoding::Json
            };
            Poll::Ready(Ok(Reply::new(sequence, encoding.read(http, payload)?)))
        })
    }
}

impl<R: DeserializeOwned> Future for Pending<R> {
    type Output = Result<Reply<R>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.try_take(Some(context.waker()))
    }
}

impl<R> Drop for Pending<R> {
    fn drop(&mut self) {
        if self.connection.maker.is_ancestor() {
            return;
        }
        // A waker may own a task, whose other calls need the lock when they are dropped.
        let waker = self.slot.and_then(|slot| self.connection.state().table.forget(slot));
        drop(waker);
    }
}

impl<R> fmt::Debug for Pending<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pending").field("service", &self.connection.service).finish_non_exhaustive()
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Parks this thread until `poll` is ready.
pub(crate) fn block_on<T>(poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    block_until(None, poll).expect("there is no deadline")
}

/// Like [`block_on`], but returns `None` at the deadline.
pub(crate) fn block_until<T>(
    deadline: Option<Instant>,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    fn new_waker() -> Waker {
        Arc::new(Unpark(thread::current())).into()
    }
    thread_local! {
        static WAKER: Waker = new_waker();
    }
    let mut run = |waker: &Waker| loop {
        match (poll(&mut Context::from_waker(waker)), deadline) {
            (Poll::Ready(value), _) => return Some(value),
            (Poll::Pending, None) => thread::park(),
            (Poll::Pending, Some(deadline)) => {
                thread::park_timeout(deadline.checked_duration_since(Instant::now())?)
            }
        }
    };
    // A thread that is ending has lost its waker.
    WAKER.try_with(&mut run).unwrap_or_else(|_| run(&new_waker()))
}
