//! Carries replies from the collector to a connection.

use std::sync::{Mutex, OnceLock};
use std::task::{Context, Waker};

use disruptor_journal::Sequence;

use crate::base::sync::lock;
use crate::calls::pending::Answer;

/// Sends a connection's new replies without blocking. Returns false if its task has to be woken.
#[doc(hidden)]
pub type SendReplies = Box<dyn Fn() -> bool + Send + Sync>;

/// A connection's limit on calls in flight also limits its mailbox, so the collector never waits for a
/// client.
pub(crate) struct Mailbox<R> {
    inner: Mutex<Inner<R>>,
    pub(crate) send: OnceLock<SendReplies>,
}

struct Inner<R> {
    /// Each with the number of its call.
    replies: Vec<(u64, Answer<R>)>,
    is_closed: bool,
    is_abandoned: bool,
    waker: Option<Waker>,
}

impl<R> Mailbox<R> {
    pub(crate) fn new() -> Self {
        let inner =
            Mutex::new(Inner { replies: Vec::new(), is_closed: false, is_abandoned: false, waker: None });
        Self { inner, send: OnceLock::new() }
    }

    /// Stores the replies to consecutive calls. The client has given the first of these calls the number
    /// `first_number`, and the log has it at `first_sequence`. This wakes nobody.
    pub(crate) fn add(&self, first_number: u64, first_sequence: Sequence, replies: impl Iterator<Item = R>) {
        let answers = (first_sequence..).zip(replies).map(|(sequence, reply)| Answer::new(sequence, reply));
        // `answers` must come first in the `zip`. Otherwise `zip` would advance `first_number..` once more
        // after the last answer, which could overflow.
        let numbered = answers.zip(first_number..).map(|(answer, number)| (number, answer));
        let mut inner = lock(&self.inner);
        if inner.is_abandoned {
            drop(inner);
            return numbered.for_each(drop);
        }
        inner.replies.extend(numbered);
    }

    /// Drops all replies from now on, because the connection is gone. The collector has the mailbox until it
    /// has answered the connection's last call.
    pub(crate) fn abandon(&self) {
        let mut inner = lock(&self.inner);
        inner.is_abandoned = true;
        let replies = std::mem::take(&mut inner.replies);
        drop(inner);
        drop(replies);
    }

    /// Ends the connection. Its client must connect again, and resend its unanswered calls.
    pub(crate) fn close(&self) {
        lock(&self.inner).is_closed = true;
        self.wake();
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.inner).is_closed
    }

    /// Sends the new replies from this thread if that is possible, and otherwise wakes the connection's task.
    pub(crate) fn send_or_wake(&self) {
        if !self.send.get().is_some_and(|send| send()) {
            self.wake();
        }
    }

    pub(crate) fn wake(&self) {
        let waker = lock(&self.inner).waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Moves the replies into the list `into`, which must be empty. Registers the task to be woken at the
    /// mailbox's next change. Returns true if the connection is over.
    pub(crate) fn poll_replies(&self, into: &mut Vec<(u64, Answer<R>)>, context: &Context<'_>) -> bool {
        let mut inner = lock(&self.inner);
        std::mem::swap(&mut inner.replies, into);
        // This clones nothing if both wakers wake the same task.
        inner.waker.get_or_insert_with(|| context.waker().clone()).clone_from(context.waker());
        inner.is_closed
    }
}
