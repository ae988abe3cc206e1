//! Starts background threads, for the journal and the crates that are built on it.
//!
//! A new thread inherits the cores and the priority of its creator. If that is a pinned stage, the two would
//! compete for one core.

use std::io;
use std::sync::mpsc;
use std::thread::{Builder, JoinHandle};

use crate::os;

/// Starts a thread that has [left](leave_stage) the caller's core and real-time priority.
///
/// # Errors
/// The same as [`Builder::spawn`].
pub fn spawn(builder: Builder, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    let (starting, started) = mpsc::channel::<()>();
    let thread = builder.spawn(move || {
        leave_stage();
        drop(starting);
        work();
    })?;
    if os::is_real_time() {
        // A real-time caller keeps its core until it sleeps, so the thread might never get to leave.
        let _ = started.recv();
    }
    Ok(thread)
}

/// Undoes a pinning and a real-time priority that the calling thread has inherited. What the main thread
/// has is kept, because `taskset` and `chrt` mean it for the whole process.
pub fn leave_stage() {
    // Unpin first. Without its priority, the thread may get no more time on the stage's core.
    os::unpin();
    os::drop_priority();
}
