//! Gives a run its own process ids, mounts and network, which all end with it.

use std::io;
use std::path::Path;
use std::{fs, process};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, CpuSet, sched_getaffinity, sched_setaffinity, unshare};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork, getgid, getuid};

/// Where the run mounts its files. Every Linux has this directory, and no program under test is in it.
pub(super) const SCRATCH: &str = "/sys";

const NONE: Option<&str> = None;

/// Returns in the first process of new namespaces. The caller's process exits when that one does.
///
/// The caller must have only one thread. All processes share one core, because only one runs at a time, and
/// waking another core would double the cost of a call. Parallel runs pass different numbers for `lane`.
pub(crate) fn isolate(lane: usize) -> io::Result<()> {
    assert_eq!(fs::read_dir("/proc/self/task")?.count(), 1, "only a single thread can fork safely");
    pin(lane)?;
    let (_, most_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most_files, most_files)?;
    enter()
        .map_err(|error| io::Error::other(format!("can't create namespaces: {error}. Run this as root")))?;
    set_pdeathsig(Signal::SIGKILL)?;
    // SAFETY: the process has one thread, as asserted above.
    if let ForkResult::Parent { child } = unsafe { fork() }? {
        let WaitStatus::Exited(_, code) = waitpid(child, None)? else { process::exit(2) };
        process::exit(code);
    }
    set_pdeathsig(Signal::SIGKILL)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    mount(Some("proc"), "/proc", Some("proc"), MsFlags::empty(), NONE)?;
    mount_memory(Path::new(SCRATCH), "size=1g", MsFlags::empty())
}

fn enter() -> io::Result<()> {
    let (user, group) = (getuid(), getgid());
    if !user.is_root() {
        unshare(CloneFlags::CLONE_NEWUSER)?;
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("0 {user} 1"))?;
        fs::write("/proc/self/gid_map", format!("0 {group} 1"))?;
    }
    Ok(unshare(CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?)
}

fn pin(lane: usize) -> io::Result<()> {
    let allowed = sched_getaffinity(Pid::from_raw(0))?;
    let cores: Vec<_> = (0..CpuSet::count()).filter(|core| allowed.is_set(*core) == Ok(true)).collect();
    let mut one = CpuSet::new();
    one.set(cores[lane % cores.len()])?;
    Ok(sched_setaffinity(Pid::from_raw(0), &one)?)
}

/// Mounts a new tmpfs, whose inode numbers and order of entries are the same in each run.
pub(super) fn mount_memory(directory: &Path, options: &str, flags: MsFlags) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    Ok(mount(Some("memory"), directory, Some("tmpfs"), flags, Some(options))?)
}

/// Makes a file or a directory appear at another path.
pub(super) fn bind(source: &Path, target: &Path) -> io::Result<()> {
    if source.is_dir() {
        fs::create_dir_all(target)?;
    } else {
        fs::write(target, "")?;
    }
    mount(Some(source), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)
        .map_err(|error| io::Error::other(format!("can't mount {}: {error}", source.display())))
}

/// Like [`bind`], for what belongs to the real machine.
pub(super) fn bind_read_only(source: &Path, target: &Path) -> io::Result<()> {
    bind(source, target)?;
    // A user namespace may not clear the other flags. `statvfs` gives them the values that `mount` expects.
    let kept = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let flags = MsFlags::from_bits_truncate(nix::sys::statvfs::statvfs(target)?.flags().bits()) & kept;
    Ok(mount(NONE, target, NONE, flags | MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, NONE)?)
}
