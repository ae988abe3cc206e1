//! The resource usage of a thread or the process, as Linux reports it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

/// What an agent's thread has used so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct ThreadUsage {
    /// The CPU time.
    pub processor: Duration,
    /// The number of voluntary context switches.
    pub waits: u64,
    /// The number of times the OS preempted the thread. For an agent with a dedicated core, this should
    /// hardly grow.
    pub preemptions: u64,
}

/// What the whole process uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct ProcessUsage {
    /// The CPU time of all threads so far, to the nanosecond.
    pub processor: Duration,
    /// The memory that is in use now, in bytes.
    pub memory: u64,
    /// The number of threads.
    pub threads: u64,
}

/// The files in which Linux describes a thread.
#[derive(Debug, Default)]
pub(crate) struct ThreadFiles(OnceLock<PathBuf>);

impl ThreadFiles {
    /// Records the calling thread as the thread to measure.
    pub(crate) fn measure_current_thread(&self) {
        // `/proc/thread-self` differs for each thread, so resolve it here, for other threads to read the
        // files. The link leads to `PID/task/TID`, relative to `/proc`.
        if let Ok(thread) = fs::read_link("/proc/thread-self") {
            let _ = self.0.set(Path::new("/proc").join(thread));
        }
    }

    /// Returns the thread's usage, or `None` if it has exited or the OS doesn't report it.
    pub(crate) fn read(&self) -> Option<ThreadUsage> {
        let directory = self.0.get()?;
        let status = fs::read_to_string(directory.join("status")).ok()?;
        Some(ThreadUsage {
            processor: processor_time(&directory.join("schedstat"))?,
            waits: field(&status, "voluntary_ctxt_switches")?,
            preemptions: field(&status, "nonvoluntary_ctxt_switches")?,
        })
    }
}

impl ProcessUsage {
    /// Returns this process's usage, or `None` if the OS doesn't report it.
    pub(crate) fn now() -> Option<Self> {
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let threads = fs::read_dir("/proc/self/task").ok()?.flatten();
        // `/proc/self/schedstat` covers only the main thread, so add up all threads that exist now.
        let processor = threads.filter_map(|thread| processor_time(&thread.path().join("schedstat"))).sum();
        // `VmRSS` is in KiB.
        Some(Self { processor, memory: field(&status, "VmRSS")? * 1024, threads: field(&status, "Threads")? })
    }
}

/// Returns the first number of a `schedstat` file: the nanoseconds on a core.
fn processor_time(file: &Path) -> Option<Duration> {
    let text = fs::read_to_string(file).ok()?;
    text.split_whitespace().next()?.parse().ok().map(Duration::from_nanos)
}

/// Returns the number after `name:` in a `status` file.
fn field(status: &str, name: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    value.split_whitespace().next()?.parse().ok()
}
