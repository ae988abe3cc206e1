//! The limits that the OS sets on a process, and advice for the errors that they cause.

use std::fmt::Display;
use std::fs;
use std::io;
use std::path::Path;

use rustix::io::Errno;

/// The error numbers for too many open files, in the process and on the machine. All Unix systems share them.
const EMFILE: i32 = 24;
const ENFILE: i32 = 23;

/// The error number that Linux returns when it can't create a thread.
const EAGAIN: i32 = 11;

/// The error number that the OS returns when it can't create a memory mapping.
const ENOMEM: i32 = 12;

pub(crate) const DISK_IS_FULL: &str =
    "the disk is full: free some space, or let consumers catch up so that retention can";

/// The error number for a full disk.
const ENOSPC: i32 = 28;

/// The error number of a renaming across file systems. Overlayfs returns it for a directory of a lower layer.
const EXDEV: i32 = 18;

/// What `flock` returns on NFS without a lock service, on Lustre without the option `flock`, and elsewhere.
const NO_LOCKS: [Errno; 3] = [Errno::NOLCK, Errno::NOSYS, Errno::OPNOTSUPP];

/// The space on a stream's disk.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct DiskSpace {
    /// The free space, including the reserve.
    pub free_bytes: u64,
    /// The space that events [leave free](crate::Options::leave_free) on a disk of this size.
    pub reserve_bytes: u64,
}

impl DiskSpace {
    /// Measures the space on the disk that holds a stream's `directory`. `leave_free` is how many bytes the
    /// stream's events must leave free as a reserve. Returns `None` if the OS can't tell.
    #[must_use]
    pub fn measure(directory: &Path, leave_free: u64) -> Option<Self> {
        let system = rustix::fs::statvfs(directory).ok().filter(|system| system.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
        // Limit the reserve to a 32nd of the disk, which matters on a small disk.
        let reserve_bytes = leave_free.min(bytes(system.f_blocks) / 32);
        Some(Self { free_bytes: bytes(system.f_bavail), reserve_bytes })
    }

    /// Whether one and a half times the reserve would still be free after writing these bytes.
    #[must_use]
    pub fn has_room_for(self, bytes: u64) -> bool {
        let margin_bytes = self.reserve_bytes + self.reserve_bytes / 2;
        self.free_bytes >= margin_bytes.saturating_add(bytes)
    }
}

/// A resource that the OS limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Limit {
    /// The open files of the process, including sockets.
    Files,
    /// The threads of the user, the container or the machine.
    Threads,
    /// The memory mappings of the process.
    Mappings,
}

impl Limit {
    /// Returns the limit's value, or `None` if there is no limit or the OS doesn't report it.
    #[must_use]
    pub fn value(self) -> Option<usize> {
        match self {
            Self::Files => soft_limit("Max open files"),
            Self::Mappings => read_number("/proc/sys/vm/max_map_count"),
            Self::Threads => thread_limit(),
        }
    }

    /// Returns the name of the resource.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Files => "open files",
            Self::Threads => "threads",
            Self::Mappings => "memory mappings",
        }
    }

    /// Returns advice on how to raise the limit.
    #[must_use]
    pub fn advice(self) -> &'static str {
        match self {
            Self::Files => "raise `ulimit -Hn`, systemd's `LimitNOFILE` or Docker's `--ulimit nofile`",
            Self::Threads => "raise `ulimit -u`, systemd's `TasksMax` or Docker's `--pids-limit`",
            Self::Mappings => "raise the sysctl `vm.max_map_count`",
        }
    }
}

/// How much of a limited resource the process uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LimitUse {
    /// The resource.
    pub limit: Limit,
    /// The amount in use.
    pub used: usize,
    /// The value of the limit.
    pub max: usize,
}

impl LimitUse {
    /// Measures every limit that the OS reports. The result is empty if the process can't open a file.
    #[must_use]
    pub fn measure() -> Vec<Self> {
        [Limit::Files, Limit::Threads, Limit::Mappings].into_iter().filter_map(Self::measure_one).collect()
    }

    /// Measures how much of one limit the process uses. Returns `None` if the OS doesn't report it.
    fn measure_one(limit: Limit) -> Option<Self> {
        // `/proc` has a directory entry for each open file and each thread, and a line for each mapping.
        let used = match limit {
            Limit::Files => fs::read_dir("/proc/self/fd").ok()?.count(),
            Limit::Threads => fs::read_dir("/proc/self/task").ok()?.count(),
            Limit::Mappings => {
                let maps = fs::read("/proc/self/maps").ok()?;
                maps.iter().filter(|byte| **byte == b'\n').count()
            }
        };
        Some(Self { limit, used, max: limit.value()? })
    }
}

