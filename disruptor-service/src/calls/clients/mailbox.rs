//! Carries replies from the collector to a connection.

use std::sync::Mutex;
use std::task::{Context, Waker};

use disruptor_journal::Sequence;

use crate::base::sync::lock;
use crate::calls::pending::Answer;

/// A connection's limit on calls in flight also limits its mailbox, so the collector never waits for a
/// client.
pub(crate) struct Mailbox<R>(Mutex<Inner<R>>);

struct Inner<R> {
    /// Each with the number of its call.
    replies: Vec<(u64, Answer<R>)>,
    is_closed: bool,
    waker: Option<Waker>,
}

impl<R> Mailbox<R> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Inner { replies: Vec::new(), is_closed: false, waker: None }))
    }

    /// Stores the replies to consecutive calls. The client has given the first of these calls the number
    /// `first_number`, and the log has it at `first_sequence`.
    pub(crate) fn add(&self, first_number: u64, first_sequence: Sequence, replies: impl Iterator<Item = R>) {
        let answers = (first_sequence..).zip(replies).map(|(sequence, reply)| Answer::new(sequence, reply));
        // `answers` must come first in the `zip`. Otherwise `zip` would advance `first_number..` once more
        // after the last answer, which could overflow.
        let numbered = answers.zip(first_number..).map(|(answer, number)| (number, answer));
        self.change(|inner| inner.replies.extend(numbered));
    }

    /// Ends the connection. Its client must connect again, and resend its unanswered calls.
    pub(crate) fn close(&self) {
        self.change(|inner| inner.is_closed = true);
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.0).is_closed
    }

    /// Changes the mailbox under its lock, and then wakes the connection's task.
    fn change(&self, change: impl FnOnce(&mut Inner<R>)) {
        let mut inner = lock(&self.0);
        change(&mut inner);
        let waker = inner.waker.take();
        drop(inner);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Moves the replies into the list `into`, which must be empty. Registers the task to be woken at the
    /// mailbox's next change. Returns true if the connection is over.
    pub(crate) fn poll_replies(&self, into: &mut Vec<(u64, Answer<R>)>, context: &Context<'_>) -> bool {
        let mut inner = lock(&self.0);
        std::mem::swap(&mut inner.replies, into);
        if let Some(waker) = &mut inner.waker {
            // This clones nothing if both wakers wake the same task.
            waker.clone_from(context.waker());
        } else {
            inner.waker = Some(context.waker().clone());
        }
        inner.is_closed
    }
}
