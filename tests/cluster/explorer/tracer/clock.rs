//! Lets programs read the virtual clock without a system call, which saves most of their stops.
//!
//! Each process maps two pages that it shares with the tracer: one with code, and one with the time. The
//! functions of its vDSO are overwritten, so that they jump to that code or make a real system call.

use std::arch::global_asm;
use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use nix::libc;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::mman::{MapFlags, ProtFlags, mmap};

use super::tasks::{advance_to, now};

/// What the monotonic clock shows at the start of a run.
pub(super) const UPTIME: Duration = Duration::from_secs(1_000);

const PAGE_BYTES: u64 = 4_096;
const CODE_ADDRESS: u64 = 0x7000_0000;

/// After so many readings a thread makes a system call. So one that spins on the clock lets others run.
const READINGS_PER_TURN: u64 = 32;
const READING_NANOS: u64 = 200;

// `clock_gettime`, for `CLOCK_REALTIME` (0) and `CLOCK_MONOTONIC` (1). The offsets are those of `Page`.
global_asm!(
    ".pushsection .rodata",
    ".globl VIRTUAL_CLOCK_GETTIME",
    "VIRTUAL_CLOCK_GETTIME:",
    "mov ecx, {page}",
    "cmp edi, 1",
    "ja 3f",
    "sub qword ptr [rcx + 16], 1",
    "js 3f",
    "add qword ptr [rcx], {reading}",
    "mov rax, [rcx]",
    "test edi, edi",
    "jnz 2f",
    "add rax, [rcx + 8]",
    "2: xor edx, edx",
    "mov ecx, 1000000000",
    "div rcx",
    "mov [rsi], rax",
    "mov [rsi + 8], rdx",
    "xor eax, eax",
    "ret",
    "3: mov eax, {call}",
    "syscall",
    "ret",
    ".org VIRTUAL_CLOCK_GETTIME + 128",
    ".popsection",
    page = const CODE_ADDRESS + PAGE_BYTES,
    reading = const READING_NANOS,
    call = const libc::SYS_clock_gettime,
);

// SAFETY: the assembly above defines this symbol, and pads it to this size.
unsafe extern "C" {
    safe static VIRTUAL_CLOCK_GETTIME: [u8; 128];
}

/// Accesses are relaxed, because ptrace's stops order them: a thread and the tracer never run at once.
#[repr(C)]
struct Page {
    monotonic_nanos: AtomicU64,
    wall_offset_nanos: AtomicU64,
    readings_left: AtomicU64,
}

pub(super) struct Clock {
    file: File,
    page: &'static Page,
}

impl Clock {
    pub(super) fn new() -> io::Result<Self> {
        let mut file = File::from(memfd_create("clock", MFdFlags::MFD_CLOEXEC)?);
        file.write_all(&VIRTUAL_CLOCK_GETTIME)?;
        file.set_len(2 * PAGE_BYTES)?;
        let length = NonZeroUsize::new(size_of::<Page>()).expect("a page has fields");
        let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: the mapping is new, aligned, within the file and never removed. Any bytes are a `Page`.
        let page = unsafe {
            mmap(None, length, access, MapFlags::MAP_SHARED, &file, PAGE_BYTES as i64)?.cast().as_ref()
        };
        Ok(Self { file, page })
    }

    /// Returns the path at which a program on any host can open the pages, with its NUL.
    pub(super) fn path(&self) -> String {
        format!("/.proc/{}/fd/{}\0", std::process::id(), self.file.as_raw_fd())
    }

    /// Returns the arguments of the `mmap` with which a new program maps both pages.
    pub(super) fn mapping(fd: u64) -> [u64; 6] {
        let access = libc::PROT_READ | libc::PROT_WRITE | libc::PROT_EXEC;
        let flags = libc::MAP_SHARED | libc::MAP_FIXED_NOREPLACE;
        [CODE_ADDRESS, 2 * PAGE_BYTES, access as u64, flags as u64, fd, 0]
    }

    /// Lends the clock to a thread while `run` lets it run.
    pub(super) fn lend<T>(&self, wall_time: Duration, run: impl FnOnce() -> T) -> T {
        let monotonic = UPTIME + now();
        self.page.monotonic_nanos.store(monotonic.as_nanos() as u64, Relaxed);
        self.page.wall_offset_nanos.store((wall_time - monotonic).as_nanos() as u64, Relaxed);
        self.page.readings_left.store(READINGS_PER_TURN, Relaxed);
        let result = run();
        advance_to(Duration::from_nanos(self.page.monotonic_nanos.load(Relaxed)) - UPTIME);
        result
    }
}

/// Machine code that replaces the start of a function in the vDSO.
pub(super) struct Patch {
    pub(super) offset: u64,
    pub(super) code: [u8; 8],
}

pub(super) fn vdso_patches() -> Vec<Patch> {
    // Each begins with `mov eax, VALUE`.
    let code = |value: i64, [x, y, z]: [u8; 3]| {
        let [a, b, c, d] = (value as u32).to_le_bytes();
        [0xb8, a, b, c, d, x, y, z]
    };
    let jump = [0xff, 0xe0, 0x90]; // jmp rax; nop
    let call = [0x0f, 0x05, 0xc3]; // syscall; ret
    let fail = [0x48, 0x98, 0xc3]; // cdqe; ret
    let functions = [
        (c"__vdso_clock_gettime", code(CODE_ADDRESS as i64, jump)),
        (c"__vdso_gettimeofday", code(libc::SYS_gettimeofday, call)),
        (c"__vdso_time", code(libc::SYS_time, call)),
        (c"__vdso_getcpu", code(libc::SYS_getcpu, call)),
        (c"__vdso_getrandom", code((-libc::ENOSYS).into(), fail)),
    ];
    functions
        .into_iter()
        .filter_map(|(name, code)| Some(Patch { offset: vdso_offset(name)?, code }))
        .collect()
}

/// All processes have the same vDSO, so the tracer looks in its own.
fn vdso_offset(function: &CStr) -> Option<u64> {
    // SAFETY: both names end with NUL, the handle is checked, and `RTLD_NOLOAD` runs no code.
    unsafe {
        let vdso = libc::dlopen(c"linux-vdso.so.1".as_ptr(), libc::RTLD_LAZY | libc::RTLD_NOLOAD);
        assert!(!vdso.is_null(), "the C library doesn't know the vDSO");
        (libc::dlsym(vdso, function.as_ptr()) as u64).checked_sub(libc::getauxval(libc::AT_SYSINFO_EHDR))
    }
}
