//! Lets a caller that blocks read the socket itself. That saves a hand-over, and its calls stay on one core.
//!
//! The connection's thread lends the socket's [`Watcher`] once the same caller seems to be the only one that
//! waits. Nobody reads between that caller's waits, so whoever else begins to wait must
//! [recall](Loan::recall) it.

use std::thread::{self, Thread};

use super::watcher::Watcher;

/// Callers that take turns, or share the connection with tasks, would pass the watcher back and forth.
const LONE_WAITS_BEFORE_LOAN: u32 = 8;

#[derive(Default)]
pub(super) struct Loan {
    /// How many times in a row a caller has blocked while nobody else was waiting.
    lone_waits: u32,
    /// The connection's thread, while it has lent the watcher. It then parks, instead of waiting for the
    /// link.
    lender: Option<Thread>,
    /// The lent watcher, unless a caller is using it.
    watcher: Option<Box<Watcher>>,
    is_recalled: bool,
    /// Whether the thread looks at the table again after a nap, without being woken.
    pub(super) is_napping: bool,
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

    /// Whether a new call can stay unsent until its caller's next wait, or the end of the thread's nap. A
    /// caller that is waiting already wouldn't send it.
    #[inline]
    pub(super) fn sends_soon(&self) -> bool {
        self.is_napping && self.watcher.is_some()
    }

    /// Ends a loan that was recalled, unless a caller is still reading.
    pub(super) fn take_back(&mut self) -> Option<Box<Watcher>> {
        let watcher = self.watcher.take_if(|_| self.is_recalled)?;
        *self = Self { has_replies: self.has_replies, ..Self::default() };
        Some(watcher)
    }

    /// Returns the lent watcher for a caller, who must [give it back](Self::give_back).
    #[inline]
    pub(super) fn borrow(&mut self) -> Option<Box<Watcher>> {
        self.watcher.take_if(|_| !self.is_recalled)
    }

    pub(super) fn give_back(&mut self, watcher: Box<Watcher>, has_replies: bool) {
        self.watcher = Some(watcher);
        self.has_replies |= has_replies;
        // The thread may have woken in vain for a recall.
        self.lender.iter().filter(|_| self.is_recalled).for_each(Thread::unpark);
    }

    pub(super) fn take_has_replies(&mut self) -> bool {
        std::mem::take(&mut self.has_replies)
    }

    pub(super) fn count_wait(&mut self, is_lone: bool) {
        self.lone_waits = if is_lone { self.lone_waits.saturating_add(1) } else { 0 };
    }
}
