//! Background threads, of this crate and of those that are built on it.
//!
//! A new thread inherits the cores and the priority of its creator. If that is a pinned stage, the two would
//! compete for one core.

use std::io;

use super::Machine;
use super::system::{Allowed, is_real_time, main_mask, make_ordinary, mask, set_mask};
use crate::sync::OnceLock;
use crate::sync::process::{mpsc, thread};

// These are set once this crate has pinned a thread, or given it a priority. Until then, a single core or a
// priority may come from `taskset` or `chrt`, which mean it for the whole process.
pub(super) static HAS_PINNED: OnceLock<()> = OnceLock::new();
pub(super) static HAS_PRIORITISED: OnceLock<()> = OnceLock::new();

/// Starts a thread that has [left](leave_stage) the caller's core and real-time priority.
///
/// # Errors
/// The same as for the builder's `spawn`.
pub fn spawn(
    builder: thread::Builder,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<thread::JoinHandle<()>> {
    let (starting, started) = mpsc::channel::<()>();
    let thread = builder.spawn(move || {
        leave_stage();
        drop(starting);
        work();
    })?;
    if is_real_time() {
        // A real-time caller keeps its core until it sleeps, so the thread might never get to leave.
        let _ = started.recv();
    }
    Ok(thread)
}

/// Lets the calling thread run on the shared cores if it is pinned, and gives up a stage's priority.
pub fn leave_stage() {
    // The core comes first. Without its priority, the thread may get no more time on the stage's core.
    if mask().is_some_and(|mask| mask.len() == 1)
        && let Some(shared) = shared_cores()
    {
        // If the OS refuses, the thread keeps its affinity.
        set_mask(&shared);
    }
    if HAS_PRIORITISED.get().is_some() && is_real_time() {
        make_ordinary();
    }
}

/// Returns the cores of the main thread or, if that may be pinned itself, all that aren't isolated.
fn shared_cores() -> Option<Vec<usize>> {
    main_mask().filter(|mask| mask.len() > 1).or_else(|| {
        HAS_PINNED.get()?;
        let machine = Machine::this();
        let is_shared = |core: &usize| machine.core(*core).is_some_and(|core| !core.isolated);
        Some(Allowed::now().usable(&machine).into_iter().filter(is_shared).collect())
    })
}
