//! Timeouts for tests that expire only when nothing makes progress, however busy the machine is.
//!
//! Each wait times out after one minute, but only the time in which the test could make progress counts. The
//! timeout's clock almost stops while threads of the test or of its child processes are waiting for a CPU or
//! for disk I/O.

use std::panic::resume_unwind;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use crate::activity::Activity;

/// A timeout for calls that require one, but should never time out. [`within`] fails a hung test long before
/// this timeout expires.
pub const LONG: Duration = Duration::from_secs(3_600);

/// How long a test may take without progress.
const LIMIT: Duration = Duration::from_secs(60);

/// Reports that this machine can't run a test, which the caller then skips.
///
/// # Panics
/// If `NO_SKIPS` is set, as it is in the CI gate. A test that can't run must fail in that case.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(std::env::var_os("NO_SKIPS").is_none(), "this test can't run, and NO_SKIPS is set: {reason}");
    println!("skipped: {reason}");
}

/// The clock of one wait. Call [`check`](Self::check) repeatedly while you wait.
pub struct Patience {
    limit: Duration,
    counted: Duration,
    looked: Instant,
    /// The activity at the last check. The first reading is delayed, because most waits are short.
    before: Option<Activity>,
}

impl Default for Patience {
    fn default() -> Self {
        Self::new(LIMIT)
    }
}

impl Patience {
    /// Returns a clock with a limit other than one minute.
    pub fn new(limit: Duration) -> Self {
        Self { limit, counted: Duration::ZERO, looked: Instant::now(), before: None }
    }

    /// Returns whether the limit has passed.
    pub fn is_over(&mut self) -> bool {
        let passed = self.looked.elapsed();
        // Sample the threads' activity only occasionally, because that takes about 100 µs.
        let step = self.limit / 60;
        if passed >= step {
            let now = Activity::now();
            // If the process was suspended, it couldn't make progress, so that time must not count.
            if let Some(before) = &self.before {
                self.counted += now.share_of(passed.min(2 * step), before);
            }
            (self.looked, self.before) = (Instant::now(), Some(now));
        }
        self.counted >= self.limit
    }

    /// Does nothing until the limit has passed.
    ///
    /// # Panics
    /// If the limit has passed.
    #[track_caller]
    pub fn check(&mut self, what: &str) {
        assert!(!self.is_over(), "hung: {what}");
    }
}

/// Runs a scenario on a thread of its own and returns its result.
///
/// # Panics
/// If the scenario panics or hangs. A hung scenario's thread is leaked, and the other tests continue.
#[track_caller]
pub fn within<T: Send + 'static>(what: &str, scenario: impl FnOnce() -> T + Send + 'static) -> T {
    within_boxed(what, Box::new(scenario))
}

/// The box keeps the code that starts a thread from being compiled again for each test.
#[track_caller]
fn within_boxed<T: Send + 'static>(what: &str, scenario: Box<dyn FnOnce() -> T + Send>) -> T {
    let (done, finished) = mpsc::channel();
    let thread = thread::spawn(move || {
        // If the scenario hung, the test has already failed, and the receiver is gone.
        _ = done.send(scenario());
    });
    let mut patience = Patience::default();
    loop {
        match finished.recv_timeout(Duration::from_millis(100)) {
            Ok(result) => {
                thread.join().expect("it has sent its result");
                return result;
            }
            Err(RecvTimeoutError::Disconnected) => resume_unwind(thread.join().expect_err("it sent nothing")),
            Err(RecvTimeoutError::Timeout) => patience.check(what),
        }
    }
}

/// Polls a condition until it is true.
///
/// # Panics
/// If nothing makes progress any more.
#[track_caller]
pub fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let mut patience = Patience::default();
    let mut pause = Duration::from_micros(50);
    while !is_so() {
        patience.check(what);
        thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(2));
    }
}

/// Waits until the value in the mutex meets a condition, and returns it locked.
///
/// # Panics
/// If nothing makes progress any more.
#[track_caller]
pub fn wait<'a, T>(
    what: &str,
    mutex: &'a Mutex<T>,
    changed: &Condvar,
    is_so: impl Fn(&T) -> bool,
) -> MutexGuard<'a, T> {
    let mut patience = Patience::default();
    let mut held = mutex.lock().expect("not poisoned");
    while !is_so(&held) {
        if patience.is_over() {
            drop(held);
            panic!("hung: {what}");
        }
        held = changed.wait_timeout(held, Duration::from_millis(100)).expect("not poisoned").0;
    }
    held
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "hung: the end of the world")]
    fn a_wait_without_progress_panics_after_its_limit() {
        let mut patience = Patience::new(Duration::from_millis(60));
        loop {
            patience.check("the end of the world");
            thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    #[should_panic(expected = "a panic of the scenario")]
    fn within_passes_on_a_panic_of_its_scenario() {
        within("a panic", || panic!("a panic of the scenario"));
    }
}
