//! Chooses how a stage calls the handler that it is given: as a handler, or as a pointer to one.
//!
//! A trait can't make this choice. Every closure is a handler, and a `&mut` to a closure is both a closure
//! and a pointer to a handler. Two implementations would apply to it, which the compiler rejects as
//! ambiguous. This module uses method resolution instead, which has a fixed order: the compiler tries a type
//! and then its `Deref` target, and picks the first method whose bounds hold. [`handler`] returns a value
//! with a `Deref` chain of four types.

use crate::sync::Cell;
use std::ops::{Deref, DerefMut};

use super::diagnostics::{Handles, HandlesMut, Movable};
use super::indirect::{Pointed, pointed};
use super::per_event::{IsHandler, by_mut, by_ref};
use super::{ByMut, ByRef, Handler, HandlerMut, Ready, Ring, Stage, Unlisted};

/// The first step: the value is a handler.
pub struct Direct<E, H, const N: usize, const STAGES: usize>(Pointer<E, H, N, STAGES>);

/// The second step: the value points to a handler.
pub struct Pointer<E, H, const N: usize, const STAGES: usize>(Storing<E, H, N, STAGES>);

/// The third step: the value is a journal, but can't store these events. The compiler reports that here.
pub struct Storing<E, H, const N: usize, const STAGES: usize>(Other<E, H, N, STAGES>);

/// A handler of all events that implement the journal's `Encode`.
pub trait Stores {}
impl<H: Stores> Stores for &mut H {}

/// No type implements this.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be journaled",
    note = "implement `Encode` for it, or journal one field: `journal(&field, end_of_batch) = \
            journal.stage();`"
)]
pub trait Stored {}

/// The last step: the value is a function, or not a handler at all. In the second case the compiler reports
/// the error here.
pub struct Other<E, H, const N: usize, const STAGES: usize>(Cell<Option<(Ring<E, N, STAGES>, H)>>);

/// Wraps the value that was passed as a stage's handler. A call to `disruptor_by_ref` or `disruptor_by_mut`
/// must follow.
pub fn handler<E, H, const N: usize, const STAGES: usize>(
    ring: Ring<E, N, STAGES>,
    handler: H,
) -> Direct<E, H, N, STAGES> {
    Direct(Pointer(Storing(Other(Cell::new(Some((ring, handler)))))))
}

impl<E, H, const N: usize, const STAGES: usize> Deref for Direct<E, H, N, STAGES> {
    type Target = Pointer<E, H, N, STAGES>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<E, H, const N: usize, const STAGES: usize> Deref for Pointer<E, H, N, STAGES> {
    type Target = Storing<E, H, N, STAGES>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<E, H, const N: usize, const STAGES: usize> Deref for Storing<E, H, N, STAGES> {
    type Target = Other<E, H, N, STAGES>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<E, H: Handler<E>, const N: usize, const STAGES: usize> Direct<E, H, N, STAGES> {
    /// Binds a handler that reads events.
    pub fn disruptor_by_ref<Handling, Moving, HandlingCheck, MovingCheck>(
        &self,
    ) -> Stage<ByRef<Ready<Moving>>>
    where
        H: Handles<E, H, Handling, HandlingCheck> + Movable<Handling, Moving, MovingCheck>,
    {
        let (ring, handler) = self.take();
        by_ref(ring, handler)
    }
}

impl<E, P: DerefMut<Target: Handler<E>>, const N: usize, const STAGES: usize> Pointer<E, P, N, STAGES> {
    /// Binds a pointer to a handler that reads events.
    pub fn disruptor_by_ref<Moving, MovingCheck>(&self) -> Stage<ByRef<Pointed<Moving>>>
    where
        P: Movable<P, Moving, MovingCheck>,
    {
        Stage::new(ByRef::new(pointed(P::pass(self.take().1))))
    }
}

impl<E, H: Stores, const N: usize, const STAGES: usize> Storing<E, H, N, STAGES> {
    /// Doesn't compile.
    pub fn disruptor_by_ref<A>(&self) -> Stage<A>
    where
        E: Stored,
    {
        unreachable!("no event is `Stored`")
    }
}

impl<E, H, const N: usize, const STAGES: usize> Other<E, H, N, STAGES> {
    /// Binds a function without a list.
    pub fn disruptor_by_ref<Access, Form, Moving, MovingCheck>(&self) -> Stage<Moving>
    where
        H: Unlisted<E, Access, Form> + Movable<Stage<H::Apply>, Stage<Moving>, MovingCheck>,
    {
        H::pass(self.take().1.bind())
    }

    /// Binds a function that changes events.
    pub fn disruptor_by_mut<Kind, Handling, Moving, HandlingCheck, MovingCheck>(
        &self,
    ) -> Stage<ByMut<Ready<Moving>, Kind>>
    where
        H: HandlesMut<E, Kind, H, Handling, HandlingCheck> + Movable<Handling, Moving, MovingCheck>,
    {
        let (ring, handler) = self.take();
        by_mut(ring, handler)
    }

    fn take(&self) -> (Ring<E, N, STAGES>, H) {
        self.0.take().expect("the expansion calls one method, once")
    }
}

impl<E, H: HandlerMut<E>, const N: usize, const STAGES: usize> Direct<E, H, N, STAGES> {
    /// Binds a handler that changes events.
    pub fn disruptor_by_mut<Handling, Moving, HandlingCheck, MovingCheck>(
        &self,
    ) -> Stage<ByMut<Ready<Moving>, IsHandler>>
    where
        H: HandlesMut<E, IsHandler, H, Handling, HandlingCheck> + Movable<Handling, Moving, MovingCheck>,
    {
        let (ring, handler) = self.take();
        by_mut(ring, handler)
    }
}

impl<E, P: DerefMut<Target: HandlerMut<E>>, const N: usize, const STAGES: usize> Pointer<E, P, N, STAGES> {
    /// Binds a pointer to a handler that changes events.
    pub fn disruptor_by_mut<Moving, MovingCheck>(&self) -> Stage<ByMut<Pointed<Moving>, IsHandler>>
    where
        P: Movable<P, Moving, MovingCheck>,
    {
        Stage::new(ByMut::new(pointed(P::pass(self.take().1))))
    }
}
