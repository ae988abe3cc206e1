//! Boxes that erase the types of handlers, wait strategies and policies, for pipelines built at run time. A
//! stage makes one indirect call through the box for each slice of a batch. Within a slice, the handler is
//! called directly for each event.

use std::any::Any;
use std::time::Duration;

use crate::Sequence;
use crate::stage::{Apply, Bound, Decision, Failed, Fault, HandlerSlot, OnError, Verdict};
use crate::sync::process::{Mutex, MutexGuard};
use crate::sync::{PoisonError, thread};
use crate::wait::{Blocks, Idle, UNDECLARED_PARK, Wait};

/// A handler that is returned to the user.
pub(crate) type AnyHandler = Box<dyn Any + Send>;

/// An object-safe version of [`Apply`], so that handlers of any type can be boxed. All boxed handlers are
/// treated as if they used `end_of_batch`.
trait Erased<E>: Send {
    /// # Safety
    /// See [`HandlerSlot::make`].
    unsafe fn make(&mut self);
    fn may_withhold(&mut self) -> bool;
    fn start(&mut self);
    fn batch_start(&mut self, size: usize, backlog: usize);
    fn timeout(&mut self, next: Sequence);
    /// # Safety
    /// See [`Apply::apply`].
    unsafe fn apply(
        &mut self,
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed>;
    fn stop(&mut self);
    fn give_back(self: Box<Self>) -> AnyHandler;
}

impl<E, A> Erased<E> for A
where
    A: Apply<E> + Bound<HandlerSlot: HandlerSlot<Back: 'static>>,
{
    unsafe fn make(&mut self) {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.handler_slot().make() };
    }

    fn may_withhold(&mut self) -> bool {
        Apply::may_withhold(self)
    }

    fn start(&mut self) {
        Apply::start(self);
    }

    fn batch_start(&mut self, size: usize, backlog: usize) {
        Apply::batch_start(self, size, backlog);
    }

    fn timeout(&mut self, next: Sequence) {
        Apply::timeout(self, next);
    }

    unsafe fn apply(
        &mut self,
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        // SAFETY: the caller upholds the same contract.
        unsafe { Apply::apply(self, events, first, closes, at) }
    }

    fn stop(&mut self) {
        Apply::stop(self);
    }

    fn give_back(self: Box<Self>) -> AnyHandler {
        Box::new((*self).into_handler_slot().give_back())
    }
}

/// A boxed handler. It accesses the same parts of the events as the wrapped handler.
pub(super) struct Boxed<E>(BoxedSlot<E>);

/// The slot of a boxed handler.
pub(super) struct BoxedSlot<E> {
    inside: Box<dyn Erased<E>>,
    is_there: bool,
    /// An unused placeholder for the handler, whose type is unknown here.
    handler: (),
}

impl<E> Boxed<E> {
    /// Boxes a handler that is already bound to its calling convention.
    pub(super) fn new<A>(apply: A) -> Self
    where
        A: Apply<E> + Bound<HandlerSlot: HandlerSlot<Back: 'static>> + 'static,
    {
        const { assert!(A::ATOMIC_BATCHES && !A::FILTERS, "only whole handlers are boxed") }
        Self(BoxedSlot { inside: Box::new(apply), is_there: false, handler: () })
    }
}

impl<E> HandlerSlot for BoxedSlot<E> {
    type Handler = ();
    type Back = AnyHandler;

    unsafe fn make(&mut self) {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.inside.make() };
        self.is_there = true;
    }

    fn is_there(&self) -> bool {
        self.is_there
    }

    fn handler(&mut self) -> &mut () {
        &mut self.handler
    }

    fn give_back(self) -> AnyHandler {
        self.inside.give_back()
    }
}

impl<E> Bound for Boxed<E> {
    type HandlerSlot = BoxedSlot<E>;

    fn handler_slot(&mut self) -> &mut BoxedSlot<E> {
        &mut self.0
    }

    fn into_handler_slot(self) -> BoxedSlot<E> {
        self.0
    }
}

// SAFETY: this forwards to the wrapped handler, which accesses only what it declares.
unsafe impl<E> Apply<E> for Boxed<E> {
    const ATOMIC_BATCHES: bool = true;

    fn may_withhold(&mut self) -> bool {
        self.0.inside.may_withhold()
    }

    fn start(&mut self) {
        self.0.inside.start();
    }

    fn batch_start(&mut self, size: usize, backlog: usize) {
        self.0.inside.batch_start(size, backlog);
    }

    fn timeout(&mut self, next: Sequence) {
        self.0.inside.timeout(next);
    }

    #[inline]
    unsafe fn apply(
        &mut self,
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.inside.apply(events, first, closes, at) }
    }

    fn stop(&mut self) {
        self.0.inside.stop();
    }
}

/// A boxed wait strategy.
pub struct AnyWait {
    /// The mutex exists to make producers `Sync`, and with them the errors that contain a producer. Waiting
    /// doesn't lock it, because the waiter has `&mut` access.
    inside: Mutex<Box<dyn ErasedWait>>,
    /// True if the inner wait strategy may park.
    pub(super) blocks: bool,
    /// Whether this pipeline sends wake-ups. If not, the wait strategy sleeps briefly instead of parking.
    may_park: bool,
}

