//! Holds a stage's handler, which is either passed in the declaration or created on the stage's own thread.

use crate::panics::drop_quietly;

/// Holds a handler.
pub trait HandlerSlot {
    /// The handler.
    type Handler: ?Sized;
    /// What is returned to the user when the pipeline ends.
    type Back;

    /// True if the slot marks the stage as running in another process.
    const IS_ELSEWHERE: bool = false;

    /// Creates the handler if there is none yet. Called before anything else.
    ///
    /// # Safety
    /// From now on, the slot stays on this thread until it is dropped or has returned the handler.
    unsafe fn make(&mut self);

    /// Returns true if there is a handler. Creating it may have failed.
    fn is_there(&self) -> bool {
        true
    }

    /// Returns the handler.
    fn handler(&mut self) -> &mut Self::Handler;

    /// Returns the value that the user gets when the pipeline ends, and drops everything else.
    fn give_back(self) -> Self::Back;
}

/// A handler that was passed directly in the declaration.
#[derive(Clone)]
pub struct Ready<H>(H);

/// Wraps a handler.
pub fn given<H>(handler: H) -> Ready<H> {
    Ready(handler)
}

impl<H> HandlerSlot for Ready<H> {
    type Handler = H;
    type Back = H;

    unsafe fn make(&mut self) {}

    #[inline(always)]
    fn handler(&mut self) -> &mut H {
        &mut self.0
    }

    fn give_back(self) -> H {
        self.0
    }
}

/// A handler that is created on the stage's thread and stays there, so it doesn't have to be `Send`.
pub struct Lazy<F, H> {
    factory: Option<F>,
    made: Option<H>,
}

// SAFETY: it contains no `H` before `make`, and the caller of `make` keeps it on one thread from then on.
unsafe impl<F: Send, H> Send for Lazy<F, H> {}

/// Wraps a function that makes a handler.
pub fn made<H, F>(factory: F) -> Lazy<F, H> {
    Lazy { factory: Some(factory), made: None }
}

/// Clones only the factory, for use by another worker. A handler that has already been created isn't cloned.
impl<F: Clone, H> Clone for Lazy<F, H> {
    fn clone(&self) -> Self {
        Self { factory: self.factory.clone(), made: None }
    }
}

impl<H, F: FnOnce() -> H> HandlerSlot for Lazy<F, H> {
    type Handler = H;
    type Back = ();

    unsafe fn make(&mut self) {
        self.made = self.factory.take().map(|factory| factory());
    }

    fn is_there(&self) -> bool {
        self.made.is_some()
    }

    #[inline(always)]
    fn handler(&mut self) -> &mut H {
        self.made.as_mut().expect("the handler is made before it is used")
    }

    fn give_back(self) {
        // Dropping the handler runs its destructor, which may panic. Catch that panic, so that the thread can
        // still end its other stages.
        drop_quietly(self);
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn lazy_makes_what_is_not_send_on_its_own_thread() {
        let mut slot = made(|| Rc::new(7));
        let seen = std::thread::spawn(move || {
            // SAFETY: it stays on this thread.
            unsafe { slot.make() };
            let seen = **slot.handler();
            slot.give_back();
            seen
        });
        assert_eq!(seen.join().expect("no panic"), 7);
    }
}
