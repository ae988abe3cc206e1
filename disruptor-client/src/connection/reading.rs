//! What a caller does with a [lent](super::loan) watcher. It takes only plain replies, and leaves all other
//! frames and all timeouts to the connection's thread.

use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::link::Link;
use super::watcher::Watcher;
use super::{Connection, State};

/// Nothing interrupts a caller that reads, so it soon leaves a slow reply to the thread.
const MAX_READING_TIME: Duration = Duration::from_millis(5);

/// A caller's use of the watcher. It gives the watcher back even if a waker panics.
struct Reading<'a> {
    connection: &'a Connection,
    link: Arc<Link>,
    watcher: Option<Box<Watcher>>,
    has_replies: bool,
}

impl Connection {
    /// If the watcher is lent, sends the unsent requests, and reads until the request in `slot` has its
    /// outcome. It may stop earlier, and waits for no longer than `limit`.
    pub(super) fn read_for<'a>(
        &'a self,
        mut state: MutexGuard<'a, State>,
        slot: u32,
        limit: Duration,
    ) -> MutexGuard<'a, State> {
        let State { loan, link: Some(link), .. } = &mut *state else { return state };
        let Some(watcher) = loan.borrow() else { return state };
        let reading =
            Reading { connection: self, link: Arc::clone(link), watcher: Some(watcher), has_replies: false };
        drop(state);
        reading.run(slot, limit.min(MAX_READING_TIME));
        self.state()
    }
}

impl Reading<'_> {
    fn run(mut self, slot: u32, limit: Duration) {
        let began = Instant::now();
        loop {
            if !self.link.try_send(self.connection) {
                self.link.wake(self.connection.state());
            }
            // The watcher reports only new bytes, and the last reader may have left some.
            while let Some(received) = self.link.receive().transpose() {
                if !self.deliver(received, slot) {
                    return;
                }
            }
            let Some(left) = limit.checked_sub(began.elapsed()).filter(|left| !left.is_zero()) else {
                return;
            };
            let polls = self.connection.state().table.has_one_message_at_most();
            if self.watcher.as_mut().expect("it is held until the drop").wait(left, polls).is_err() {
                return;
            }
        }
    }

    /// Stores the replies at the start of a message, and leaves anything else to the thread. Returns whether
    /// to read on.
    fn deliver(&mut self, received: Result<Bytes, tungstenite::Error>, slot: u32) -> bool {
        let (mut reply_bytes, mut waits) = (0, false);
        if let Ok(message) = &received {
            self.connection.update(|state| {
                if state.has_link(&self.link) {
                    reply_bytes = state.table.settle_replies(message);
                    self.has_replies |= reply_bytes > 0;
                    waits = !state.table.has_outcome(slot);
                }
            });
            if reply_bytes == message.len() {
                return waits;
            }
        }
        self.link.put_back(received.map(|message| message.slice(reply_bytes..)));
        self.connection.state().loan.recall();
        false
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        let mut state = self.connection.state();
        if let Some(watcher) = self.watcher.take().filter(|_| state.has_link(&self.link)) {
            state.loan.give_back(watcher, self.has_replies);
        }
    }
}