trait ErasedWait: Send {
    fn idle(&mut self, polls: u32) -> Idle;
    fn dozes(&self) -> bool;
    fn timeout_limit(&self) -> Option<Duration>;
    fn gathers(&self) -> bool;
    fn gives_way(&self) -> bool;
    fn name(&self) -> String;
    fn copy(&self) -> Box<dyn ErasedWait>;
}

impl<W: Wait + Clone> ErasedWait for W {
    fn idle(&mut self, polls: u32) -> Idle {
        Wait::idle(self, polls)
    }

    fn dozes(&self) -> bool {
        Wait::dozes(self)
    }

    fn timeout_limit(&self) -> Option<Duration> {
        if W::TIMES_OUT { Wait::timeout_limit(self) } else { None }
    }

    fn gathers(&self) -> bool {
        Wait::gathers(self)
    }

    fn gives_way(&self) -> bool {
        Wait::gives_way(self)
    }

    fn name(&self) -> String {
        Wait::name(self)
    }

    fn copy(&self) -> Box<dyn ErasedWait> {
        Box::new(self.clone())
    }
}

impl AnyWait {
    pub(super) fn new<W: Wait + Clone>(wait: W) -> Self {
        Self { inside: Mutex::new(Box::new(wait)), blocks: W::BLOCKS, may_park: false }
    }

    fn inside(&self) -> MutexGuard<'_, Box<dyn ErasedWait>> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adapts the wait strategy to whether the pipeline sends wake-ups.
    pub(super) fn in_pipeline(self, wakes: bool) -> Self {
        Self { may_park: wakes, ..self }
    }
}

impl Clone for AnyWait {
    fn clone(&self) -> Self {
        Self { inside: Mutex::new(self.inside().copy()), ..*self }
    }
}

impl Wait for AnyWait {
    const BLOCKS: bool = true;
    const TIMES_OUT: bool = true;

    fn idle(&mut self, polls: u32) -> Idle {
        match self.inside.get_mut().unwrap_or_else(PoisonError::into_inner).idle(polls) {
            Idle::Park(limit) if !Wait::dozes(self) && (!self.may_park || !self.blocks) => {
                thread::sleep(limit.unwrap_or(UNDECLARED_PARK).min(UNDECLARED_PARK));
                Idle::Look
            }
            idle => idle,
        }
    }

    fn dozes(&self) -> bool {
        self.inside().dozes()
    }

    fn timeout_limit(&self) -> Option<Duration> {
        self.inside().timeout_limit()
    }

    fn gathers(&self) -> bool {
        self.inside().gathers()
    }

    fn gives_way(&self) -> bool {
        self.inside().gives_way()
    }

    fn name(&self) -> String {
        self.inside().name()
    }
}

/// The wait strategy of a producer in a pipeline that sends wake-ups.
#[derive(Clone)]
pub struct WakingWait(pub(super) AnyWait);

impl Wait for WakingWait {
    const BLOCKS: bool = true;

    fn idle(&mut self, polls: u32) -> Idle {
        Wait::idle(&mut self.0, polls)
    }

    fn dozes(&self) -> bool {
        Wait::dozes(&self.0)
    }

    fn name(&self) -> String {
        Wait::name(&self.0)
    }
}

impl Blocks for WakingWait {}

/// A boxed error policy.
pub(super) struct AnyPolicy(Box<dyn ErasedPolicy>);

trait ErasedPolicy: Send {
    fn decide(&mut self, fault: &Fault<'_>) -> Decision;
    fn may_withhold(&self) -> bool;
    fn copy(&self) -> Box<dyn ErasedPolicy>;
}

impl<P: OnError + Clone + Send + 'static> ErasedPolicy for P {
    fn decide(&mut self, fault: &Fault<'_>) -> Decision {
        OnError::decide(self, fault)
    }

    fn may_withhold(&self) -> bool {
        OnError::may_withhold(self)
    }

    fn copy(&self) -> Box<dyn ErasedPolicy> {
        Box::new(self.clone())
    }
}

impl AnyPolicy {
    pub(super) fn new(policy: impl OnError + Clone + Send + 'static) -> Self {
        Self(Box::new(policy))
    }
}

impl Clone for AnyPolicy {
    fn clone(&self) -> Self {
        Self(self.0.copy())
    }
}

impl OnError for AnyPolicy {
    fn decide(&mut self, fault: &Fault<'_>) -> Decision {
        self.0.decide(fault)
    }

    fn may_withhold(&self) -> bool {
        self.0.may_withhold()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wait::restless::Restless;
    use crate::wait::{BusySpin, Yielding};

    #[test]
    fn boxed_wait_answers_like_the_wait_inside() {
        let waits = [AnyWait::new(Restless), AnyWait::new(BusySpin), AnyWait::new(Yielding::default())];
        assert_eq!(waits.each_ref().map(Wait::gathers), [false, true, true]);
        assert_eq!(waits.each_ref().map(Wait::gives_way), [false, false, true]);
    }
}
