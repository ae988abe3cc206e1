//! Small helpers for threads and clocks.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::{Context, Poll, Wake};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub(crate) use disruptor_engine::lock;

/// Wakes one thread. If the thread isn't waiting, its next wait returns immediately.
#[derive(Debug, Default)]
pub(crate) struct ThreadWaker {
    is_woken: Mutex<bool>,
    changed: Condvar,
}

impl ThreadWaker {
    pub(crate) fn wake(&self) {
        if !std::mem::replace(&mut *lock(&self.is_woken), true) {
            self.changed.notify_one();
        }
    }

    /// Waits for a wake-up or for the timeout, and consumes the wake-up.
    pub(crate) fn wait(&self, timeout: Duration) {
        let waited = self.changed.wait_timeout_while(lock(&self.is_woken), timeout, |is_woken| !*is_woken);
        let (mut is_woken, _) = waited.unwrap_or_else(PoisonError::into_inner);
        *is_woken = false;
    }
}

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        ThreadWaker::wake(&self);
    }
}

/// Polls on this thread until the result is ready. Returns `None` at the deadline.
pub(crate) fn block_on<T>(
    deadline: Option<Instant>,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    let thread_waker = Arc::<ThreadWaker>::default();
    let task_waker = std::task::Waker::from(Arc::clone(&thread_waker));
    loop {
        if let Poll::Ready(result) = poll(&mut Context::from_waker(&task_waker)) {
            return Some(result);
        }
        let time_left = match deadline {
            None => Duration::MAX,
            Some(deadline) => deadline.checked_duration_since(Instant::now())?,
        };
        thread_waker.wait(time_left);
    }
}

/// Runs the user's code, and turns a panic into a description that starts with "panicked".
#[inline(always)]
pub(crate) fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(describe_panic)
}

#[cold]
fn describe_panic(payload: Box<dyn Any + Send>) -> String {
    match disruptor_pipeline::__private::panic_text(&*payload) {
        Some(text) => format!("panicked: {text}"),
        None => "panicked".to_owned(),
    }
}

/// Converts a time to nanoseconds since 1970. Times outside the range of `u64` are clamped.
pub(crate) fn nanos(time: SystemTime) -> u64 {
    duration_nanos(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}

pub(crate) fn duration_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts nanoseconds since 1970 to a time.
pub(crate) fn time(nanos: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(nanos)
}
