//! Counts what this whole process does, by taking the place of the allocator and of three functions of the C
//! library. The product needs no counters of its own for that, and can't go around them.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{PoisonError, RwLock, RwLockWriteGuard};

use libc::{c_int, c_void};

// Relaxed is enough for these, because they guard no data.
static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);
static SYNCS: AtomicU64 = AtomicU64::new(0);
static READS: AtomicU64 = AtomicU64::new(0);

/// Every sync reads this lock.
static DISK: RwLock<()> = RwLock::new(());

pub(crate) fn allocations() -> u64 {
    ALLOCATIONS.load(Relaxed)
}

pub(crate) fn syncs() -> u64 {
    SYNCS.load(Relaxed)
}

/// Returns how often a socket has delivered data.
pub(crate) fn reads() -> u64 {
    READS.load(Relaxed)
}

/// Returns how often a thread has gone to sleep. A thread that the scheduler interrupts doesn't count.
pub(crate) fn wake_ups() -> u64 {
    // SAFETY: `rusage` consists of integers, for which zero is valid.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is to a `rusage` that nothing else borrows.
    assert_eq!(unsafe { libc::getrusage(libc::RUSAGE_SELF, &raw mut usage) }, 0);
    usage.ru_nvcsw.unsigned_abs()
}

/// Lets no sync return until the result is dropped.
pub(crate) fn hold_syncs() -> RwLockWriteGuard<'static, ()> {
    DISK.write().unwrap_or_else(PoisonError::into_inner)
}

struct Counting;

// SAFETY: every call is passed on unchanged to the system's allocator. The provided `alloc_zeroed` and
// `realloc` call these two methods, so they are counted too.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Relaxed);
        // SAFETY: the caller gives the same guarantees.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: `alloc` got the pointer from `System`, with this layout.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Syncs nothing, because a real disk would put its caller to sleep any number of times.
// SAFETY: it has the signature of the C function that it replaces.
#[unsafe(no_mangle)]
extern "C" fn fdatasync(_: c_int) -> c_int {
    SYNCS.fetch_add(1, Relaxed);
    drop(DISK.read());
    0
}

// SAFETY: it has the signature of the C function that it replaces.
#[unsafe(no_mangle)]
extern "C" fn fsync(file: c_int) -> c_int {
    fdatasync(file)
}

// SAFETY: it has the signature and the behaviour of the C function that it replaces.
#[unsafe(no_mangle)]
unsafe extern "C" fn recv(socket: c_int, buffer: *mut c_void, length: usize, flags: c_int) -> isize {
    let nowhere = std::ptr::null_mut();
    // SAFETY: without an address, `recvfrom` needs only what the caller has guaranteed for `recv`.
    let bytes = unsafe { libc::recvfrom(socket, buffer, length, flags, nowhere, nowhere.cast()) };
    READS.fetch_add((bytes > 0).into(), Relaxed);
    bytes
}
