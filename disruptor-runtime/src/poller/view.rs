//! The part of an event that a poller reads: all of it, or one field.

use std::marker::PhantomData;

/// Picks the part of an event that a poller reads.
///
/// # Safety
/// [`part`](Self::part) accesses no memory, and returns a pointer to a part of the event that is valid as
/// long as the event is. The poller's declaration says that it reads this part.
pub unsafe trait View<E>: Send {
    /// The part.
    type Part;

    /// Returns a pointer to the part.
    ///
    /// # Safety
    /// `event` points to an event.
    unsafe fn part(&self, event: *mut E) -> *const Self::Part;
}

/// The whole event.
#[derive(Clone, Copy, Debug, Default)]
pub struct WholeEvent;

// SAFETY: returns the pointer itself.
unsafe impl<E> View<E> for WholeEvent {
    type Part = E;

    #[inline(always)]
    unsafe fn part(&self, event: *mut E) -> *const E {
        event
    }
}

/// One field of an event.
pub struct Field<A, P> {
    project: P,
    field: PhantomData<fn() -> A>,
}

impl<A, P> Field<A, P> {
    /// Creates a view of the field that `project` picks.
    ///
    /// # Safety
    /// `project` picks a field that the poller is declared to read, and accesses no memory.
    pub(super) unsafe fn new(project: P) -> Self {
        Self { project, field: PhantomData }
    }
}

// SAFETY: the caller of `new` guarantees the trait's requirements.
unsafe impl<E, A, P: Fn(*mut E) -> (*const A,) + Send> View<E> for Field<A, P> {
    type Part = A;

    #[inline(always)]
    unsafe fn part(&self, event: *mut E) -> *const A {
        (self.project)(event).0
    }
}
