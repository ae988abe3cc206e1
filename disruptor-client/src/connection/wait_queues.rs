//! Threads whose calls travel in one message usually get their replies in one message. They wait in one queue,
//! so that one system call wakes them all.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar};
use std::task::Wake;

/// Its threads wait with the lock of the connection's state.
#[derive(Default)]
pub(super) struct WaitQueue(pub(super) Condvar);

impl Wake for WaitQueue {
    fn wake(self: Arc<Self>) {
        self.0.notify_all();
    }
}

/// The queues are reused, so that a call allocates nothing.
#[derive(Default)]
pub(super) struct WaitQueues {
    /// The oldest first.
    queues: VecDeque<Arc<WaitQueue>>,
    /// Whether the last queue belongs to the next message.
    is_open: bool,
}

impl WaitQueues {
    /// Returns the queue for a request that will be in the next message.
    pub(super) fn join(&mut self) -> Arc<WaitQueue> {
        if !std::mem::replace(&mut self.is_open, true) {
            let unused = self.queues.iter().position(|queue| Arc::strong_count(queue) == 1);
            let queue = unused.and_then(|index| self.queues.remove(index)).unwrap_or_default();
            self.queues.push_back(queue);
        }
        Arc::clone(self.queues.back().expect("there is an open queue"))
    }

    /// Makes later threads wait in another queue.
    pub(super) fn end_message(&mut self) {
        self.is_open = false;
    }
}
