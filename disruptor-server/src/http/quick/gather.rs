//! Makes the connections of a thread take each step together: all their requests enter the log before its sync
//! starts, and all responses are built before the first is sent. A connection that is alone never waits.

use std::cell::Cell;
use std::pin::pin;
use std::task::{Context, Poll};

use disruptor_engine::{Cork, corked};

/// The maximum number of turns for which a sync is delayed. It starts sooner if a turn brings no requests.
const MAX_TURNS: u32 = 8;

thread_local! {
    /// The number of requests that this thread has started. It is only a hint, because tasks can change threads.
    static THREAD_REQUESTS: Cell<u32> = const { Cell::new(0) };
}

#[derive(Default)]
pub(super) struct Gather {
    /// The value of `THREAD_REQUESTS` when this connection last read it.
    last_seen_count: u32,
    /// Whether other connections had started requests when this one started its latest.
    are_others_active: bool,
    /// Holds the sync back. Dropping it lets the sync start.
    delayed_sync: Option<Cork>,
    /// The number of turns for which that sync has been delayed. In a turn, this task yields once to the
    /// thread's other ready tasks.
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
        // Yielding pays only while the other connections keep starting requests.
        let started = THREAD_REQUESTS.get();
        if self.delayed_sync.is_some()
            && self.turns < MAX_TURNS
            && std::mem::replace(&mut self.last_seen_count, started) != started
        {
            self.turns += 1;
            wake_after_others(context);
            return Poll::Pending;
        }
        self.delayed_sync = None;
        let (polled, delayed_sync) = corked(|| advance(self, context));
        // If other connections are active, delay the sync of the new events, so that one sync serves all.
        if delayed_sync.is_some() && polled.is_pending() && self.are_others_active {
            // Keep the guard while the other connections get their first turn. `poll` drops it later.
            self.delayed_sync = delayed_sync;
            self.turns = 1;
            wake_after_others(context);
        }
        polled
    }

    /// Counts a request that this connection has started, and notes whether other connections are active.
    pub(super) fn count_request(&mut self) {
        let thread_requests = THREAD_REQUESTS.get();
        self.are_others_active = thread_requests != self.last_seen_count;
        // Add this request to both counts, so that it isn't later mistaken for another connection's.
        self.last_seen_count = thread_requests.wrapping_add(1);
        THREAD_REQUESTS.set(self.last_seen_count);
    }

    /// Whether the task should return `Pending` before it sends its responses, so that the other active
    /// connections can build theirs first. If so, this has already scheduled the task's next wake-up.
    pub(super) fn yield_if_others_active(&self, context: &mut Context<'_>) -> bool {
        if self.are_others_active {
            wake_after_others(context);
        }
        self.are_others_active
    }
}

/// Wakes the task once the other ready tasks have run and the sockets have been polled, or earlier if the
/// thread is about to block.
fn wake_after_others(context: &mut Context<'_>) {
    // The first poll of `yield_now` schedules exactly that wake-up.
    let _ = pin!(tokio::task::yield_now()).poll(context);
}
