//! Handlers that are called for each event.

use std::marker::PhantomData;

use super::apply::{Bound, for_each, handler_slot_in};
use super::diagnostics::{Handles, HandlesMut, Movable, MovableFactory, Returned};
use super::outcome::Verdict;
use super::{
    Apply, Failed, HandleMut, Handler, HandlerMut, HandlerSlot, Lazy, Outcome, Ready, Stage, given, made,
};
use crate::Sequence;
use crate::failure::BoxError;
use crate::type_tokens::{Events, Ring};

/// A stage without an argument list. Its handler gets `(&event, sequence, end_of_batch)`.
#[derive(Clone)]
pub struct ByRef<K>(K);

/// Binds a [`Handler`]. If other threads may read the same events, [`shared`](super::shared) checks that they
/// can.
pub fn by_ref<
    Event,
    HandlerType,
    Handling,
    Moving,
    HandlingCheck,
    MovingCheck,
    const N: usize,
    const STAGES: usize,
>(
    _: Ring<Event, N, STAGES>,
    handler: HandlerType,
) -> Stage<ByRef<Ready<Moving>>>
where
    HandlerType:
        Handles<Event, HandlerType, Handling, HandlingCheck> + Movable<Handling, Moving, MovingCheck>,
{
    Stage::new(ByRef(given(<HandlerType as Movable<_, _, _>>::pass(
        <HandlerType as Handles<_, _, _, _>>::pass(handler),
    ))))
}

/// Binds a closure. This function's signature lets the compiler infer the closure's parameter types.
pub fn by_ref_fn<
    Event,
    HandlerType,
    Output,
    Moving,
    Returning,
    MovingCheck,
    ReturningCheck,
    const N: usize,
    const STAGES: usize,
>(
    _: Ring<Event, N, STAGES>,
    handler: HandlerType,
) -> Stage<ByRef<Ready<Returning>>>
where
    HandlerType: FnMut(&Event, Sequence, bool) -> Output + Movable<HandlerType, Moving, MovingCheck>,
    Output: Returned<Moving, Returning, ReturningCheck>,
{
    Stage::new(ByRef(given(Output::pass(HandlerType::pass(handler)))))
}

/// Binds a [`Handler`] that is created on the stage's thread.
pub fn by_ref_made<
    Event,
    HandlerType,
    Factory,
    Handling,
    Moving,
    HandlingCheck,
    MovingCheck,
    const N: usize,
    const STAGES: usize,
>(
    _: Ring<Event, N, STAGES>,
    factory: Factory,
) -> Stage<ByRef<Moving>>
where
    Factory: FnOnce() -> HandlerType + MovableFactory<Handling, Moving, MovingCheck>,
    HandlerType: Handles<Event, Lazy<Factory, HandlerType>, Handling, HandlingCheck>,
{
    Stage::new(ByRef(Factory::pass(HandlerType::pass(made(factory)))))
}

/// Binds a closure that is created on the stage's thread. This function's signature lets the compiler infer
/// the closure's parameter types.
pub fn by_ref_fn_made<
    Event,
    HandlerType,
    Output,
    Factory,
    Moving,
    Returning,
    MovingCheck,
    ReturningCheck,
    const N: usize,
    const STAGES: usize,
>(
    _: Ring<Event, N, STAGES>,
    factory: Factory,
) -> Stage<ByRef<Returning>>
where
    Factory: FnOnce() -> HandlerType + MovableFactory<Lazy<Factory, HandlerType>, Moving, MovingCheck>,
    HandlerType: FnMut(&Event, Sequence, bool) -> Output,
    Output: Returned<Moving, Returning, ReturningCheck>,
{
    Stage::new(ByRef(Output::pass(Factory::pass(made(factory)))))
}

impl<K> ByRef<K> {
    /// Creates a stage that calls the handler in this slot with whole events.
    pub(crate) fn new(slot: K) -> Self {
        Self(slot)
    }
}

impl<K: HandlerSlot> Bound for ByRef<K> {
    handler_slot_in!(0);
}

// SAFETY: this creates only a shared reference to each event. A stage without an argument list is declared to
// read the whole event.
unsafe impl<E, K: HandlerSlot<Handler: Handler<E>, Back: Send> + Send> Apply<E> for ByRef<K> {
    const ATOMIC_BATCHES: bool = true;

    #[inline(always)]
    fn may_withhold(&mut self) -> bool {
        self.0.handler().may_withhold()
    }

