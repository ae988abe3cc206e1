//! Answers, and the handles with which callers wait for them.
//!
//! Calls with consecutive sequences share one block of answers. So a call allocates nothing, and the
//! collector takes one lock for all of them.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use disruptor_journal::Sequence;

use super::tasks::Tasks;
use crate::base::error::CallError;
use crate::base::sync::lock;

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

pub(crate) type Outcome<T> = Result<Answer<T>, CallError>;

/// When a caller stops waiting.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Deadline {
    At(Option<Instant>),
    /// A timeout. To save reading the clock for each call, it doesn't count from the call itself. It counts
    /// from [`Promise::start_timeouts`], or from the caller's first wait if that is earlier.
    After(Duration),
}

impl Deadline {
    /// Returns the time at which the caller stops waiting, or `None` if it never does. A timeout counts from
    /// `start`, or else from now.
    #[inline]
    fn to_instant(self, start: Option<Instant>) -> Option<Instant> {
        match self {
            Self::At(deadline) => deadline,
            Self::After(timeout) => start.unwrap_or_else(Instant::now).checked_add(timeout),
        }
    }
}

/// The outcomes of consecutive calls. A call's index is its place in the block. The outcomes arrive in that
/// order: first the values, and then errors for the calls that get no value.
struct Block<T> {
    /// The sequence of the first value.
    first_sequence: Sequence,
    /// The values that have arrived. Each caller takes its own.
    values: Vec<Option<T>>,
    /// The errors of the calls that follow the values.
    errors: Vec<FailedCalls>,
    /// The threads that wait, each with the index of its call.
    threads: Vec<(usize, Thread)>,
    tasks: Option<Tasks>,
    /// When the block stopped taking calls. A timeout counts from then, unless its caller has begun to wait
    /// earlier.
    timeouts_started_at: Option<Instant>,
}

/// Consecutive calls of a block that have failed with the same error.
struct FailedCalls {
    /// The index after the last of these calls.
    end: usize,
    error: CallError,
}

impl<T> Block<T> {
    #[inline]
    fn take(&mut self, index: usize) -> Option<Outcome<T>> {
        if let Some(slot) = self.values.get_mut(index) {
            let value = slot.take()?;
            return Some(Ok(Answer::new(self.first_sequence + index as Sequence, value)));
        }
        let failed = self.errors.iter().find(|failed| index < failed.end)?;
        Some(Err(failed.error.clone()))
    }
}

/// A call that is in flight. Use [`wait`](Self::wait) in a thread, or `.await` in a task on any executor.
/// Dropping this handle doesn't cancel the call.
#[must_use = "only the answer tells you that the call is durable"]
pub struct Pending<T> {
    block: Arc<Mutex<Block<T>>>,
    index: usize,
    deadline: Deadline,
}

/// The sending side of a block. If it is dropped, the calls without an answer fail.
pub(crate) struct Promise<T> {
    block: Arc<Mutex<Block<T>>>,
    added_calls: usize,
    /// The number of calls that have a value or an error.
    settled_calls: usize,
}

/// Creates the two ends for a single answer: the `Promise` gives the answer, and the `Pending` waits for it
/// until `deadline`.
pub(crate) fn promise<T>(deadline: Option<Instant>) -> (Promise<T>, Pending<T>) {
    let mut promise = Promise::new();
    let pending = promise.add(Deadline::At(deadline));
    (promise, pending)
}

impl<T> Promise<T> {
    pub(crate) fn new() -> Self {
        let block = Block {
            first_sequence: 0,
            values: Vec::new(),
            errors: Vec::new(),
            threads: Vec::new(),
            tasks: None,
            timeouts_started_at: None,
        };
        Self { block: Arc::new(Mutex::new(block)), added_calls: 0, settled_calls: 0 }
    }

    /// Adds a call to those that this promise answers, and returns the handle with which its caller waits. In
    /// the log, the call must directly follow the previous call that was added.
    #[inline]
    pub(crate) fn add(&mut self, deadline: Deadline) -> Pending<T> {
        self.added_calls += 1;
        Pending { block: Arc::clone(&self.block), index: self.added_calls - 1, deadline }
    }

    /// Starts the timeouts of the calls. No further call may be added.
    pub(crate) fn start_timeouts(&self) {
        lock(&self.block).timeouts_started_at.get_or_insert_with(Instant::now);
    }

    /// Answers the oldest unanswered calls with `values`. The first value belongs to the call at `sequence`.
    pub(crate) fn answer(&mut self, sequence: Sequence, values: impl ExactSizeIterator<Item = T>) {
        let earlier_calls = self.settled_calls;
        self.settle(values.len(), |block| {
            assert_eq!(block.values.len(), earlier_calls, "no value follows an error");
            // The calls have consecutive sequences, so count back to the promise's first call.
            block.first_sequence = sequence - earlier_calls as Sequence;
            block.values.extend(values.map(Some));
        });
    }

    /// Fails this many of the next calls, or as many as are left.
    pub(crate) fn fail(&mut self, calls: usize, error: CallError) {
        let end = self.settled_calls.saturating_add(calls).min(self.added_calls);
        self.settle(end - self.settled_calls, |block| block.errors.push(FailedCalls { end, error }));
    }

