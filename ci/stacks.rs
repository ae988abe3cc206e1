//! Caches thread stacks for a model checker, which allocates and frees a stack for every thread of every run.
//! Without the cache, the checker spends two thirds of its time in the kernel. `ci/loom` loads this library
//! before the C library (`LD_PRELOAD`).
#![crate_type = "cdylib"]

use std::ffi::{CStr, c_char, c_int, c_long, c_void};
use std::mem::transmute;
use std::sync::{LazyLock, Mutex, PoisonError};

type Map = unsafe extern "C" fn(*mut c_void, usize, c_int, c_int, c_int, c_long) -> *mut c_void;
type Unmap = unsafe extern "C" fn(*mut c_void, usize) -> c_int;
type Protect = unsafe extern "C" fn(*mut c_void, usize, c_int) -> c_int;

unsafe extern "C" {
    fn dlsym(handle: *mut c_void, name: *const c_char) -> *mut c_void;
}

/// `RTLD_NEXT`, which makes `dlsym` find the next definition of a function after this library's.
const NEXT: *mut c_void = -1_isize as *mut c_void;
/// The protection and flags with which Linux maps stacks: read and write; private, anonymous, `MAP_STACK`.
const STACK: (c_int, c_int) = (3, 0x2_0022);

/// The C library's own `mmap`, `munmap` and `mprotect`, which this library wraps.
struct Behind {
    map: Map,
    unmap: Unmap,
    protect: Protect,
}

static BEHIND: LazyLock<Behind> = LazyLock::new(|| {
    let next = |name: &CStr| {
        // SAFETY: the name is NUL-terminated.
        let found = unsafe { dlsym(NEXT, name.as_ptr()) };
        assert!(!found.is_null(), "the C library has no {name:?}");
        found
    };
    // SAFETY: each symbol is a function, and is cast to the signature in its manual page.
    unsafe {
        Behind {
            map: transmute::<*mut c_void, Map>(next(c"mmap")),
            unmap: transmute::<*mut c_void, Unmap>(next(c"munmap")),
            protect: transmute::<*mut c_void, Protect>(next(c"mprotect")),
        }
    }
});

/// The address and the length of a mapping.
type Stack = (usize, usize);

/// The stacks of this process, in three lists: without a guard page yet, with a guard page, and free for
/// reuse.
struct Stacks {
    open: Vec<Stack>,
    used: Vec<Stack>,
    free: Vec<Stack>,
}

static STACKS: Mutex<Stacks> = Mutex::new(Stacks { open: Vec::new(), used: Vec::new(), free: Vec::new() });

fn stacks<R>(act: impl FnOnce(&mut Stacks) -> R) -> R {
    act(&mut STACKS.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Moves the last matching stack from one list to the other, and returns its address.
fn moved(from: &mut Vec<Stack>, to: &mut Vec<Stack>, fits: impl Fn(&Stack) -> bool) -> Option<usize> {
    let stack = from.swap_remove(from.iter().rposition(fits)?);
    to.push(stack);
    Some(stack.0)
}

/// # Safety
/// The same as for `mmap(2)`. A reused stack still has its old contents.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mmap(
    at: *mut c_void,
    length: usize,
    protection: c_int,
    flags: c_int,
    file: c_int,
    offset: c_long,
) -> *mut c_void {
    let is_stack = at.is_null() && (protection, flags) == STACK;
    if is_stack
        && let Some(again) = stacks(|all| moved(&mut all.free, &mut all.used, |free| free.1 == length))
    {
        return again as *mut c_void;
    }
    // SAFETY: the caller upholds the requirements of `mmap`.
    let mapped = unsafe { (BEHIND.map)(at, length, protection, flags, file, offset) };
    if is_stack && mapped as isize != -1 {
        stacks(|all| all.open.push((mapped as usize, length)));
    }
    mapped
}

/// # Safety
/// The same as for `mprotect(2)`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mprotect(at: *mut c_void, length: usize, protection: c_int) -> c_int {
    let is_it = |stack: &Stack| stack.0 == at as usize;
    if protection == 0 && stacks(|all| all.used.iter().any(is_it)) {
        // A reused stack already has its guard page.
        return 0;
    }
    // SAFETY: the caller upholds the requirements of `mprotect`.
    let result = unsafe { (BEHIND.protect)(at, length, protection) };
    if protection == 0 && result == 0 {
        stacks(|all| moved(&mut all.open, &mut all.used, is_it));
    }
    result
}

/// # Safety
/// The same as for `munmap(2)`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn munmap(at: *mut c_void, length: usize) -> c_int {
    let stack = (at as usize, length);
    if stacks(|all| moved(&mut all.used, &mut all.free, |used| *used == stack)).is_some() {
        return 0;
    }
    // A mapping of another length or without a guard page isn't a reusable stack.
    stacks(|all| [&mut all.open, &mut all.used].map(|known| known.retain(|known| known.0 != stack.0)));
    // SAFETY: the caller upholds the requirements of `munmap`.
    unsafe { (BEHIND.unmap)(at, length) }
}
