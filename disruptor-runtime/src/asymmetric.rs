//! Asymmetric fences. When two threads must see each other's stores, the thread that runs rarely pays the
//! cost of the fences for both.
//!
//! If two threads each store one word and then load the other thread's word, both need a fence between the
//! store and the load (Dekker's pattern). That fence costs a publisher about ten nanoseconds per event. On
//! Linux, the publisher can skip its fence if the other thread calls `membarrier`. This system call makes
//! every running thread of the process execute a fence, at whatever point that thread has reached. See
//! "asymmetric fences" in the C++ paper P1202, and `membarrier(2)`.
//!
//! If the kernel has no `membarrier`, both threads execute ordinary fences. The call may also start failing
//! later, for example when the process enters a sandbox. Publishers then switch to ordinary fences as soon as
//! they see the failure. Until then a publisher may fail to wake a parked thread, so threads park with a
//! timeout from that point on.
//!
//! The end of a stream uses a second pair, [`seen_in_time`] and [`see_all_stores`]. Its frequent side never
//! has a fence, and its rare side waits if the kernel can't help.

use std::time::Duration;

use crate::sync::{Ordering, fence, thread};

/// How long to wait for another CPU's store to become visible. This is very generous: in practice it takes
/// nanoseconds.
pub(crate) const STORE_VISIBILITY_DELAY: Duration = Duration::from_micros(100);

/// Whether the memory model is simulated. There, no time passes and no kernel fences.
const IS_SIMULATED: bool = cfg!(any(miri, disruptor_loom, disruptor_shuttle));

/// Call this between a publication and the check for a close. It costs no instruction.
#[inline(always)]
pub(crate) fn seen_in_time() {
    // Pairs with `see_all_stores`, and with the fence in `end::check`.
    if IS_SIMULATED {
        return fence(Ordering::SeqCst);
    }
    // After `compiler_fence`, LLVM would also reload what no other thread can reach, such as a producer.
    #[cfg(target_arch = "x86_64")]
    // SAFETY: there is no instruction.
    unsafe {
        std::arch::asm!("", options(nostack, preserves_flags));
    }
    // SeqCst: stands for the fence that `see_all_stores` has the kernel execute.
    #[cfg(not(target_arch = "x86_64"))]
    crate::sync::compiler_fence(Ordering::SeqCst);
}

/// Afterwards, for each [`seen_in_time`] of another thread: either this thread sees the stores before it, or
/// the loads after it see this thread's earlier stores.
#[cold]
pub(crate) fn see_all_stores() {
    let is_fenced = heavy_fence() && kernel_fences();
    if !is_fenced && !IS_SIMULATED {
        thread::sleep(STORE_VISIBILITY_DELAY);
    }
}

#[cfg(all(target_os = "linux", not(any(miri, disruptor_loom, disruptor_shuttle))))]
pub(crate) use self::membarrier::{
    heavy_fence, is_refused, kernel_fences, light_fence, register, register_between_processes,
};
#[cfg(not(all(target_os = "linux", not(any(miri, disruptor_loom, disruptor_shuttle)))))]
pub(crate) use self::symmetric::{
    heavy_fence, is_refused, kernel_fences, light_fence, register, register_between_processes,
};

#[cfg(not(all(target_os = "linux", not(any(miri, disruptor_loom, disruptor_shuttle)))))]
mod symmetric {
    use crate::sync::{Ordering, fence};

    /// The fence for the side that runs often.
    #[inline(always)]
    pub(crate) fn light_fence() {
        // Pairs with `heavy_fence`, and with the fence in `Signal::park`.
        fence(Ordering::SeqCst);
    }

    /// Does nothing. Only the `membarrier` implementation has to register with the kernel.
    pub(crate) fn register() {}

    /// Does nothing. Only the `membarrier` implementation has to register with the kernel.
    pub(crate) fn register_between_processes() {}

    /// The fence for the side that runs rarely. Always returns true, because an ordinary fence can't fail.
    pub(crate) fn heavy_fence() -> bool {
        // The fence pairs with the one in `light_fence`.
        fence(Ordering::SeqCst);
        true
    }

    /// Always false: only `membarrier` fences other threads.
    pub(crate) fn kernel_fences() -> bool {
        false
    }

    /// Always false: this fence can't fail.
    pub(crate) fn is_refused() -> bool {
        false
    }
}

#[cfg(all(target_os = "linux", not(any(miri, disruptor_loom, disruptor_shuttle))))]
mod membarrier {
    use crate::sync::compiler_fence;
    use crate::sync::process::{AtomicBool, LazyLock};
    use crate::sync::{Ordering, fence};

    /// Whether the kernel fences on behalf of publishers, so that they don't need to. Set once, before the
    /// first [`heavy_fence`] returns, and cleared if the kernel rejects the call.
    static KERNEL_FENCES: AtomicBool = AtomicBool::new(false);

    /// Whether the kernel accepted the registration and later rejected a `membarrier` call.
    static REFUSED: AtomicBool = AtomicBool::new(false);

    /// Whether the kernel supports `membarrier`. Queried once.
    static REGISTERED: LazyLock<bool> = LazyLock::new(|| {
        let can = call(libc::MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED);
        // Relaxed: a thread that doesn't see this store yet executes its own fence, which is always correct.
        KERNEL_FENCES.store(can, Ordering::Relaxed);
        can
    });

