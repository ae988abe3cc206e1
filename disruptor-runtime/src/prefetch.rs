//! Prefetches cache lines for writing. Other cores have read these lines since the last write, so without a
//! prefetch a store would stall until this core owns the line again.

/// Size of a cache line, in bytes.
pub(crate) const LINE: usize = 64;

/// Tells the core to fetch a cache line for writing.
#[inline(always)]
pub(crate) fn prefetch(at: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: the instruction is a hint. It has no effect that a program could observe, and never faults,
    // whatever the address. This uses inline assembly because the intrinsic compiles to a prefetch for
    // reading, unless the build enables the CPU feature for `prefetchw`.
    unsafe {
        std::arch::asm!("prefetchw [{}]", in(reg) at, options(nostack, preserves_flags, readonly));
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = at;
}

/// Tells the core to fetch a cache line for reading.
#[inline(always)]
pub(crate) fn prefetch_to_read(at: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: the instruction is a hint, as above.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(at.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = at;
}