    pub(crate) fn fail_remaining(&mut self, error: CallError) {
        self.fail(usize::MAX, error);
    }

    /// Gives the outcome to a promise that has only one call or query.
    pub(crate) fn complete(mut self, outcome: Outcome<T>) {
        match outcome {
            Ok(Answer { sequence, value }) => self.answer(sequence, [value].into_iter()),
            Err(error) => self.fail(1, error),
        }
    }

    /// Settles the next `count` calls, and wakes the callers that wait for them. `store` must add the calls'
    /// outcomes to the `Block` that this promise shares with the callers.
    fn settle(&mut self, count: usize, store: impl FnOnce(&mut Block<T>)) {
        if count == 0 {
            return;
        }
        let calls = self.settled_calls..self.settled_calls + count;
        self.settled_calls = calls.end;
        let mut block = lock(&self.block);
        store(&mut block);
        let threads = if self.settled_calls == self.added_calls {
            std::mem::take(&mut block.threads)
        } else {
            block.threads.extract_if(.., |(index, _)| *index < self.settled_calls).collect()
        };
        let tasks = block.tasks.as_mut().map(|tasks| tasks.take(calls)).unwrap_or_default();
        drop(block);
        threads.into_iter().for_each(|(_, thread)| thread.unpark());
        tasks.into_iter().flatten().for_each(Waker::wake);
    }
}

impl<T> Drop for Promise<T> {
    fn drop(&mut self) {
        if self.settled_calls < self.added_calls {
            self.fail_remaining(CallError::interrupted("the service stopped"));
        }
    }
}

impl<T> Pending<T> {
    /// Returns true if the answer has arrived, so that [`wait`](Self::wait) won't block.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let block = lock(&self.block);
        self.index < block.values.len() || block.errors.last().is_some_and(|failed| self.index < failed.end)
    }

    /// Removes the call's deadline, so that you can apply your executor's own timeout, which may be cheaper.
    pub fn without_deadline(self) -> Self {
        Self { deadline: Deadline::At(None), ..self }
    }

    /// Blocks until the answer arrives or the call's deadline passes.
    ///
    /// # Errors
    /// Returns a [`CallError`] if there is no answer.
    #[inline]
    pub fn wait(self) -> Result<Answer<T>, CallError> {
        let mut block = lock(&self.block);
        if let Some(outcome) = block.take(self.index) {
            return outcome;
        }
        block.threads.push((self.index, thread::current()));
        let deadline = self.deadline.to_instant(block.timeouts_started_at);
        drop(block);
        loop {
            match deadline {
                None => thread::park(),
                Some(deadline) => thread::park_timeout(deadline.saturating_duration_since(Instant::now())),
            }
            if let Some(outcome) = lock(&self.block).take(self.index) {
                return outcome;
            }
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Err(CallError::Timeout);
            }
        }
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<Answer<T>, CallError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { block, index, deadline } = self.get_mut();
        let mut block = lock(block);
        if let Some(outcome) = block.take(*index) {
            return Poll::Ready(outcome);
        }
        // Replace a timeout with a fixed time, so that a later poll doesn't restart it.
        let at = deadline.to_instant(block.timeouts_started_at);
        *deadline = Deadline::At(at);
        if block.tasks.get_or_insert_default().register(*index, context.waker(), at) {
            Poll::Pending
        } else {
            Poll::Ready(Err(CallError::Timeout))
        }
    }
}

impl<T> fmt::Debug for Pending<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pending").field("is_ready", &self.is_ready()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_of_one_block_time_out_at_their_own_deadlines() {
        let mut promise = Promise::<()>::new();
        let start = Instant::now();
        // The first one outlasts the timer that blocks share.
        let waits = [1_020, 40, 5].map(Duration::from_millis).map(|timeout| {
            let mut call = promise.add(Deadline::At(Some(start + timeout)));
            thread::spawn(move || {
                let outcome = crate::base::sync::block_on(None, |context| Pin::new(&mut call).poll(context));
                assert_eq!((outcome, start.elapsed() >= timeout), (Some(Err(CallError::Timeout)), true));
            })
        });
        waits.into_iter().for_each(|wait| wait.join().expect("it times out"));
    }

    #[test]
    fn each_call_of_a_block_gets_its_own_outcome() {
        let mut promise = Promise::new();
        let [first, second, third, fourth] = [(); 4].map(|()| promise.add(Deadline::After(Duration::MAX)));
        promise.answer(7, ["a"].into_iter());
        assert!(first.is_ready() && !second.is_ready());
        promise.answer(8, ["b"].into_iter());
        promise.fail(1, CallError::Busy);
        assert!(third.is_ready() && !fourth.is_ready());
        drop(promise);
        assert_eq!((second.wait(), first.wait()), (Ok(Answer::new(8, "b")), Ok(Answer::new(7, "a"))));
        assert_eq!(third.wait(), Err(CallError::Busy));
        assert_eq!(fourth.wait(), Err(CallError::interrupted("the service stopped")));
    }
}
