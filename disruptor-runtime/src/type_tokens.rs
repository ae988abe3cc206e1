//! Types and sizes of a declaration, as zero-sized values that are passed from one call to the next.

use std::marker::PhantomData;

/// A zero-sized token for a ring of `N` events and `STAGES` stages. The macro passes it to each function that
/// binds a handler, so that an event type inferred from one handler also applies to the other handlers. The
/// token is invariant in `E`, so that all handlers see the same lifetimes in the event type.
pub struct Ring<E, const N: usize, const STAGES: usize>(PhantomData<fn(E) -> E>);

/// The type of the events, which is always [`Send`].
pub struct Events<E>(PhantomData<fn(E) -> E>);

/// Returns a token for the event type, which is either specified or inferred. If the compiler can't infer the
/// type, its error shows the names `event` and `YourType`, which were chosen to guide the user.
#[must_use]
pub fn event<YourType: Event>() -> Events<YourType> {
    Events(PhantomData)
}

/// A type as a zero-sized value.
pub struct Kind<T: ?Sized>(PhantomData<*mut T>);

/// Returns the type of a field that an argument list names.
#[must_use]
pub fn kind<T: ?Sized>() -> Kind<T> {
    Kind(PhantomData)
}

/// Creates a ring of these events.
pub fn ring<E, const N: usize, const STAGES: usize>(_: Events<E>) -> Ring<E, N, STAGES> {
    Ring(PhantomData)
}

impl<E, const N: usize, const STAGES: usize> Ring<E, N, STAGES> {
    /// Returns the type of the ring's events.
    pub fn events(self) -> Events<E> {
        Events(PhantomData)
    }
}

impl<E, const N: usize, const STAGES: usize> Clone for Ring<E, N, STAGES> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<E, const N: usize, const STAGES: usize> Copy for Ring<E, N, STAGES> {}

/// An event that may move between threads.
#[diagnostic::on_unimplemented(
    message = "events go from thread to thread, and `{Self}` is not `Send`",
    label = "not `Send`",
    note = "use types that are `Send` in the event, such as `Arc` instead of `Rc`"
)]
pub trait Event: Send {}

#[diagnostic::do_not_recommend]
impl<E: Send> Event for E {}
