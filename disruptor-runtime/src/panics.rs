//! User code that may panic while a pipeline ends.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Drops a user value and catches any panic from its destructor, so that shutdown completes.
pub(crate) fn drop_quietly<T>(value: T) {
    quietly(|| drop(value));
}

/// Calls user code. If it panics, this catches the panic and returns `None`.
pub(crate) fn quietly<T>(call: impl FnOnce() -> T) -> Option<T> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(value) => Some(value),
        Err(payload) => {
            // Dropping the payload could panic again.
            std::mem::forget(payload);
            None
        }
    }
}
