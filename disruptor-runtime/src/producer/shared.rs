//! A producer's reference to the pipeline's memory.

use std::ops::Deref;
use std::ptr::NonNull;

use crate::sync::Arc;

/// Like an [`Arc`], but the pointer is to the value itself, not to the reference counts in front of it. A
/// publishing loop then needs only one register to address all fields of the memory.
pub(super) struct Shared<M>(NonNull<M>);

// SAFETY: it does no more than an `Arc`, which is `Send` under the same bounds.
unsafe impl<M: Send + Sync> Send for Shared<M> {}
// SAFETY: as above.
unsafe impl<M: Send + Sync> Sync for Shared<M> {}

impl<M> Shared<M> {
    pub(super) fn new(memory: Arc<M>) -> Self {
        Self(NonNull::new(Arc::into_raw(memory).cast_mut()).expect("no value is at address 0"))
    }

    /// Returns another reference to the memory.
    pub(super) fn arc(&self) -> Arc<M> {
        // SAFETY: the pointer comes from `Arc::into_raw`, and `self` owns a reference count until it is
        // dropped.
        unsafe {
            Arc::increment_strong_count(self.0.as_ptr());
            Arc::from_raw(self.0.as_ptr())
        }
    }
}

impl<M> Deref for Shared<M> {
    type Target = M;

    #[inline(always)]
    fn deref(&self) -> &M {
        // SAFETY: `self` owns a reference count, so the value lives as long as `self`.
        unsafe { self.0.as_ref() }
    }
}

impl<M> Drop for Shared<M> {
    fn drop(&mut self) {
        // SAFETY: the pointer comes from `Arc::into_raw`, and `self` gives back its own reference count,
        // once.
        drop(unsafe { Arc::from_raw(self.0.as_ptr()) });
    }
}
