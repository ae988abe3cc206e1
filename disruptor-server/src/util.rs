//! Shared helpers: the log, locks that ignore poisoning, and blocking work.

use std::io::{self, Write};
use std::time::SystemTime;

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

/// Treats `NotFound` as a success, for removing or renaming a file that may not exist.
pub(crate) fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
