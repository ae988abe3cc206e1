//! Infers a closure's error type when the closure leaves it unconstrained.
//!
//! `|raw| { out.send(raw)?; Ok(()) }` doesn't determine its error type, because `?` could convert into any
//! type. The macro wraps such an `Ok(())` in `answer(…).disruptor_answer()`. If the error type is
//! unconstrained, the compiler picks the first method below, which sets the type to [`BoxError`]. If the type
//! is already known, the compiler picks the second method.

use crate::sync::Cell;
use std::ops::Deref;

use crate::failure::BoxError;

/// A result whose error type may be unconstrained.
pub struct Answer<R>(Said<R>);

/// A result whose error type is known, and isn't [`BoxError`].
pub struct Said<R>(Cell<Option<R>>);

/// Wraps the last value of a closure.
#[inline(always)]
pub fn answer<R>(result: R) -> Answer<R> {
    Answer(Said(Cell::new(Some(result))))
}

impl<T> Answer<Result<T, BoxError>> {
    /// Returns the result.
    #[inline(always)]
    pub fn disruptor_answer(&self) -> Result<T, BoxError> {
        self.0.disruptor_answer()
    }
}

impl<R> Said<R> {
    /// Returns the result.
    #[inline(always)]
    pub fn disruptor_answer(&self) -> R {
        self.0.take().expect("the expansion asks once")
    }
}

impl<R> Deref for Answer<R> {
    type Target = Said<R>;

    #[inline(always)]
    fn deref(&self) -> &Said<R> {
        &self.0
    }
}
