//! The thread that calls the subscribers. There is one per process, started by the first report.

use std::collections::VecDeque;
use std::time::Duration;

use super::message::Message;
use crate::placement::background;
use crate::sync::PoisonError;
use crate::sync::process::{Condvar, Mutex, MutexGuard, thread};

/// How many messages may be queued for a slow subscriber. Further messages are dropped.
const MAX_QUEUED_MESSAGES: usize = 1024;

/// How long [`flush`] waits for a subscriber that delivers nothing.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

static QUEUE: Mutex<Queue> =
    Mutex::new(Queue { waiting: VecDeque::new(), sent: 0, delivered: 0, lost: 0, reporter: None });
static CHANGED: Condvar = Condvar::new();

struct Queue {
    waiting: VecDeque<Message>,
    sent: u64,
    delivered: u64,
    /// The number of messages that were dropped because the queue was full.
    lost: u64,
    /// The thread that delivers, once it has started.
    reporter: Option<thread::ThreadId>,
}

impl Queue {
    fn lock() -> MutexGuard<'static, Self> {
        QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Queues a message. Doesn't call the subscriber, nor wait for it.
pub(super) fn send(message: Message) {
    let mut queue = Queue::lock();
    if queue.reporter.is_none() {
        let started =
            background::spawn(thread::Builder::new().name("disruptor-reports".to_owned()), deliver_all);
        // If the thread doesn't start, this message is lost. Sending the next message retries the start.
        let Ok(reporter) = started else { return };
        queue.reporter = Some(reporter.thread().id());
    }
    if queue.waiting.len() == MAX_QUEUED_MESSAGES {
        queue.lost += 1;
        return;
    }
    queue.waiting.push_back(message);
    queue.sent += 1;
    drop(queue);
    CHANGED.notify_all();
}

/// Waits until all messages sent so far are delivered, or until the subscriber stops making progress.
pub(super) fn flush() {
    let mut queue = Queue::lock();
    if queue.reporter == Some(thread::current().id()) {
        return;
    }
    let last = queue.sent;
    while queue.delivered < last {
        let before = queue.delivered;
        let waited = CHANGED.wait_timeout(queue, FLUSH_TIMEOUT).unwrap_or_else(PoisonError::into_inner);
        queue = waited.0;
        if waited.1.timed_out() && queue.delivered == before {
            return;
        }
    }
}

fn deliver_all() {
    let mut queue = Queue::lock();
    loop {
        let Some(message) = queue.waiting.pop_front() else {
            queue = CHANGED.wait(queue).unwrap_or_else(PoisonError::into_inner);
            continue;
        };
        let lost = std::mem::take(&mut queue.lost);
        // Unlock before calling the subscriber, to avoid a deadlock. The subscriber may wait for a thread
        // that is itself waiting for this lock to queue a report.
        drop(queue);
        message.deliver();
        if lost > 0 {
            message.deliver_loss(lost);
        }
        queue = Queue::lock();
        queue.delivered += 1;
        CHANGED.notify_all();
    }
}
