//! Peak memory of a process.
//!
//! On Linux, a new process starts with its parent's peak memory as its own. This process is large, because it
//! has read all results, and would inflate the measurement. Contenders are therefore started through an
//! intermediate process, `xtask peak`, which is smaller than any contender.

use std::process::Command;
use std::time::Duration;

use crate::process::{Ended, run};

/// The prefix of the error message for a program that timed out.
pub(crate) const OUT_OF_TIME: &str = "out of time";

/// The extra time that `xtask peak` gets beyond its child's timeout.
const GRACE: Duration = Duration::from_secs(10);

/// Runs a command, and returns the largest resident set of its process in bytes.
///
/// # Errors
/// Returns an error if the command fails or doesn't exit within `limit`.
pub(crate) fn peak(command: &Command, limit: Duration) -> Result<u64, String> {
    let program = std::env::current_exe().map_err(|error| format!("xtask can't find itself: {error}"))?;
    let mut small = Command::new(program);
    small.arg("peak").arg(limit.as_secs().max(1).to_string());
    small.arg(command.get_program()).args(command.get_args());
    match run(&mut small, limit + GRACE) {
        Ended::Printed(text) => text.trim().parse().map_err(|_| format!("`xtask peak` printed {text:?}")),
        Ended::OutOfTime => Err(OUT_OF_TIME.to_owned()),
        Ended::Failed(message) => Err(message),
    }
}

/// Implements `xtask peak`, which runs a program as its only child and measures the child's peak memory.
///
/// # Errors
/// Returns an error if the program fails or doesn't exit within `limit`.
pub(crate) fn of_program(program: &str, arguments: &[String], limit: Duration) -> Result<u64, String> {
    match run(Command::new(program).args(arguments), limit) {
        Ended::Printed(_) => of_children(),
        Ended::OutOfTime => Err(format!("{OUT_OF_TIME} after {} s", limit.as_secs())),
        Ended::Failed(message) => Err(message),
    }
}

/// The largest resident set of all children that have ended.
#[cfg(unix)]
fn of_children() -> Result<u64, String> {
    use nix::sys::resource::{UsageWho, getrusage};

    let usage = getrusage(UsageWho::RUSAGE_CHILDREN).map_err(|error| format!("getrusage: {error}"))?;
    // Apple's operating systems report bytes. All others report KiB.
    let unit = if cfg!(target_vendor = "apple") { 1 } else { 1024 };
    Ok(usage.max_rss().unsigned_abs() * unit)
}

#[cfg(not(unix))]
fn of_children() -> Result<u64, String> {
    Err("peak memory can be measured on Unix only".to_owned())
}
