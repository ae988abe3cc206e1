//! The system calls that neither the standard library nor `rustix` wraps.

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "calls into the C library")]
mod linux {
    use std::fs::File;
    use std::os::fd::AsRawFd;

    use libc::c_int;

    /// From `<asm-generic/fcntl.h>`. The crate `libc` lacks it.
    const F_SETSIG: c_int = 10;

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

/// Other systems don't tell who has a file open.
#[cfg(not(target_os = "linux"))]
mod other {
    pub(crate) fn is_only_user(_: &std::fs::File) -> bool {
        false
    }
}

#[cfg(target_os = "linux")]
pub(crate) use linux::is_only_user;
#[cfg(not(target_os = "linux"))]
pub(crate) use other::is_only_user;
