//! Runs the code that creates large events on a larger stack.
//!
//! `Frame([0; 4 << 20])` is a value of 4 MiB. Without optimisation, several copies of the value are on the
//! stack before it reaches its slot, but a thread's stack has only 2 to 8 MiB. This module switches to a
//! larger stack, but stays on the caller's thread. The code may therefore borrow from the caller, doesn't
//! have to be `Send`, and sees the caller's thread-local values.

/// Events up to this size fit on the stack of any thread.
const MAX_SMALL_EVENT_BYTES: usize = 64 << 10;

/// Runs `work`, which creates events of type `E`, on a stack with room for several of them.
pub(crate) fn with_room_for<E, R>(work: impl FnOnce() -> R) -> R {
    if size_of::<E>() > MAX_SMALL_EVENT_BYTES { large::on_stack_for(size_of::<E>(), work) } else { work() }
}

// For the platforms where `corosensei` can switch stacks. Miri doesn't support that.
#[cfg(all(any(unix, windows), any(target_arch = "x86_64", target_arch = "aarch64"), not(miri)))]
mod large {
    use corosensei::on_stack;
    use corosensei::stack::DefaultStack;

    /// The stack has room for this many events, plus the size of a main thread's stack.
    const EVENTS: usize = 16;
    const BASE_STACK_BYTES: usize = 8 << 20;

    /// Runs `work` on a new stack. The stack can be generously sized, because the OS only allocates the pages
    /// that are used. If the stack can't be allocated, `work` runs on the caller's stack.
    pub(super) fn on_stack_for<R>(event: usize, work: impl FnOnce() -> R) -> R {
        let stack =
            event.checked_mul(EVENTS).and_then(|bytes| DefaultStack::new(bytes + BASE_STACK_BYTES).ok());
        match stack {
            Some(stack) => on_stack(stack, work),
            None => work(),
        }
    }
}

#[cfg(not(all(any(unix, windows), any(target_arch = "x86_64", target_arch = "aarch64"), not(miri))))]
mod large {
    pub(super) fn on_stack_for<R>(_: usize, work: impl FnOnce() -> R) -> R {
        work()
    }
}
