//! Counts the cache misses of a stage's thread, with a counter of the CPU that Linux offers.
//!
//! Counting begins with the first read. A thread with a counter takes longer to switch, above all in a virtual
//! machine, so only those who ask pay for it.

use std::fs::File;
use std::io::Read;
use std::ops::DerefMut;

use crate::sync::{PoisonError, TallyMutex};

/// Something that the kernel counts, as the fields `type` and `config` of `perf_event_open(2)`.
#[derive(Clone, Copy)]
#[cfg_attr(not(all(target_os = "linux", not(miri))), expect(dead_code, reason = "nothing counts"))]
struct PerfEvent {
    kind: u32,
    config: u64,
}

/// `PERF_TYPE_HARDWARE` and `PERF_COUNT_HW_CACHE_MISSES`, which most CPUs count at their last level of cache.
const CACHE_MISSES: PerfEvent = PerfEvent { kind: 0, config: 3 };

/// The counter of the thread that runs one stage.
#[derive(Default)]
pub(crate) struct CacheMisses(TallyMutex<Counter>);

#[derive(Default)]
enum Counter {
    /// The stage has no thread of its own, or the kernel has refused the counter.
    #[default]
    None,
    Unread {
        thread: i32,
    },
    Open(File),
}

impl CacheMisses {
    fn lock(&self) -> impl DerefMut<Target = Counter> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The calling thread runs the stage until it calls [`end`](Self::end). So its id isn't reused meanwhile.
    pub(crate) fn begin(&self) {
        *self.lock() = os::thread_id().map_or(Counter::None, |thread| Counter::Unread { thread });
    }

    pub(crate) fn end(&self) {
        *self.lock() = Counter::None;
    }

    pub(crate) fn read(&self) -> Option<u64> {
        self.read_event(CACHE_MISSES)
    }

    fn read_event(&self, event: PerfEvent) -> Option<u64> {
        let mut counter = self.lock();
        if let Counter::Unread { thread } = *counter {
            *counter = os::open(thread, event).map_or(Counter::None, Counter::Open);
        }
        let Counter::Open(file) = &mut *counter else { return None };
        let mut count = [0; 8];
        file.read_exact(&mut count).ok()?;
        Some(u64::from_ne_bytes(count))
    }
}

#[cfg(all(target_os = "linux", not(miri)))]
mod os {
    use std::fs::{self, File};
    use std::os::fd::FromRawFd;

    use super::PerfEvent;

    /// The first version of `perf_event_attr`, which every later kernel accepts.
    #[repr(C)]
    #[derive(Default)]
    struct Attributes {
        kind: u32,
        size: u32,
        config: u64,
        sampling: [u64; 3],
        flags: u64,
        rest: [u64; 2],
    }

    /// The bit fields `exclude_kernel` and `exclude_hv`. Without them, counting needs a privilege.
    const USER_SPACE_ONLY: u64 = if cfg!(target_endian = "little") { 0b11 << 5 } else { 0b11 << 57 };

    const PERF_FLAG_FD_CLOEXEC: libc::c_ulong = 8;

    pub(super) fn thread_id() -> Option<i32> {
        // SAFETY: the call takes no arguments, and can't fail.
        i32::try_from(unsafe { libc::syscall(libc::SYS_gettid) }).ok()
    }

    /// A filter of system calls may kill the process for this one, as systemd's does by default.
    pub(super) fn is_unfiltered() -> bool {
        let Ok(status) = fs::read_to_string("/proc/thread-self/status") else { return false };
        status.lines().filter_map(|line| line.strip_prefix("Seccomp:")).all(|mode| mode.trim() == "0")
    }

    pub(super) fn open(thread: i32, PerfEvent { kind, config }: PerfEvent) -> Option<File> {
        if !is_unfiltered() {
            return None;
        }
        let size = size_of::<Attributes>() as u32;
        let attributes = Attributes { kind, size, config, flags: USER_SPACE_ONLY, ..Attributes::default() };
        let (any_core, no_group) = (-1, -1);
        // SAFETY: the kernel reads as many bytes of the attributes as their field `size` says. It writes to them
        // only if it finds that size wrong, which is that of its first version.
        let result = unsafe {
            let attributes = &raw const attributes;
            libc::syscall(
                libc::SYS_perf_event_open,
                attributes,
                thread,
                any_core,
                no_group,
                PERF_FLAG_FD_CLOEXEC,
            )
        };
        let descriptor = i32::try_from(result).ok().filter(|descriptor| *descriptor >= 0)?;
        // SAFETY: the descriptor is new, so nothing else owns it.
        Some(unsafe { File::from_raw_fd(descriptor) })
    }
}

#[cfg(not(all(target_os = "linux", not(miri))))]
mod os {
    pub(super) fn thread_id() -> Option<i32> {
        None
    }

    pub(super) fn open(_: i32, _: super::PerfEvent) -> Option<std::fs::File> {
        None
    }
}

#[cfg(all(target_os = "linux", not(miri)))]
#[cfg(test)]
mod tests {
    use super::*;

    /// Most virtual machines have no hardware counters. This one is the kernel's own, and is read the same way.
    const PAGE_FAULTS: PerfEvent = PerfEvent { kind: 1, config: 2 };

    /// The allocator gets fresh pages from the kernel for a block of this size. The block has 32 of the
    /// largest usual pages.
    const TOUCHED_BYTES: usize = 64 << 20;

    #[test]
    fn another_thread_reads_the_counter_of_a_stage_until_that_ends() {
        let counter = CacheMisses::default();
        let read = || std::thread::scope(|scope| scope.spawn(|| counter.read_event(PAGE_FAULTS)).join());
        counter.begin();
        let before = read().expect("it doesn't panic");
        std::hint::black_box(vec![1_u8; TOUCHED_BYTES]);
        let after = read().expect("it doesn't panic");
        let paranoia = std::fs::read_to_string("/proc/sys/kernel/perf_event_paranoid").unwrap_or_default();
        // An emulator may lack the system call.
        let is_implemented = os::open(0, PAGE_FAULTS).is_some()
            || std::io::Error::last_os_error().raw_os_error() != Some(libc::ENOSYS);
        if is_implemented && os::is_unfiltered() && paranoia.trim().parse().is_ok_and(|level: i32| level <= 2)
        {
            let faults = after.expect("the kernel counts") - before.expect("the kernel counts");
            assert!(faults >= 32, "{faults}");
        }
        counter.end();
        assert_eq!(read().expect("it doesn't panic"), None);
    }
}
