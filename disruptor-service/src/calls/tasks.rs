//! The tasks that wait for a block of calls, and the one timer that wakes them for their deadlines.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use futures_timer::Delay;
use futures_util::FutureExt;
use futures_util::future::Shared;

use crate::base::sync::lock;

/// Starting a timer wakes the thread of the timers, which costs more than a query. So the blocks of a thread
/// share a timer of this length, and a block starts its own only if a deadline is nearer.
const TICK: Duration = Duration::from_secs(1);

/// With the time at which it ends.
type Timer = (Shared<Delay>, Instant);

thread_local! {
    static SHARED: RefCell<Option<Timer>> = const { RefCell::new(None) };
}

#[derive(Default)]
pub(super) struct Tasks {
    alarm: Arc<Alarm>,
    timer: Option<Shared<Delay>>,
}

#[derive(Default)]
struct Waiting {
    /// By the index of each task's call.
    wakers: Vec<Option<Waker>>,
    /// When the running timer ends, which is no later than the deadline of any task in `wakers`.
    ends_at: Option<Instant>,
}

/// The timer's waker. Each task then looks at its own deadline, and the first one starts the next timer.
#[derive(Default)]
struct Alarm(Mutex<Waiting>);

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        let waiting = std::mem::take(&mut *lock(&self.0));
        waiting.wakers.into_iter().flatten().for_each(Waker::wake);
    }
}

impl Tasks {
    /// Remembers the task that waits for the call `index`, and wakes it by `deadline` at the latest. Returns
    /// false if the deadline has passed.
    pub(super) fn register(&mut self, index: usize, waker: &Waker, deadline: Option<Instant>) -> bool {
        let mut waiting = lock(&self.alarm.0);
        if waiting.wakers.len() <= index {
            waiting.wakers.resize(index + 1, None);
        }
        waiting.wakers[index].get_or_insert_with(|| waker.clone()).clone_from(waker);
        let Some(deadline) = deadline.filter(|deadline| waiting.ends_at.is_none_or(|end| *deadline < end))
        else {
            return true;
        };
        let now = Instant::now();
        if deadline <= now {
            return false;
        }
        let (timer, end) = timer_until(deadline, now);
        waiting.ends_at = Some(end);
        drop(waiting);
        let alarm = Waker::from(Arc::clone(&self.alarm));
        if self.timer.insert(timer).poll_unpin(&mut Context::from_waker(&alarm)).is_ready() {
            alarm.wake();
        }
        true
    }

    /// Returns the wakers of these calls.
    pub(super) fn take(&mut self, calls: Range<usize>) -> Vec<Option<Waker>> {
        let wakers = &mut lock(&self.alarm.0).wakers;
        if calls.start == 0 && calls.end >= wakers.len() {
            return std::mem::take(wakers);
        }
        wakers.iter_mut().take(calls.end).skip(calls.start).map(Option::take).collect()
    }
}

/// Returns a timer that ends at the deadline, or earlier.
fn timer_until(deadline: Instant, now: Instant) -> Timer {
    if deadline - now <= TICK {
        return (Delay::new(deadline - now).shared(), deadline);
    }
    SHARED.with_borrow_mut(|shared| {
        shared.take_if(|(_, end)| *end <= now);
        shared.get_or_insert_with(|| (Delay::new(TICK).shared(), now + TICK)).clone()
    })
}
