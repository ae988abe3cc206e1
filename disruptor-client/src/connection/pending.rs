//! Waiting for the outcome of a request, as a thread or as a task.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};
use std::thread::{self, Thread};

use disruptor_api::Reply;
use serde::de::DeserializeOwned;

use super::{Connection, with_buffer};
use crate::error::Error;

/// A call or a query in flight. A thread [waits](Self::wait) for it, and a task on any executor awaits it.
///
/// Dropping it discards the reply, but doesn't cancel the call.
#[must_use = "without its reply, you don't know whether the call was applied"]
pub struct Pending<R> {
    connection: Arc<Connection>,
    /// `None` once the outcome has been returned.
    slot: Option<usize>,
    reply: PhantomData<fn() -> R>,
}

impl<R> Pending<R> {
    pub(super) fn new(connection: Arc<Connection>, slot: usize) -> Self {
        Self { connection, slot: Some(slot), reply: PhantomData }
    }
}

impl<R: DeserializeOwned> Pending<R> {
    /// Blocks until the reply has arrived, or the client has given up retrying.
    pub fn wait(mut self) -> Result<Reply<R>, Error> {
        if let Some(slot) = self.slot {
            let mut state = self.connection.state();
            if let Some(queue) = state.table.wait_queue(slot) {
                drop(queue.0.wait_while(state, |state| !state.table.has_outcome(slot)));
            }
        }
        block_on(|context| Pin::new(&mut self).poll(context))
    }
}

impl<R: DeserializeOwned> Future for Pending<R> {
    type Output = Result<Reply<R>, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let slot = self.slot.expect("a future isn't polled after it has completed");
        with_buffer(|payload| {
            let sequence = ready!(self.connection.state().table.poll_outcome(slot, payload, context.waker()));
            self.slot = None;
            Poll::Ready(Ok(Reply::new(sequence?, self.connection.http.parse(payload)?)))
        })
    }
}

impl<R> Drop for Pending<R> {
    fn drop(&mut self) {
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
pub(super) fn block_on<T>(mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    fn new_waker() -> Waker {
        Arc::new(Unpark(thread::current())).into()
    }
    thread_local! {
        static WAKER: Waker = new_waker();
    }
    let mut run = |waker: &Waker| loop {
        match poll(&mut Context::from_waker(waker)) {
            Poll::Ready(value) => return value,
            Poll::Pending => thread::park(),
        }
    };
    // A thread that is ending has lost its waker.
    WAKER.try_with(&mut run).unwrap_or_else(|_| run(&new_waker()))
}
