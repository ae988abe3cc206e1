//! Makes the connections of a thread take each step together: all their requests enter the log before its sync
//! starts, and all responses are built before the first is sent. A connection that is alone never waits.

use std::cell::Cell;
use std::pin::pin;
use std::task::{Context, Poll};

use disruptor_engine::{Cork, corked};

/// How often a sync waits for one more turn of the other connections, if the last turn has brought requests.
const MAX_TURNS: u32 = 8;

thread_local! {
    /// The number of requests that this thread has started. It is only a hint, because tasks can change threads.
    static REQUESTS: Cell<u32> = const { Cell::new(0) };
}

#[derive(Default)]
pub(super) struct Gather {
    /// The thread's count when this connection last looked at it.
    seen: u32,
    has_company: bool,
    cork: Option<Cork>,
    /// The number of turns for which `cork` has been held.
    turns: u32,
}

impl Gather {
    /// Advances the connection, unless a sync waits for it.
    pub(super) fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        advance: impl FnOnce(&mut Self, &mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if self.cork.is_some() && self.turns < MAX_TURNS && self.look() {
            self.turns += 1;
            wake_after_others(context);
            return Poll::Pending;
        }
        // Dropping the cork lets the sync start.
        self.cork = None;
        let (polled, cork) = corked(|| advance(self, context));
        if cork.is_some() && self.has_company && polled.is_pending() {
            self.cork = cork;
            self.turns = 1;
            wake_after_others(context);
        }
        polled
    }

    pub(super) fn count_request(&mut self) {
        self.has_company = self.look();
        self.seen = self.seen.wrapping_add(1);
        REQUESTS.set(self.seen);
    }

    /// Returns true if the task should let others run first. It is then woken again.
    pub(super) fn gives_way(&self, context: &mut Context<'_>) -> bool {
        if self.has_company {
            wake_after_others(context);
        }
        self.has_company
    }

    /// Returns true if other connections have started requests since the last look.
    fn look(&mut self) -> bool {
        let before = self.seen;
        self.seen = REQUESTS.get();
        self.seen != before
    }
}

/// Wakes the task once the other ready tasks have run and the sockets have been polled, or earlier if the
/// thread is about to block.
fn wake_after_others(context: &mut Context<'_>) {
    let _ = pin!(tokio::task::yield_now()).poll(context);
}
