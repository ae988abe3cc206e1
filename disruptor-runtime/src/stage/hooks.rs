//! The options `start`, `stop` and `timeout` of a stage.

use super::apply::{Bound, inside};
use super::outcome::{Returns, Verdict};
use super::{Apply, Failed, HandlerSlot};
use crate::Sequence;
use crate::failure::BoxError;
use crate::fatal::unwrap_fatal;
use crate::panics::drop_quietly;
use crate::sync::of_thread;

// The error of the hook that this thread has just called. It waits here for the stage's loop, so that no
// wrapper of a handler has to pass it on.
of_thread!(ERROR: Option<BoxError> = None);

/// What a hook may return: `()`, `!`, or a `Result` without a value.
pub trait HookOutcome {
    /// Keeps the error, if there is one, for [`take_error`].
    fn report(self);
}

impl HookOutcome for () {
    fn report(self) {}
}

impl HookOutcome for <fn() -> ! as Returns>::Value {
    fn report(self) {}
}

impl<X: Into<BoxError>> HookOutcome for Result<(), X> {
    fn report(self) {
        ERROR.set(self.err().map(|error| unwrap_fatal(error.into())));
    }
}

/// Takes the error that a hook has returned. Call this after `start`, `stop` and `timeout`, before another
/// stage runs on this thread.
pub(super) fn take_error() -> Option<BoxError> {
    ERROR.take()
}

/// True if [`take_error`] would return an error.
#[inline(never)]
pub(super) fn has_failed() -> bool {
    let error = ERROR.take();
    let has_failed = error.is_some();
    ERROR.set(error);
    has_failed
}

/// A handler with functions that are called before the first event and after the last.
#[derive(Clone)]
pub struct Hooked<A, F, G> {
    apply: A,
    start: Option<F>,
    stop: Option<G>,
}

impl<A, F, G> Hooked<A, F, G> {
    pub(super) fn new(apply: A, start: F, stop: G) -> Self {
        Self { apply, start: Some(start), stop: Some(stop) }
    }
}

impl<A: Bound, F, G> Bound for Hooked<A, F, G> {
    type HandlerSlot = A::HandlerSlot;

    #[inline(always)]
    fn handler_slot(&mut self) -> &mut A::HandlerSlot {
        self.apply.handler_slot()
    }

    fn into_handler_slot(self) -> A::HandlerSlot {
        // The hooks may still be here, for example if creating the handler failed. Their destructors are user
        // code, and may panic.
        drop_quietly(self.start);
        drop_quietly(self.stop);
        self.apply.into_handler_slot()
    }
}

// SAFETY: the inner `apply` upholds the contract itself, and the hooks have no access to events.
unsafe impl<E, A, F, G, R, S> Apply<E> for Hooked<A, F, G>
where
    A: Apply<E>,
    F: FnOnce(&mut <A::HandlerSlot as HandlerSlot>::Handler) -> R + Send,
    G: FnOnce(&mut <A::HandlerSlot as HandlerSlot>::Handler) -> S + Send,
    R: HookOutcome,
    S: HookOutcome,
{
    const ATOMIC_BATCHES: bool = A::ATOMIC_BATCHES;
    const FILTERS: bool = A::FILTERS;

    fn start(&mut self) {
        self.apply.start();
        if let Some(start) = self.start.take() {
            start(self.apply.handler_slot().handler()).report();
        }
    }

    #[inline(always)]
    unsafe fn picks(&self, event: *mut E, sequence: Sequence) -> bool {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.apply.picks(event, sequence) }
    }

    inside!(E);

    fn stop(&mut self) {
        if let Some(stop) = self.stop.take() {
            stop(self.apply.handler_slot().handler()).report();
        }
        self.apply.stop();
    }
}

/// A handler with a function that is called when no event has arrived for a while.
#[derive(Clone)]
pub struct Timed<A, F> {
    apply: A,
    timeout: F,
}

impl<A, F> Timed<A, F> {
    pub(super) fn new(apply: A, timeout: F) -> Self {
        Self { apply, timeout }
    }
}

impl<A: Bound, F> Bound for Timed<A, F> {
    type HandlerSlot = A::HandlerSlot;

    #[inline(always)]
    fn handler_slot(&mut self) -> &mut A::HandlerSlot {
        self.apply.handler_slot()
    }

    fn into_handler_slot(self) -> A::HandlerSlot {
        drop_quietly(self.timeout);
        self.apply.into_handler_slot()
    }
}

// SAFETY: the inner `apply` upholds the contract itself, and the hook has no access to events.
unsafe impl<E, A, F, R> Apply<E> for Timed<A, F>
where
    A: Apply<E>,
    F: FnMut(&mut <A::HandlerSlot as HandlerSlot>::Handler) -> R + Send,
    R: HookOutcome,
{
    const ATOMIC_BATCHES: bool = A::ATOMIC_BATCHES;
    const FILTERS: bool = A::FILTERS;

    #[inline(always)]
    fn may_withhold(&mut self) -> bool {
        self.apply.may_withhold()
    }

    fn is_elsewhere(&mut self) -> bool {
        self.apply.is_elsewhere()
    }

    fn start(&mut self) {
        self.apply.start();
    }

    #[inline(always)]
    unsafe fn picks(&self, event: *mut E, sequence: Sequence) -> bool {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.apply.picks(event, sequence) }
    }

    #[inline(always)]
    fn batch_start(&mut self, size: usize, backlog: usize) {
        self.apply.batch_start(size, backlog);
    }

    #[inline(always)]
    unsafe fn apply(
        &mut self,
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.apply.apply(events, first, closes, at) }
    }

    fn timeout(&mut self, next: Sequence) {
        self.apply.timeout(next);
        (self.timeout)(self.apply.handler_slot().handler()).report();
    }

    fn stop(&mut self) {
        self.apply.stop();
    }
}
