//! Carries a handler from its stage's thread back to the thread that joins the pipeline.

use crate::sync::{Arc, Mutex, lock};

/// Holds a stage's handler after the stage's thread has ended.
pub(crate) struct Slot<H>(Arc<Mutex<Option<H>>>);

impl<H> Clone for Slot<H> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<H> Slot<H> {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(None)))
    }

    pub(crate) fn put(&self, handler: H) {
        *lock(&self.0) = Some(handler);
    }

    /// Returns the handler.
    ///
    /// # Panics
    /// If the stage's thread has not ended. Only this crate calls the method, and only after the thread has
    /// ended.
    pub(crate) fn take(self) -> H {
        lock(&self.0).take().expect("the thread has ended and left its handler")
    }
}
