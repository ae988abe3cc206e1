//! Makes glibc's allocator return freed memory to the OS. By default, each of its many arenas keeps as much
//! memory as it needed at its peak. On other platforms, these functions do nothing.

pub(super) use platform::{configure, trim};

#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "only the C library can release the memory that its allocator keeps")]
mod platform {
    use libc::{M_ARENA_MAX, M_MMAP_THRESHOLD, M_TRIM_THRESHOLD, c_int};

    /// Allocations above this size get their own mapping, which is unmapped when they are freed. The buffers
    /// of ordinary requests and readers are below this size, so they are reused without page faults. A queue
    /// of the default size is above it, so a pipeline that goes idle returns the queue's memory to the OS.
    const MMAP_THRESHOLD_BYTES: c_int = 1280 << 10;

    /// The free memory that an arena may keep at its end.
    const TRIM_THRESHOLD_BYTES: c_int = 16 << 20;

    /// The allocator gets one arena per this many bytes of budget, because an arena can't use another arena's
    /// free memory.
    const ARENA_BYTES: usize = 256 << 20;

    /// Adapts the allocator to the server's memory budget of `limit_bytes`, so that it keeps little freed
    /// memory. A smaller budget gets fewer arenas, which are glibc's separate heaps for concurrent threads.
    /// This affects the whole process.
    pub(in crate::memory) fn configure(limit_bytes: usize) {
        // Never exceed glibc's default limit of eight arenas per CPU.
        let max_arenas = 8 * std::thread::available_parallelism().map_or(1, usize::from);
        let arenas = (limit_bytes / ARENA_BYTES).clamp(1, max_arenas);
        // The budget doesn't count free memory in an arena, so a small budget can afford less of it.
        let part_of_budget = |divisor: usize| c_int::try_from(limit_bytes / divisor).unwrap_or(c_int::MAX);
        let settings = [
            (M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES.min(part_of_budget(128))),
            (M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES.min(part_of_budget(16))),
            (M_ARENA_MAX, c_int::try_from(arenas).unwrap_or(c_int::MAX)),
        ];
        for (parameter, value) in settings {
            // SAFETY: `mallopt` takes no pointers. These parameters only select how later calls obtain memory,
            // and every value that a concurrent call may read is valid.
            unsafe { libc::mallopt(parameter, value) };
        }
    }

    /// Returns all free pages to the operating system.
    pub(in crate::memory) fn trim() {
        // SAFETY: `malloc_trim` takes no pointers, locks each arena, and releases only free memory.
        unsafe { libc::malloc_trim(0) };
    }
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
mod platform {
    pub(in crate::memory) fn configure(_limit_bytes: usize) {}

    pub(in crate::memory) fn trim() {}
}
