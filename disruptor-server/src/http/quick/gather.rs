//! Makes the connections of a thread take each step together: all their requests enter the log before its sync
//! starts, and all responses are built before the first is sent. A connection that is alone never waits.
//!
//! A *turn* is one chance for the thread's other ready tasks to run, while this connection's task yields.

use std::cell::Cell;
use std::pin::pin;
use std::task::{Context, Poll};

use disruptor_engine::{Cork, corked};

/// The maximum number of turns for which a sync is delayed. It starts sooner if a turn brings no requests.
const MAX_TURNS: u32 = 8;

thread_local! {
    /// The number of requests that this thread has started. It is only a hint, because tasks can change threads.
    static REQUESTS: Cell<u32> = const { Cell::new(0) };
}

#[derive(Default)]
pub(super) struct Gather {
    /// The value of `REQUESTS` when this connection last read it.
    seen: u32,
    /// Whether other connections had started requests when this one started its latest.
    has_company: bool,
    /// Holds the sync back. Dropping it lets the sync start.
    delayed_sync: Option<Cork>,
    /// The number of turns for which that sync has been delayed.
    turns: u32,
}

impl Gather {
    /// Calls `advance`, which serves the connection. If this connection is delaying a sync of the journal,
    /// this may skip `advance` and yield instead, so that the other connections can add their events to that
    /// sync.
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

    /// Calls `advance`. If it publishes events and returns `Pending`, and other connections are active, the
    /// sync of those events is delayed so that the others' events can share it. The task is woken after the
    /// others have run, and `poll` then decides whether the sync may start.
    fn advance_and_delay_sync<T>(
        &mut self,
        context: &mut Context<'_>,
        advance: impl FnOnce(&mut Self, &mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        // `corked` holds back the sync of what `advance` publishes, until `delayed_sync` is dropped. Unless
        // it is stored below, that happens when this function returns.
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
        // `have_others_started` has set `seen` to the value of `REQUESTS`. Add this request to both, so that
        // it isn't later mistaken for another connection's.
        self.seen = self.seen.wrapping_add(1);
        REQUESTS.set(self.seen);
    }

    /// Whether the task should return `Pending` before it sends its responses, so that the other active
    /// connections can build theirs first. If so, this has already scheduled the task's next wake-up.
    pub(super) fn gives_way(&self, context: &mut Context<'_>) -> bool {
        if self.has_company {
            wake_after_others(context);
        }
        self.has_company
    }

    /// Whether other connections have started requests since the last call. This updates `seen`.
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
