//! Shared helpers: locks that ignore poisoning, and the log.

use std::io::Write;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

/// Writes a line to the log, which is the standard error.
pub(crate) fn log(line: std::fmt::Arguments<'_>) {
    // There is nowhere to report a failure to write the log.
    let _ =
        writeln!(std::io::stderr().lock(), "{} {line}", humantime::format_rfc3339_millis(SystemTime::now()));
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