    fn is_elsewhere(&mut self) -> bool {
        self.0.is_there() && self.0.handler().is_elsewhere()
    }

    fn start(&mut self) {
        self.0.handler().on_start();
    }

    #[inline(always)]
    fn batch_start(&mut self, size: usize, backlog: usize) {
        self.0.handler().on_batch_start(size, backlog);
    }

    #[inline(always)]
    unsafe fn apply(
        &mut self,
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        let handler = self.0.handler();
        // SAFETY: the events are valid, and nobody writes to them during the call.
        unsafe {
            for_each(events, first, closes, at, |event, sequence, end| handler.handle(&*event, sequence, end))
        }
    }

    fn timeout(&mut self, next: Sequence) {
        self.0.handler().on_timeout(next);
    }

    fn stop(&mut self) {
        self.0.handler().on_stop();
    }
}

/// A stage with an argument list: `project` picks the listed parts of the event, and `call` calls the handler
/// with them.
#[derive(Clone)]
pub struct Each<K, P, C, const COMMITS: bool> {
    slot: K,
    project: P,
    call: C,
}

/// Wraps the function that selects the handler's arguments from an event. This separate call makes the
/// compiler infer that function's type before it checks the handler. If the handler doesn't match, the error
/// can then name the argument types.
pub fn project<E, T, P: Fn(*mut E) -> T, const N: usize, const STAGES: usize>(
    ring: Ring<E, N, STAGES>,
    project: P,
) -> (Events<E>, P) {
    (ring.events(), project)
}

/// Binds a handler to its argument list.
///
/// # Safety
/// `project` and `call` read and write only those parts of the event that the stage declares.
pub unsafe fn each<E, K, R, P, T, C>(
    _: Events<E>,
    project: P,
    slot: K,
    call: C,
) -> Stage<Each<K, P, C, false>>
where
    K: HandlerSlot,
    P: Fn(*mut E) -> T,
    C: FnMut(&mut K::Handler, T, Sequence, bool) -> R,
    R: Outcome,
{
    Stage::new(Each { slot, project, call })
}

/// Binds a handler to an argument list with `end_of_batch`.
///
/// # Safety
/// The same as for [`each`].
pub unsafe fn each_committing<E, K, R, P, T, C>(
    _: Events<E>,
    project: P,
    slot: K,
    call: C,
) -> Stage<Each<K, P, C, true>>
where
    K: HandlerSlot,
    P: Fn(*mut E) -> T,
    C: FnMut(&mut K::Handler, T, Sequence, bool) -> R,
    R: Outcome,
{
    Stage::new(Each { slot, project, call })
}

impl<K: HandlerSlot, P, C, const COMMITS: bool> Bound for Each<K, P, C, COMMITS> {
    handler_slot_in!(slot);
}

// SAFETY: the caller of `each` guarantees that `project` and `call` access only the declared parts of the
// event.
unsafe impl<E, K, R, P, T, C, const COMMITS: bool> Apply<E> for Each<K, P, C, COMMITS>
where
    K: HandlerSlot<Back: Send> + Send,
    P: Fn(*mut E) -> T + Send,
    C: FnMut(&mut K::Handler, T, Sequence, bool) -> R + Send,
    R: Outcome,
{
    const ATOMIC_BATCHES: bool = COMMITS;

    #[inline(always)]
    fn may_withhold(&mut self) -> bool {
        R::may_withhold()
    }

    fn is_elsewhere(&mut self) -> bool {
        K::IS_ELSEWHERE || R::is_elsewhere()
    }

    #[inline(always)]
    unsafe fn apply(
        &mut self,
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        let Self { slot, project, call } = self;
        let handler = slot.handler();
        let handle = |event, sequence, end| call(handler, project(event), sequence, end).into_verdict();
        // SAFETY: the events are valid, and during the call nobody else uses the listed parts in a way that
        // conflicts.
        unsafe { for_each(events, first, closes, at, handle) }
    }
}

/// A stage declared with `(&mut *)` alone and given as a value: a function of `&mut event`, or a
/// [`HandlerMut`].
pub struct ByMut<K, Kind>(K, PhantomData<fn() -> Kind>);

/// Binds a function of `&mut event`, or a [`HandlerMut`].
pub fn by_mut<
    Event,
    HandlerType,
    Kind,
    Handling,
    Moving,
    HandlingCheck,
    MovingCheck,
    const N: usize,
    const STAGES: usize,
