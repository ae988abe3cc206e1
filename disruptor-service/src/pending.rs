//! Answers, and the handles with which callers wait for them.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::thread::{self, Thread};
use std::time::Instant;

use disruptor_journal::Sequence;
use futures_timer::Delay;

use crate::error::CallError;
use crate::sync::lock;

/// The answer to a call, a batch of calls, or a query.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answer<T> {
    /// For a call, this is its sequence in the log. For a batch, it is the sequence of the first call, and
    /// the other calls follow without gaps. For a query, it is the last sequence that the state included, or
    /// -1 if the log was empty.
    pub sequence: Sequence,
    /// The reply, the replies, or the result of the query.
    pub value: T,
}

impl<T> Answer<T> {
    pub(crate) fn new(sequence: Sequence, value: T) -> Self {
        Self { sequence, value }
    }
}

type Outcome<T> = Result<Answer<T>, CallError>;

struct Cell<T> {
    outcome: Option<Outcome<T>>,
    waiter: Option<Waiter>,
}

enum Waiter {
    Thread(Thread),
    Task(Waker),
}

/// A call that is in flight. Use [`wait`](Self::wait) in a thread, or `.await` in a task on any executor.
/// Dropping this handle doesn't cancel the call.
#[must_use = "only the answer tells you that the call is durable"]
pub struct Pending<T> {
    cell: Arc<Mutex<Cell<T>>>,
    deadline: Option<Instant>,
    delay: Option<Delay>,
}

/// The sending side of a [`Pending`]. If it is dropped without an answer, the call fails.
pub(crate) struct Promise<T>(Option<Arc<Mutex<Cell<T>>>>);

pub(crate) fn promise<T>(deadline: Option<Instant>) -> (Promise<T>, Pending<T>) {
    let cell = Arc::new(Mutex::new(Cell { outcome: None, waiter: None }));
    (Promise(Some(Arc::clone(&cell))), Pending { cell, deadline, delay: None })
}

impl<T> Promise<T> {
    pub(crate) fn complete(mut self, outcome: Outcome<T>) {
        self.set(|| outcome);
    }

    fn set(&mut self, outcome: impl FnOnce() -> Outcome<T>) {
        let Some(cell) = self.0.take() else { return };
        let waiter = {
            let mut cell = lock(&cell);
            cell.outcome = Some(outcome());
            cell.waiter.take()
        };
        match waiter {
            Some(Waiter::Thread(thread)) => thread.unpark(),
            Some(Waiter::Task(waker)) => waker.wake(),
            None => {}
        }
    }
}

impl<T> Drop for Promise<T> {
    fn drop(&mut self) {
        self.set(|| Err(CallError::interrupted("the service stopped")));
    }
}

impl<T> Pending<T> {
    /// Returns true if the answer has arrived, so that [`wait`](Self::wait) won't block.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        lock(&self.cell).outcome.is_some()
    }

    /// Removes the call's deadline, so that you can apply your executor's own timeout, which may be cheaper.
    pub fn without_deadline(self) -> Self {
        Self { deadline: None, delay: None, ..self }
    }

    /// Blocks until the answer arrives or the call's deadline passes.
    ///
    /// # Errors
    /// Returns a [`CallError`] if there is no answer.
    pub fn wait(self) -> Result<Answer<T>, CallError> {
        loop {
            if let Some(outcome) = self.take_or_register(|| Waiter::Thread(thread::current())) {
                return outcome;
            }
            match self.deadline.map(|deadline| deadline.checked_duration_since(Instant::now())) {
                None => thread::park(),
                Some(Some(left)) => thread::park_timeout(left),
                Some(None) => return Err(CallError::Timeout),
            }
        }
    }

    fn take_or_register(&self, waiter: impl FnOnce() -> Waiter) -> Option<Outcome<T>> {
        let mut cell = lock(&self.cell);
        if cell.outcome.is_none() {
            cell.waiter = Some(waiter());
        }
        cell.outcome.take()
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<Answer<T>, CallError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(outcome) = self.take_or_register(|| Waiter::Task(context.waker().clone())) {
            return Poll::Ready(outcome);
        }
        let Some(deadline) = self.deadline else { return Poll::Pending };
        let left = || Delay::new(deadline.saturating_duration_since(Instant::now()));
        Pin::new(self.delay.get_or_insert_with(left)).poll(context).map(|()| Err(CallError::Timeout))
    }
}

impl<T> fmt::Debug for Pending<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pending").field("is_ready", &self.is_ready()).finish_non_exhaustive()
    }
}