/// Returns advice if this error message comes from a limit of the OS.
///
/// This inspects the message text, because most errors have been converted to strings by the time they get
/// here. The advice is for people, so no decision may depend on it.
#[must_use]
pub fn advice_for(message: &str) -> Option<String> {
    // Whether the message contains the OS's text for this error number.
    let has = |errno| message.contains(&io::Error::from_raw_os_error(errno).to_string());
    let threads = Limit::Threads.advice();
    let mappings = Limit::Mappings.advice();
    if has(EMFILE) {
        Some(format!("the process has reached its limit of open files: {}", Limit::Files.advice()))
    } else if has(ENFILE) {
        Some("the machine has reached its limit of open files: raise the sysctl `fs.file-max`".to_owned())
    } else if has(EAGAIN) && message.contains("thread") {
        // `EAGAIN` alone isn't enough, because a socket's timeout is `EAGAIN` too.
        Some(format!("the OS allows no more threads: {threads}; if these limits are high, {mappings}"))
    } else if has(ENOMEM) {
        Some(format!("the process is out of memory or of memory mappings: add memory, or {mappings}"))
    } else if has(ENOSPC) {
        Some(DISK_IS_FULL.to_owned())
    } else if has(EXDEV) {
        Some(
            "an overlay file system can't move a directory of a lower layer, such as a container's image: \
             copy the data directory to a volume"
                .to_owned(),
        )
    } else if message.contains("cannot lock") && NO_LOCKS.iter().any(|errno| has(errno.raw_os_error())) {
        Some("this file system has no locks: mount it with support for `flock`, or use another".to_owned())
    } else {
        None
    }
}

/// Returns an error's message, followed by advice if the error comes from a limit of the OS.
#[must_use]
pub fn explain(error: &dyn Display) -> String {
    let message = error.to_string();
    // The message has the advice already if it has passed through this function before.
    match advice_for(&message) {
        Some(advice) if !message.contains(&advice) => format!("{message}; {advice}"),
        _ => message,
    }
}

/// Returns the lowest limit on threads: that of the process's cgroup or a parent cgroup, the user's, or the
/// machine's.
fn thread_limit() -> Option<usize> {
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let user_limit = soft_limit("Max processes");
    let machine_limit = read_number("/proc/sys/kernel/threads-max");
    let cgroup_limit = cgroup_thread_limit(Path::new("/sys/fs/cgroup"), &cgroups);
    [cgroup_limit, user_limit, machine_limit].into_iter().flatten().min()
}

/// `cgroups` has a line `ID:CONTROLLERS:PATH` for each hierarchy (`cgroups(7)`). Version 2 names no
/// controllers and is mounted at `root`, and version 1 has a mount for each controller.
fn cgroup_thread_limit(root: &Path, cgroups: &str) -> Option<usize> {
    let limit_of_line = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        if !controllers.split(',').any(|controller| matches!(controller, "" | "pids")) {
            return None;
        }
        // In a container, the path may be the host's, while the files are directly in the mount.
        let cgroups = Path::new(path.trim_start_matches('/')).ancestors();
        cgroups.filter_map(|cgroup| read_number(root.join(controllers).join(cgroup).join("pids.max"))).min()
    };
    cgroups.lines().filter_map(limit_of_line).min()
}

/// Reads a soft limit from `/proc/self/limits`, where it is the first column after the name.
fn soft_limit(name: &str) -> Option<usize> {
    let limits = fs::read_to_string("/proc/self/limits").ok()?;
    limits.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

fn read_number(path: impl AsRef<Path>) -> Option<usize> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[test]
    fn both_versions_of_cgroups_limit_the_threads() {
        let root = tempfile::tempdir().expect("a directory");
        for (cgroup, limit) in [("a", "70"), ("a/b", "max"), ("pids", "50"), ("pids/a", "40")] {
            fs::create_dir_all(root.path().join(cgroup)).expect("created");
            fs::write(root.path().join(cgroup).join("pids.max"), limit).expect("written");
        }
        let limit = |cgroups| cgroup_thread_limit(root.path(), cgroups);
        assert_eq!(limit("0::/a/b\n"), Some(70));
        assert_eq!(limit("7:memory:/a\n3:pids:/a/b\n0::/\n"), Some(40));
        assert_eq!(limit("3:pids:/docker/1234\n"), Some(50));
        assert_eq!(limit("7:memory:/a\n"), None);
    }

    #[test]
    fn a_file_system_without_locks_and_an_overlay_are_named() {
        let failed = |action, errno: Errno| explain(&Error::io(action, "a".as_ref())(errno.into()));
        assert!(failed("lock", Errno::NOLCK).contains("has no locks"));
        assert!(!failed("sync", Errno::NOSYS).contains("has no locks"));
        assert!(failed("move", Errno::XDEV).contains("overlay"));
    }

    #[test]
    fn errors_of_limits_get_their_advice_once_and_other_errors_get_none() {
        let file = |number| Error::io("open", "a".as_ref())(io::Error::from_raw_os_error(number));
        let explained = explain(&file(EMFILE));
        assert!(explained.contains("LimitNOFILE"), "{explained}");
        assert_eq!(explain(&explained), explained);
        assert!(explain(&Error::Thread(io::Error::from_raw_os_error(EAGAIN))).contains("TasksMax"));
        assert!(explain(&file(ENOMEM)).contains("vm.max_map_count"));
        // `EAGAIN` alone must not produce the advice about threads, because a socket timeout has the same
        // error number.
        assert_eq!(advice_for(&file(EAGAIN).to_string()), None);
    }
}
