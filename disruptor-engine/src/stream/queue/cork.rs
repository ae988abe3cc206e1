//! Lets a thread that serves many publishers put all their events into one sync, as `TCP_CORK` does for
//! packets.
//!
//! Inside `corked`, an append doesn't wake the journal's thread. It leaves a `Cork` in the thread-local
//! `CORK` instead, and dropping that wakes the thread.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use super::Queue;

thread_local! {
    static IS_CORKED: Cell<bool> = const { Cell::new(false) };
    static CORK: RefCell<Option<Cork>> = const { RefCell::new(None) };
}

/// Starts the sync of a stream's waiting events when it is dropped.
#[must_use = "dropping it starts the sync"]
pub struct Cork(Arc<Queue>);

impl Drop for Cork {
    fn drop(&mut self) {
        self.0.hurry();
    }
}

impl std::fmt::Debug for Cork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cork").finish_non_exhaustive()
    }
}

/// Runs `publish`, and may delay the sync of its events, so that more events can share that sync. `publish`
/// must not wait for its events to be committed.
///
/// Returns the result of `publish`, and a `Cork` that starts the sync when it is dropped. The cork is `None`
/// if no sync was delayed, or if an earlier caller already holds the cork for the same queue.
pub fn corked<T>(publish: impl FnOnce() -> T) -> (T, Option<Cork>) {
    /// Resets the thread's flag and cork, even if `publish` panics.
    struct Scope;

    impl Drop for Scope {
        fn drop(&mut self) {
            IS_CORKED.set(false);
            // `corked` normally takes the cork out of `CORK`, so one is left only if `publish` has panicked.
            // Dropping the cork starts the sync that it has delayed.
            drop(CORK.take());
        }
    }

    let _scope = Scope;
    IS_CORKED.set(true);
    (publish(), CORK.take())
}

/// Tries to delay the queue's sync until a `Cork` is dropped, which works only inside [`corked`]. If this
/// returns false, the caller must start the sync.
#[inline]
pub(super) fn try_delay_sync(queue: &Queue, queue_has_cork: &mut bool) -> bool {
    if !IS_CORKED.get() {
        return false;
    }
    // Dropping the queue's existing cork starts the sync of these events too.
    if *queue_has_cork {
        return true;
    }
    // `CORK` holds the one cork that `corked` will return. Another queue may have filled it already.
    if CORK.with_borrow(Option::is_some) {
        return false;
    }
    // The upgrade fails only if the queue is being dropped.
    let Some(queue) = queue.this.upgrade() else { return false };
    CORK.set(Some(Cork(queue)));
    *queue_has_cork = true;
    true
}
