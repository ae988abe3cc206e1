//! Creates, resets and type-checks the user's events.
//!
//! If the macro generates the event's struct, each field is an `Option`. It begins with the default value of
//! the field's type, or as `None` if that type has no default.

use disruptor_pipeline::__private::{Kind, ReadTogether, kind};
use disruptor_pipeline::HandlerResult;

use crate::base::declaration::Declaration;

/// An event that needs no initial value in the declaration.
#[diagnostic::on_unimplemented(
    message = "the slots have no initial value: `{Self}` is not `Default`",
    note = "derive `Default`, or declare a value: `event: {Self} = value;`"
)]
pub trait DefaultEvent: Default {}

#[diagnostic::do_not_recommend]
impl<E: Default> DefaultEvent for E {}

/// Creates the event of a declaration without an initial value.
#[must_use]
pub fn default_event<E: DefaultEvent>() -> E {
    E::default()
}

/// Returns `part` with a shorter lifetime, so that a handler can't keep the reference after the call. Pass a
/// reference to a local `()` as the first argument: the result lives no longer than that local.
#[inline(always)]
pub fn lend<'call, T>(_: &'call (), part: &'call T) -> &'call T {
    part
}

/// Like [`lend`], for a mutable reference.
#[inline(always)]
pub fn lend_mut<'call, T>(_: &'call (), part: &'call mut T) -> &'call mut T {
    part
}

/// Returns a zero-sized value that stands for a field's type, from which rustc infers a handler's parameter.
#[must_use]
pub fn kind_of<T>(_: &T) -> Kind<T> {
    kind()
}

/// Like `kind_of`, for a field of a generated event, which is wrapped in an `Option`.
#[must_use]
pub fn kind_in<T>(_: &Option<T>) -> Kind<T> {
    kind()
}

/// Returns the value of a field of a generated event.
///
/// # Panics
/// Panics if the field has no value yet.
#[inline]
pub fn filled<T>(field: &mut Option<T>) -> &mut T {
    field.as_mut().expect("the field has no initial value, and hasn't been written")
}

/// Returns the error for a stage that needs an event's `field`, but finds it without a value. That happens
/// for a call that was logged before the service had the stage that fills the field.
///
/// # Errors
/// Always fails.
#[cold]
pub fn not_returned(field: &str) -> HandlerResult {
    Err(format!(
        "the field `{field}` has no value, because the stage that returns it was added after this call: \
         give the field's type a `Default`"
    )
    .into())
}

/// Does nothing, but compiles only if several threads may read the value at the same time.
#[inline(always)]
pub fn read_together<T: ReadTogether>(_: &T) {}

/// Wraps a field of a reused slot, which still holds the value from an earlier call.
#[doc(hidden)]
pub struct Stale<'a, T>(pub &'a mut T);

impl<T: Clone> Stale<'_, T> {
    /// Gives the field its initial value, and returns true. `clone_from` lets a buffer keep its capacity.
    #[inline(always)]
    pub fn disruptor_reset(self, initial: &T) -> bool {
        self.0.clone_from(initial);
        true
    }
}

/// The fallback for a field that isn't `Clone`. rustc prefers the method of `Stale` itself, and picks this
/// one only if that method's bound isn't met.
pub trait NotClone<T>: Sized {
    /// Returns false to say that the field wasn't reset, because its type isn't `Clone`. The caller must then
    /// reset the field in another way, such as by taking it from a new event.
    #[inline(always)]
    fn disruptor_reset(self, _: &T) -> bool {
        false
    }
}

impl<T> NotClone<T> for Stale<'_, T> {}

/// Replaces the event with a new one. Only the input is kept, so that its buffers are reused.
#[inline]
pub fn reset_all<D: Declaration>(event: &mut D::Event) {
    let mut old = std::mem::replace(event, D::event());
    std::mem::swap(D::input(event), D::input(&mut old));
}
