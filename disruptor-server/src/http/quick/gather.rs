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
    /// Whether other connections had started requests when this one started its latest.
    has_company: bool,
    /// Holds the sync back. Dropping it lets the sync start.
    delayed_sync: Option<Cork>,
    /// The number of turns for which that sync has been delayed.
    turns: u32,
}

impl Gather {
    /// Calls `advance`, which serves the connection. While this connection is delaying a sync, it may return
    /// `Pending` instead, so that the other connections get another turn to add their events to that sync.
    pub(super) fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        advance: impl FnOnce(&mut Self, &mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let may_delay_longer = self.delayed_sync.is_some() && self.turns < MAX_TURNS;
        // Another turn is worthwhile only while the others keep starting requests.
        if may_delay_longer && self.have_others_started() {
            self.turns += 1;
            wake_after_others(context);
            return Poll::Pending;
        }
        // Let the delayed sync start, if there is one.
        self.delayed_sync = None;
        self.advance_and_delay_sync(context, advance)
    }

    /// Calls `advance`. If that publishes events and then waits while other connections are active, this
    /// delays the sync of the events, so that the others' events can share it.
    fn advance_and_delay_sync<T>(
        &mut self,
        context: &mut Context<'_>,
        advance: impl FnOnce(&mut Self, &mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        // `corked` holds back the sync of what `advance` publishes, until `delayed_sync` is dropped.
        let (polled, delayed_sync) = corked(|| advance(self, context));
        if delayed_sync.is_some() && self.has_company && polled.is_pending() {
            self.delayed_sync = delayed_sync;
            self.turns = 1;
            wake_after_others(context);
        }
        polled
    }

    /// Counts a request that this connection has started, and notes whether other connections are active.
    pub(super) fn count_request(&mut self) {
        self.has_company = self.have_others_started();
        // That call has set `seen` to the thread's count. Add this request to both, so that it doesn't look
        // like another connection's later.
        self.seen = self.seen.wrapping_add(1);
        REQUESTS.set(self.seen);
    }

    /// Whether the task should return `Pending`, so that the other active connections run first. If so, this
    /// has already scheduled the task's next wake-up.
    pub(super) fn gives_way(&self, context: &mut Context<'_>) -> bool {
        if self.has_company {
            wake_after_others(context);
        }
        self.has_company
    }

    /// Whether other connections have started requests since this one last read the thread's count.
    fn have_others_started(&mut self) -> bool {
        let before = self.seen;
        self.seen = REQUESTS.get();
        self.seen != before
    }
}

/// Wakes the task once the other ready tasks have run and the sockets have been polled, or earlier if the
/// thread is about to block.
fn wake_after_others(context: &mut Context<'_>) {
    // The first poll of `yield_now` schedules exactly that wake-up.
    let _ = pin!(tokio::task::yield_now()).poll(context);
}