    /// Registers the process for `membarrier`, unless it is already registered. In a multi-threaded process
    /// this takes a few milliseconds, so call it early. Otherwise the first thread that parks would register
    /// while it holds a lock that publishers may need.
    pub(crate) fn register() {
        LazyLock::force(&REGISTERED);
    }

    /// Whether waiters can rely on being woken by publishers in other processes.
    static BETWEEN_PROCESSES: AtomicBool = AtomicBool::new(false);

    /// Like [`register`], for a process whose pipelines have stages or producers in other processes. The
    /// kernel then fences for the publishers of all processes that have called this.
    pub(crate) fn register_between_processes() {
        register();
        if !call(libc::MEMBARRIER_CMD_REGISTER_GLOBAL_EXPEDITED) {
            // Publishers in this process must execute their own fences. Relaxed: as in `REGISTERED`.
            KERNEL_FENCES.store(false, Ordering::Relaxed);
        }
        // Relaxed: the threads that wait for other processes are started after this store.
        BETWEEN_PROCESSES.store(true, Ordering::Relaxed);
    }

    /// The fence for the side that runs often. Instead of a real fence, it only loads a word that hardly ever
    /// changes.
    #[inline(always)]
    pub(crate) fn light_fence() {
        // Pairs with `heavy_fence`, and with the fence in `Signal::park`. A Relaxed flag may choose between
        // two kinds of fence, because both are correct.
        if KERNEL_FENCES.load(Ordering::Relaxed) {
            // The `membarrier` call in `heavy_fence` orders the CPU's accesses. This fence only keeps the
            // compiler from reordering them.
            compiler_fence(Ordering::SeqCst);
        } else {
            fence(Ordering::SeqCst);
        }
    }

    /// The fence for the side that runs rarely. Returns false if the kernel rejected the `membarrier` call,
    /// in which case a publisher may fail to wake this thread. That happens only if the call was forbidden
    /// after registration, for example by a sandbox.
    #[cold]
    pub(crate) fn heavy_fence() -> bool {
        // The fence pairs with the one in `light_fence`.
        fence(Ordering::SeqCst);
        let reached = if BETWEEN_PROCESSES.load(Ordering::Relaxed) {
            call(libc::MEMBARRIER_CMD_GLOBAL_EXPEDITED)
        } else {
            !*REGISTERED || call(libc::MEMBARRIER_CMD_PRIVATE_EXPEDITED)
        };
        if reached {
            return true;
        }
        // Relaxed: it doesn't matter when other threads see this.
        KERNEL_FENCES.store(false, Ordering::Relaxed);
        REFUSED.store(true, Ordering::Relaxed);
        false
    }

    /// True if [`heavy_fence`] makes the other threads execute a fence.
    pub(crate) fn kernel_fences() -> bool {
        KERNEL_FENCES.load(Ordering::Relaxed)
    }

    /// True once the kernel has rejected a fence. Publishers may then miss a parked thread, so no thread may
    /// park without a timeout.
    pub(crate) fn is_refused() -> bool {
        REFUSED.load(Ordering::Relaxed)
    }

    fn call(command: libc::c_int) -> bool {
        // SAFETY: this system call takes three integers, and touches none of our memory.
        unsafe { libc::syscall(libc::SYS_membarrier, command, 0, 0) == 0 }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn heavy_fence_succeeds_once_registered() {
            assert!(heavy_fence());
            assert_eq!(KERNEL_FENCES.load(Ordering::Relaxed), *REGISTERED);
        }
    }
}

#[cfg(test)]
mod tests {
    use crossbeam_utils::CachePadded;

    use super::*;
    use crate::sync::{Arc, AtomicU32, Ordering, thread};

    fn spin_until(word: &AtomicU32, round: u32) {
        let mut polls = 0_u32;
        while word.load(Ordering::Acquire) < round {
            polls += 1;
            if polls.is_multiple_of(1 << 14) {
                thread::yield_now();
            }
        }
    }

    /// Repeats Dekker's handshake many times, and checks that at least one thread always sees the other's
    /// store. On two cores without a fence, both threads miss the store a few times per thousand rounds.
    #[test]
    fn fences_let_at_least_one_of_two_threads_see_the_other() {
        const ROUNDS: u32 = 50_000;
        assert!(heavy_fence());
        let words: Arc<[CachePadded<AtomicU32>; 4]> = Arc::default();
        let theirs = Arc::clone(&words);
        let frequent = thread::spawn(move || {
            let [mine, yours, begin, done] = &*theirs;
            let mut seen = Vec::with_capacity(ROUNDS as usize);
            for round in 1..=ROUNDS {
                spin_until(begin, round);
                mine.store(round, Ordering::Relaxed);
                light_fence();
                seen.push(yours.load(Ordering::Relaxed) == round);
                done.store(round, Ordering::Release);
            }
            seen
        });
        let [yours, mine, begin, done] = &*words;
        let mut seen = Vec::with_capacity(ROUNDS as usize);
        for round in 1..=ROUNDS {
            begin.store(round, Ordering::Release);
            // Waits until the other thread has probably seen the start of this round.
            (0..round % 256).for_each(|_| std::hint::black_box(()));
            mine.store(round, Ordering::Relaxed);
            assert!(heavy_fence());
            seen.push(yours.load(Ordering::Relaxed) == round);
            spin_until(done, round);
        }
        let theirs = frequent.join().expect("no panic");
        let missed = seen.iter().zip(theirs).filter(|(rare, frequent)| !*rare && !frequent).count();
        assert_eq!(missed, 0, "of {ROUNDS} rounds");
    }
}
