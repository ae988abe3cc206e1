//! Stops a thread that spins without a system call, because what it waits for can't happen while it runs.
//!
//! The moment of the stop doesn't repeat, but that changes nothing for a thread that only waits. A thread
//! that blocks in the kernel ends the run instead.

use std::io;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use nix::time::clock_getcpuclockid;
use nix::unistd::{Pid, alarm};

/// This is processor time, so a busy machine stops no thread. No honest work between two calls takes so long.
const MAX_TURN_TIME: Duration = Duration::from_secs(2);

/// No call that the tracer allows blocks, and even a busy machine lets the thread run within this time.
const MAX_IDLE_LOOKS: u64 = 30;
const BLOCKED: &str = "explorer: a thread blocks in a system call that the tracer doesn't expect to block\n";

const LOOK_SECONDS: u32 = 1;
const NOBODY: i32 = 0;

// Only the tracer's one thread and its signal handler access these, so they need no ordering.
static PROCESS: AtomicI32 = AtomicI32::new(NOBODY);
static THREAD: AtomicI32 = AtomicI32::new(NOBODY);
/// The process's processor time when the handler first saw this turn, or else 0.
static FIRST_SEEN_NANOS: AtomicU64 = AtomicU64::new(0);
/// The looks at this turn at which that time hadn't grown.
static IDLE_LOOKS: AtomicU64 = AtomicU64::new(0);
static LAST_SEEN_NANOS: AtomicU64 = AtomicU64::new(0);

pub(super) fn start() -> io::Result<()> {
    let action = SigAction::new(SigHandler::Handler(look), SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the handler uses only atomics and system calls, and restores `errno`.
    unsafe { sigaction(Signal::SIGALRM, &action) }?;
    alarm::set(LOOK_SECONDS);
    Ok(())
}

/// The thread gets SIGSTOP if `run` lets it run for too long.
pub(super) fn watch<T>(process: Pid, thread: Pid, run: impl FnOnce() -> T) -> T {
    FIRST_SEEN_NANOS.store(0, Relaxed);
    IDLE_LOOKS.store(0, Relaxed);
    THREAD.store(thread.as_raw(), Relaxed);
    PROCESS.store(process.as_raw(), Relaxed);
    let result = run();
    PROCESS.store(NOBODY, Relaxed);
    result
}

extern "C" fn look(_: i32) {
    let errno = Errno::last_raw();
    alarm::set(LOOK_SECONDS);
    let process = PROCESS.load(Relaxed);
    if process != NOBODY
        && let Ok(used) = clock_getcpuclockid(Pid::from_raw(process)).and_then(|clock| clock.now())
    {
        let used = Duration::from(used);
        let is_idle = LAST_SEEN_NANOS.swap(used.as_nanos() as u64, Relaxed) == used.as_nanos() as u64;
        if is_idle && IDLE_LOOKS.fetch_add(1, Relaxed) == MAX_IDLE_LOOKS {
            // SAFETY: the pointer and the length are those of a constant, and a handler may make both calls.
            unsafe {
                libc::write(libc::STDERR_FILENO, BLOCKED.as_ptr().cast(), BLOCKED.len());
                libc::_exit(2);
            }
        }
        let first_seen = Duration::from_nanos(FIRST_SEEN_NANOS.load(Relaxed));
        if first_seen.is_zero() {
            FIRST_SEEN_NANOS.store(used.as_nanos() as u64, Relaxed);
        } else if used > first_seen + MAX_TURN_TIME {
            // SAFETY: `tgkill` takes only numbers.
            unsafe { libc::syscall(libc::SYS_tgkill, process, THREAD.load(Relaxed), libc::SIGSTOP) };
        }
    }
    Errno::set_raw(errno);
}
