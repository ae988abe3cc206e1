//! Shared helpers: the log, locks that ignore poisoning, polling, and blocking work.

use std::io::{self, Write};
use std::time::{Duration, Instant, SystemTime};

pub(crate) use disruptor_engine::lock;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Writes a line to the log, which is the standard error.
pub(crate) fn log(line: std::fmt::Arguments<'_>) {
    // There is nowhere to report a failure to write the log.
    let _ =
        writeln!(std::io::stderr().lock(), "{} {line}", humantime::format_rfc3339_millis(SystemTime::now()));
}

/// Calls a function that blocks, on the current thread. If that is a worker of a multi-threaded tokio
/// runtime, the worker's other tasks move to another thread, so that they continue meanwhile.
pub(crate) fn run_blocking<T>(call: impl FnOnce() -> T) -> T {
    let is_multi_threaded =
        Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    // `block_in_place` panics in a single-threaded runtime.
    if is_multi_threaded { tokio::task::block_in_place(call) } else { call() }
}

/// Waits until `is_done` returns true, for at most `timeout`. Returns its last result.
pub(crate) async fn poll_until(
    timeout: Duration,
    interval: Duration,
    mut is_done: impl FnMut() -> bool,
) -> bool {
    // The first check usually succeeds, so the clock is read only after it.
    let mut started = None;
    while !is_done() {
        if started.get_or_insert_with(Instant::now).elapsed() >= timeout {
            return false;
        }
        tokio::time::sleep(interval).await;
    }
    true
}

/// Treats `NotFound` as a success, for removing or renaming a file that may not exist.
pub(crate) fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
