//! Copies an event with its padding.

/// Copies `bytes` bytes, of which some may be padding. In the copy, all bytes count as initialized.
///
/// In Rust, padding is uninitialized, and reading it as a number is undefined behavior. That rule doesn't
/// apply to inline assembly, so this function uses assembly for the copy.
///
/// # Safety
/// `from` is valid for reads and `to` for writes of `bytes` bytes, and they don't overlap.
#[inline]
pub(super) unsafe fn copy(from: *const u8, to: *mut u8, bytes: usize) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: the caller guarantees that the memory can be read and written, and nothing else changes.
    unsafe {
        std::arch::asm!(
            "rep movsb",
            inout("rcx") bytes => _,
            inout("rsi") from => _,
            inout("rdi") to => _,
            options(nostack, preserves_flags)
        );
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: as above.
    unsafe {
        std::arch::asm!(
            "2:",
            "cbz {left}, 3f",
            "ldrb {byte:w}, [{from}], #1",
            "strb {byte:w}, [{to}], #1",
            "sub {left}, {left}, #1",
            "b 2b",
            "3:",
            left = inout(reg) bytes => _,
            from = inout(reg) from => _,
            to = inout(reg) to => _,
            byte = out(reg) _,
            options(nostack, preserves_flags)
        );
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    compile_error!("write down how this processor copies bytes");
}
