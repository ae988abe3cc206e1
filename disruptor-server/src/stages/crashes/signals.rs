//! Records which event a thread was handling when that thread ended the process.
//!
//! `abort`, a stack overflow and a failed allocation all raise a signal on the thread that caused them, and
//! `exit` runs its hooks on the calling thread. So during normal operation, a stage only has to set a
//! thread-local variable.
//!
//! The signal handler writes that variable's `Place` to the file `.running`, where the next process finds it.
#![expect(unsafe_code, reason = "the standard library can't install a signal handler")]

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::fs::File;
use std::marker::PhantomData;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Once, OnceLock};
use std::{mem, ptr};

use super::log::{FATAL_OFFSET, Place};

const FATAL_SIGNALS: [c_int; 6] =
    [libc::SIGABRT, libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGFPE, libc::SIGTRAP];

/// The previous action for each signal. Our handler calls that action, so that Rust still reports a stack
/// overflow.
static PREVIOUS: [OnceLock<libc::sigaction>; FATAL_SIGNALS.len()] = [const { OnceLock::new() }; 6];

thread_local! {
    /// A constant initial value and the absence of a destructor make this safe to read in a signal handler.
    static CURRENT: Cell<Option<(RawFd, Place)>> = const { Cell::new(None) };
}

/// While this value is alive, a fatal signal on this thread causes a `Place` to be written to a file. The
/// `PhantomData` borrows the file, and its raw pointer keeps the value on this thread.
pub(super) struct Attribution<'a>(PhantomData<(&'a File, *const ())>);

impl<'a> Attribution<'a> {
    #[inline]
    pub(super) fn new(file: &'a File, place: Place) -> Self {
        enter(file, place);
        Self(PhantomData)
    }
}

impl Drop for Attribution<'_> {
    #[inline]
    fn drop(&mut self) {
        leave();
    }
}

/// Makes a fatal signal on this thread write `place` to `file`, until [`leave`] is called. The file must
/// stay open until then. This is for a caller that can't hold an [`Attribution`] as a guard.
#[inline]
pub(super) fn enter(file: &File, place: Place) {
    CURRENT.set(Some((file.as_raw_fd(), place)));
}

#[inline]
pub(super) fn leave() {
    CURRENT.set(None);
}

/// Makes a fatal signal, or a call of `exit`, record the thread's current `Place`. Only the first call in a
/// process has an effect.
pub(super) fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        for (signal, previous) in FATAL_SIGNALS.into_iter().zip(&PREVIOUS) {
            // SAFETY: all zeros is a valid `sigaction` with an empty mask, and both pointers are valid during
            // the calls. The handler has the signature that `SA_SIGINFO` requires.
            unsafe {
                let mut action: libc::sigaction = mem::zeroed();
                // Read the current action, which `on_signal` passes the signal on to.
                if libc::sigaction(signal, ptr::null(), &mut action) != 0 {
                    continue;
                }
                let _ = previous.set(action);
                action.sa_sigaction = on_signal as *const () as usize;
                // After a stack overflow, only the thread's alternate stack is usable.
                action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
                libc::sigaction(signal, &action, ptr::null_mut());
            }
        }
        // SAFETY: `record` takes no arguments, and doesn't unwind.
        unsafe { libc::atexit(record) };
    });
}

/// Writes what this thread was handling to the file `.running`. It runs in a signal handler, and at `exit`.
extern "C" fn record() {
    let Some((file, place)) = CURRENT.get() else { return };
    let bytes = place.encode();
    // SAFETY: `pwrite` is async-signal-safe, and reads only `bytes`. The caller of `enter` keeps the file
    // open until it calls `leave`.
    unsafe { libc::pwrite(file, bytes.as_ptr().cast(), bytes.len(), FATAL_OFFSET as _) };
}

/// Records a fatal signal, and then passes it on to the action that was installed before.
extern "C" fn on_signal(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t` to a handler that was installed with `SA_SIGINFO`.
    let is_from_kill = cfg!(target_os = "linux") && unsafe { (*info).si_code } == 0;
    // On Linux, the code 0 (`SI_USER`) means that the signal was sent with `kill`, as systemd's watchdog
    // does. Such a signal is delivered to an arbitrary thread, so don't blame this thread's event for it.
    if !is_from_kill {
        record();
    }
    let index = FATAL_SIGNALS.iter().position(|fatal| *fatal == signal);
    let Some(previous) = index.and_then(|index| PREVIOUS[index].get()) else { return };
    type WithInfo = extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);
    // SAFETY: `sigaction` and `raise` are async-signal-safe. Any other value of `sa_sigaction` is a function
    // whose signature `SA_SIGINFO` determines.
    unsafe {
        match previous.sa_sigaction {
            libc::SIG_DFL | libc::SIG_IGN => {
                // There was no handler to call. Restore the previous action and raise the signal again, so
                // that it has the effect that it would have had without this handler.
                libc::sigaction(signal, previous, ptr::null_mut());
                libc::raise(signal);
            }
            handler if previous.sa_flags & libc::SA_SIGINFO != 0 => {
                mem::transmute::<usize, WithInfo>(handler)(signal, info, context);
            }
            handler => mem::transmute::<usize, extern "C" fn(c_int)>(handler)(signal),
        }
    }
}
