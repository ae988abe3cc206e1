//! Locks on single bytes of a ring's file. They show which process owns each part of the ring, and guard the
//! ring's name and its failure record.
//!
//! The locks belong to the open file (`F_OFD_SETLK`, see `fcntl(2)`). The kernel therefore releases them no
//! matter how the process exits, even while it is still a zombie. A stopped process keeps its locks.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// The byte on which every process that uses the ring holds a read lock.
pub(crate) const MEMBERS: usize = 1 << 30;
/// The byte that a process locks while it links or unlinks the ring's file name.
pub(crate) const NAME: usize = MEMBERS + 1;
/// The byte that a process locks while it records a failure.
pub(crate) const FAILURE: usize = MEMBERS + 2;

/// Takes an exclusive lock on a byte. Returns false if another process has locked it.
pub(crate) fn lock(file: &File, byte: usize) -> io::Result<bool> {
    set(file, byte, libc::F_WRLCK)
}

/// Takes a shared lock on a byte. Returns false if another process holds an exclusive lock. An exclusive lock
/// held by this process is downgraded atomically.
pub(crate) fn share(file: &File, byte: usize) -> io::Result<bool> {
    set(file, byte, libc::F_RDLCK)
}

/// Releases a byte.
pub(crate) fn release(file: &File, byte: usize) {
    // This never fails for an open file.
    let _ = set(file, byte, libc::F_UNLCK);
}

/// Releases every byte. Closing the file isn't enough: while another thread spawns a child process, the child
/// has a copy of the descriptor until it calls `exec`, and the locks last as long as any copy.
pub(crate) fn release_all(file: &File) {
    // A length of 0 means the whole file, also beyond its end.
    let mut everything = libc::flock { l_len: 0, ..range(0, libc::F_UNLCK) };
    // This never fails for an open file.
    let _ = call(file, libc::F_OFD_SETLK, &mut everything);
}

/// The kind of lock held on a byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lock {
    /// By [`lock`].
    Alone,
    /// By [`share`].
    Shared,
}

/// Returns the kind of lock that another process holds on the byte, if any.
pub(crate) fn held(file: &File, byte: usize) -> io::Result<Option<Lock>> {
    let mut range = range(byte, libc::F_WRLCK);
    call(file, libc::F_OFD_GETLK, &mut range)?;
    Ok(match range.l_type.into() {
        libc::F_WRLCK => Some(Lock::Alone),
        libc::F_RDLCK => Some(Lock::Shared),
        _ => None,
    })
}

fn set(file: &File, byte: usize, kind: libc::c_int) -> io::Result<bool> {
    match call(file, libc::F_OFD_SETLK, &mut range(byte, kind)) {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) => Ok(false),
        Err(error) => Err(error),
    }
}

fn range(byte: usize, kind: libc::c_int) -> libc::flock {
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: byte as libc::off_t,
        l_len: 1,
        // OFD locks belong to the open file rather than to a process, so the pid must be 0.
        l_pid: 0,
    }
}

fn call(file: &File, command: libc::c_int, range: &mut libc::flock) -> io::Result<()> {
    // SAFETY: the descriptor is open, and the kernel reads and writes only this range.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut *range) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_is_locked_until_its_file_is_closed() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("locked");
        let open = || {
            File::options().create(true).truncate(false).read(true).write(true).open(&path).expect("it opens")
        };
        let (one, other) = (open(), open());
        assert!(lock(&one, 3).expect("a lock") && lock(&one, 3).expect("the same again"));
        assert!(!lock(&other, 3).expect("an answer") && lock(&other, 4).expect("another byte"));
        let held = |file: &File| held(file, 3).expect("an answer");
        assert_eq!((held(&other), held(&one)), (Some(Lock::Alone), None));
        assert!(share(&one, 3).expect("it changes") && !lock(&other, 3).expect("an answer"));
        assert_eq!(held(&other), Some(Lock::Shared));
        assert!(share(&one, MEMBERS).expect("shared") && share(&other, MEMBERS).expect("shared"));
        assert!(!lock(&one, MEMBERS).expect("an answer"));
        drop(other);
        assert!(lock(&one, MEMBERS).expect("the other has gone"));
        release(&one, 3);
        assert_eq!(held(&open()), None);
    }
}