>(
    _: Ring<Event, N, STAGES>,
    handler: HandlerType,
) -> Stage<ByMut<Ready<Moving>, Kind>>
where
    HandlerType: HandlesMut<Event, Kind, HandlerType, Handling, HandlingCheck>
        + Movable<Handling, Moving, MovingCheck>,
{
    let handler = <HandlerType as HandlesMut<_, _, _, _, _>>::pass(handler);
    Stage::new(ByMut(given(<HandlerType as Movable<_, _, _>>::pass(handler)), PhantomData))
}

/// Like [`by_mut`], for a function or handler that is created on the stage's thread.
pub fn by_mut_made<
    Event,
    HandlerType,
    Factory,
    Kind,
    Handling,
    Moving,
    HandlingCheck,
    MovingCheck,
    const N: usize,
    const STAGES: usize,
>(
    _: Ring<Event, N, STAGES>,
    factory: Factory,
) -> Stage<ByMut<Moving, Kind>>
where
    Factory: FnOnce() -> HandlerType + MovableFactory<Handling, Moving, MovingCheck>,
    HandlerType: HandlesMut<Event, Kind, Lazy<Factory, HandlerType>, Handling, HandlingCheck>,
{
    Stage::new(ByMut(Factory::pass(HandlerType::pass(made(factory))), PhantomData))
}

impl<K: Clone, Kind> Clone for ByMut<K, Kind> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), PhantomData)
    }
}

impl<K, Kind> ByMut<K, Kind> {
    /// Creates a stage that calls the handler in this slot with whole events, which it may change.
    pub(crate) fn new(slot: K) -> Self {
        Self(slot, PhantomData)
    }
}

impl<K: HandlerSlot, Kind> Bound for ByMut<K, Kind> {
    handler_slot_in!(0);
}

/// Marks a handler that is a function.
pub enum IsFunction {}
/// Marks a handler that is a [`HandlerMut`].
pub enum IsHandler {}

impl<E, R: Outcome, F: FnMut(&mut E) -> R> HandleMut<E, IsFunction> for F {
    #[inline(always)]
    fn may_withhold(&self) -> bool {
        R::may_withhold()
    }

    fn is_elsewhere(&self) -> bool {
        R::is_elsewhere()
    }

    #[inline(always)]
    fn event(&mut self, event: &mut E, _: Sequence, _: bool) -> Result<Verdict, BoxError> {
        self(event).into_verdict()
    }
}

impl<E, H: HandlerMut<E> + ?Sized> HandleMut<E, IsHandler> for H {
    fn is_elsewhere(&self) -> bool {
        HandlerMut::is_elsewhere(self)
    }

    fn start(&mut self) {
        self.on_start();
    }

    #[inline(always)]
    fn batch_start(&mut self, size: usize, backlog: usize) {
        self.on_batch_start(size, backlog);
    }

    #[inline(always)]
    fn event(&mut self, event: &mut E, sequence: Sequence, end_of_batch: bool) -> Result<Verdict, BoxError> {
        self.on_event(event, sequence, end_of_batch)?;
        Ok(Verdict::of(self.releases(), self.withholds()))
    }

    fn timeout(&mut self, next: Sequence) {
        self.on_timeout(next);
    }

    fn stop(&mut self) {
        self.on_stop();
    }
}

// SAFETY: makes an exclusive reference to each event, as `(&mut *)` declares.
unsafe impl<E, Kind, K: HandlerSlot<Handler: HandleMut<E, Kind>, Back: Send> + Send> Apply<E>
    for ByMut<K, Kind>
{
    const ATOMIC_BATCHES: bool = true;

    #[inline(always)]
    fn may_withhold(&mut self) -> bool {
        self.0.handler().may_withhold()
    }

    fn is_elsewhere(&mut self) -> bool {
        self.0.is_there() && self.0.handler().is_elsewhere()
    }

    fn start(&mut self) {
        self.0.handler().start();
    }

    #[inline(always)]
    fn batch_start(&mut self, size: usize, backlog: usize) {
        self.0.handler().batch_start(size, backlog);
    }

    #[inline(always)]
    unsafe fn apply(
        &mut self,
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        let handler = self.0.handler();
        // SAFETY: the events are valid, and nobody else touches them during the call.
        unsafe {
            for_each(events, first, closes, at, |event, sequence, end| {
                handler.event(&mut *event, sequence, end)
            })
        }
    }

    fn timeout(&mut self, next: Sequence) {
        self.0.handler().timeout(next);
    }

    fn stop(&mut self) {
        self.0.handler().stop();
    }
}
