//! The system calls that neither the standard library nor `rustix` wraps.

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "calls into the C library")]
mod linux {
    use std::fs::File;
    use std::os::fd::AsRawFd;

    use libc::{c_int, c_long, cpu_set_t, pid_t};

    /// In scheduling calls, this id means the calling thread.
    const THIS_THREAD: pid_t = 0;

    /// From `<asm-generic/fcntl.h>`. The crate `libc` lacks it.
    const F_SETSIG: c_int = 10;

    fn main_thread() -> pid_t {
        rustix::process::getpid().as_raw_nonzero().get()
    }

    fn cores_of(thread: pid_t) -> Option<cpu_set_t> {
        // SAFETY: a set of cores is an array of integers, so zeroes are valid. The size is that of the set.
        unsafe {
            let mut cores: cpu_set_t = std::mem::zeroed();
            (libc::sched_getaffinity(thread, size_of::<cpu_set_t>(), &raw mut cores) == 0).then_some(cores)
        }
    }

    /// Gives the calling thread the cores of the main thread, if it is pinned to one core.
    pub(crate) fn unpin() {
        // SAFETY: the function only reads the set.
        let is_pinned = |cores: cpu_set_t| unsafe { libc::CPU_COUNT(&cores) } == 1;
        if cores_of(THIS_THREAD).is_some_and(is_pinned)
            && let Some(cores) = cores_of(main_thread())
        {
            // SAFETY: the size is that of the set. If the call fails, the thread stays where it is.
            unsafe { libc::sched_setaffinity(THIS_THREAD, size_of::<cpu_set_t>(), &raw const cores) };
        }
    }

    fn has_priority(thread: pid_t) -> bool {
        // SAFETY: the call takes and returns numbers. It is made directly, because musl's wrapper is a stub.
        let policy = unsafe { libc::syscall(libc::SYS_sched_getscheduler, c_long::from(thread)) };
        matches!(policy as c_int & !libc::SCHED_RESET_ON_FORK, libc::SCHED_FIFO | libc::SCHED_RR)
    }

    /// Whether the calling thread has a real-time priority.
    pub(crate) fn is_real_time() -> bool {
        has_priority(THIS_THREAD)
    }

    /// Gives up the calling thread's real-time priority, unless the main thread has one too.
    pub(crate) fn drop_priority() {
        if is_real_time() && !has_priority(main_thread()) {
            // SAFETY: the parameters are integers, so zeroes are valid, and they outlive the call.
            unsafe {
                let parameters: libc::sched_param = std::mem::zeroed();
                libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_OTHER, &raw const parameters);
            }
        }
    }

    /// Whether it is certain that no process has this file open or mapped, except through this descriptor.
    /// Only then does Linux grant a write lease (`fcntl(2)`).
    pub(crate) fn is_only_user(file: &File) -> bool {
        // SAFETY: the descriptor is open, and these commands take a number.
        let set = |command, value: c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, value) } == 0;
        // Opening a leased file sends a signal to the holder. `SIGIO` would end the process, whereas `SIGURG`
        // is ignored by default.
        set(F_SETSIG, libc::SIGURG)
            && set(libc::F_SETLEASE, libc::F_WRLCK)
            && set(libc::F_SETLEASE, libc::F_UNLCK)
    }
}

/// Other systems give stages no real-time priority, and don't tell who has a file open.
#[cfg(not(target_os = "linux"))]
mod other {
    pub(crate) fn unpin() {}

    pub(crate) fn is_real_time() -> bool {
        false
    }

    pub(crate) fn drop_priority() {}

    pub(crate) fn is_only_user(_: &std::fs::File) -> bool {
        false
    }
}

#[cfg(target_os = "linux")]
pub(crate) use linux::{drop_priority, is_only_user, is_real_time, unpin};
#[cfg(not(target_os = "linux"))]
pub(crate) use other::{drop_priority, is_only_user, is_real_time, unpin};
