//! Passes the leader's [lease](crate::ring::lease) to the effects of a stage process.
//!
//! Only the main process can reach the cluster, so a stage process asks it for each renewal. The answer is
//! the time that the lease had left when the main process answered. The stage process counts that time from
//! before its request, so a late answer can't extend the lease.

use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use crate::base::sync::lock;

/// A channel that any thread can close, which ends the receiver's wait.
pub(crate) struct Queue<T> {
    sender: Mutex<Option<Sender<T>>>,
    receiver: Mutex<Receiver<T>>,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        let (sender, receiver) = channel();
        Self { sender: Mutex::new(Some(sender)), receiver: Mutex::new(receiver) }
    }

    /// Does nothing once the queue is closed.
    pub(crate) fn push(&self, value: T) {
        if let Some(sender) = &*lock(&self.sender) {
            // This can't fail, because `self` has the receiver.
            drop(sender.send(value));
        }
    }

    pub(crate) fn close(&self) {
        *lock(&self.sender) = None;
    }
}

/// In the main process, the requests of one stage process.
pub(crate) type Requests = Queue<()>;

impl Requests {
    /// Calls `answer` with the time left after each renewal, until the queue is closed.
    pub(crate) fn serve(&self, renew: impl Fn() -> Option<Instant>, answer: impl Fn(Option<Duration>)) {
        for () in lock(&self.receiver).iter() {
            let end = renew();
            answer(end.map(|end| end.saturating_duration_since(Instant::now())));
        }
    }
}

/// In a stage process, the answers of the main process. `None` is a refusal.
pub(crate) type Answers = Queue<Option<Duration>>;

impl Answers {
    /// Calls `ask`, waits for the answer, and returns the end of the lease. Returns `None` after a refusal,
    /// or once the queue is closed.
    pub(crate) fn renew(&self, ask: impl FnOnce()) -> Option<Instant> {
        // The lock allows one request at a time, so the next answer belongs to this request.
        let answers = lock(&self.receiver);
        let asked_at = Instant::now();
        ask();
        let time_left = answers.recv().ok()??;
        Some(asked_at + time_left)
    }
}
