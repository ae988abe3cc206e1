//! Lets a caller that blocks read the socket itself. That saves a hand-over, and its calls stay on one core.
//!
//! The connection's thread lends the socket's [`Watcher`] once the same caller seems to be the only one that
//! waits. Nobody reads between that caller's waits, so whoever else begins to wait must [recall](Loan::recall)
//! it. The caller takes only plain replies, and leaves all other frames and all timeouts to the thread.

use std::sync::{Arc, MutexGuard};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::link::Link;
use super::watcher::Watcher;
use super::{Connection, State};

/// Callers that take turns, or share the connection with tasks, would pass the watcher back and forth.
const LONE_WAITS_BEFORE_LOAN: u32 = 8;

/// Nothing interrupts a caller that reads, so it soon leaves a slow reply to the thread.
const MAX_READING_TIME: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct Loan {
    /// How many times in a row a caller has blocked while nobody else was waiting.
    lone_waits: u32,
    /// The connection's thread, while it has lent the watcher. It then parks, instead of waiting for the link.
    lender: Option<Thread>,
    /// The lent watcher, unless a caller is using it.
    watcher: Option<Box<Watcher>>,
    is_recalled: bool,
    /// Whether a caller has read replies since the thread last asked.
    has_replies: bool,
}

impl Loan {
    pub(super) fn lender(&self) -> Option<&Thread> {
        self.lender.as_ref()
    }

    /// Lends this thread's watcher, if a caller has waited alone for a while. Nobody may be waiting now.
    pub(super) fn offer(&mut self, watcher: &mut Option<Box<Watcher>>) {
        if self.lone_waits >= LONE_WAITS_BEFORE_LOAN && watcher.is_some() {
            (self.lender, self.watcher) = (Some(thread::current()), watcher.take());
        }
    }

    /// Makes the thread read the socket again, as soon as no caller does.
    #[inline]
    pub(super) fn recall(&mut self) {
        if let Some(lender) = &self.lender
            && !std::mem::replace(&mut self.is_recalled, true)
        {
            lender.unpark();
        }
    }

    /// Ends a loan that was recalled, unless a caller is still reading.
    pub(super) fn take_back(&mut self) -> Option<Box<Watcher>> {
        let watcher = self.watcher.take_if(|_| self.is_recalled)?;
        *self = Self { has_replies: self.has_replies, ..Self::default() };
        Some(watcher)
    }

    pub(super) fn take_has_replies(&mut self) -> bool {
        std::mem::take(&mut self.has_replies)
    }

    pub(super) fn count_wait(&mut self, is_lone: bool) {
        self.lone_waits = if is_lone { self.lone_waits.saturating_add(1) } else { 0 };
    }
}

/// A caller's use of the watcher. It gives the watcher back even if a waker panics.
struct Reading<'a> {
    connection: &'a Connection,
    link: Arc<Link>,
    watcher: Option<Box<Watcher>>,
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
        let Some(watcher) = loan.watcher.take_if(|_| !loan.is_recalled) else { return state };
        let reading = Reading { connection: self, link: Arc::clone(link), watcher: Some(watcher) };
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
    fn deliver(&self, received: Result<Bytes, tungstenite::Error>, slot: u32) -> bool {
        let (mut reply_bytes, mut waits) = (0, false);
        if let Ok(message) = &received {
            self.connection.update(|state| {
                if state.has_link(&self.link) {
                    reply_bytes = state.table.settle_replies(message);
                    state.loan.has_replies |= reply_bytes > 0;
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
        if state.has_link(&self.link) {
            state.loan.watcher = self.watcher.take();
            // The thread may have woken in vain for a recall.
            state.loan.lender.iter().filter(|_| state.loan.is_recalled).for_each(Thread::unpark);
        }
    }
}
