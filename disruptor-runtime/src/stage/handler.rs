//! The traits of handlers.

use super::Outcome;
use super::outcome::Verdict;
use crate::Sequence;
use crate::failure::BoxError;

/// The result of handling one event.
pub type HandlerResult = Result<(), BoxError>;

/// Handles the events of a stage, and may read them.
///
/// Every closure and function of `(&event, sequence, end_of_batch)` that returns `()` or a `Result` is a
/// handler. All methods are called on the stage's own thread.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot handle events of type `{E}`",
    label = "not a handler of `{E}`",
    note = "a stage without an argument list takes a function or closure of `(&{E}, Sequence, bool)`, or a \
            type that implements `Handler<{E}>`",
    note = "to change events, or to be called with some of their fields, give the stage an argument list: \
            `name(&mut field) = …;`"
)]
pub trait Handler<E> {
    /// Called once, before the first event.
    fn on_start(&mut self) {}

    /// Called before each batch. The arguments are the size of the batch and the number of additional events
    /// that are known to be available. This method is called again when a retry rewinds the batch.
    fn on_batch_start(&mut self, size: usize, backlog: usize) {
        let _ = (size, backlog);
    }

    /// Called for each event, in order. `end_of_batch` is true for the last event that was available when the
    /// batch began.
    fn on_event(&mut self, event: &E, sequence: Sequence, end_of_batch: bool) -> HandlerResult;

    /// Called after each event that was handled without an error. Return true to release this event and all
    /// earlier events. Downstream stages and the producer may then use the released events before the batch
    /// ends, and a retry doesn't repeat them. See [`Release`](crate::Release).
    fn releases(&mut self) -> bool {
        false
    }

    /// Called after each event that was handled without an error. Returns true to withhold the event from
    /// downstream stages. See [`Filter`](crate::Filter).
    fn withholds(&mut self) -> bool {
        false
    }

    /// Called whenever no event has arrived within the timeout of the stage's wait strategy, such as
    /// [`TimeoutBlocking`](crate::wait::TimeoutBlocking). Strategies without a timeout never call it. `next`
    /// is the next sequence to handle; everything below it is handled.
    ///
    /// In a shard, this is called on every worker when no event has arrived for any worker. If stages are
    /// fused on one thread, this is called on all of them when the first stage's timeout expires.
    fn on_timeout(&mut self, next: Sequence) {
        let _ = next;
    }

    /// Called once, after the last event, and also after a failure.
    fn on_stop(&mut self) {}

    /// Handles an event, and returns whether the handler releases or withholds it.
    #[doc(hidden)]
    #[inline(always)]
    fn handle(&mut self, event: &E, sequence: Sequence, end_of_batch: bool) -> Result<Verdict, BoxError> {
        self.on_event(event, sequence, end_of_batch)?;
        Ok(Verdict::of(self.releases(), self.withholds()))
    }

    /// Returns false if the handler never withholds an event. For a closure, the result is known at compile
    /// time, so the compiler removes the code for withheld events.
    #[doc(hidden)]
    #[inline(always)]
    fn may_withhold(&self) -> bool {
        true
    }

    /// Returns true if the stage runs in another process: see [`Elsewhere`](crate::Elsewhere).
    #[doc(hidden)]
    fn is_elsewhere(&self) -> bool {
        false
    }
}

impl<E, F, R> Handler<E> for F
where
    F: FnMut(&E, Sequence, bool) -> R,
    R: Outcome,
{
    #[inline(always)]
    fn on_event(&mut self, event: &E, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        self(event, sequence, end_of_batch).into_result().map(drop)
    }

    #[inline(always)]
    fn handle(&mut self, event: &E, sequence: Sequence, end_of_batch: bool) -> Result<Verdict, BoxError> {
        self(event, sequence, end_of_batch).into_verdict()
    }

    #[inline(always)]
    fn may_withhold(&self) -> bool {
        R::may_withhold()
    }

    fn is_elsewhere(&self) -> bool {
        R::is_elsewhere()
    }
}

/// Handles the events of a stage, and may modify them. Use it for a stage declared with `(&mut *)`, which
/// never runs concurrently with another stage.
pub trait HandlerMut<E> {
    /// Called once, before the first event.
    fn on_start(&mut self) {}

    /// Called before each batch. The arguments are the size of the batch and the number of additional events
    /// that are known to be available. This method is called again when a retry rewinds the batch.
    fn on_batch_start(&mut self, size: usize, backlog: usize) {
        let _ = (size, backlog);
    }

    /// Called for each event, in order. `end_of_batch` is true for the last event that was available when the
    /// batch began.
    fn on_event(&mut self, event: &mut E, sequence: Sequence, end_of_batch: bool) -> HandlerResult;

    /// Called after each event that was handled without an error. Return true to release this event and all
    /// earlier events. Downstream stages and the producer may then use the released events before the batch
    /// ends, and a retry doesn't repeat them. See [`Release`](crate::Release).
    fn releases(&mut self) -> bool {
        false
    }

    /// Called after each event that was handled without an error. Returns true to withhold the event from
    /// downstream stages. See [`Filter`](crate::Filter).
    fn withholds(&mut self) -> bool {
        false
    }

    /// Called whenever no event has arrived within the timeout of the stage's wait strategy, such as
    /// [`TimeoutBlocking`](crate::wait::TimeoutBlocking). Strategies without a timeout never call it. `next`
    /// is the next sequence to handle; everything below it is handled.
    ///
    /// In a shard, this is called on every worker when no event has arrived for any worker. If stages are
    /// fused on one thread, this is called on all of them when the first stage's timeout expires.
    fn on_timeout(&mut self, next: Sequence) {
        let _ = next;
    }

    /// Called once, after the last event, and also after a failure.
    fn on_stop(&mut self) {}

    /// Returns true if the stage runs in another process: see [`Elsewhere`](crate::Elsewhere).
    #[doc(hidden)]
    fn is_elsewhere(&self) -> bool {
        false
    }
}

/// A handler of a stage declared with `(&mut *)` alone: a function or a [`HandlerMut`]. `Kind` keeps the
/// two implementations, which are in `per_event.rs`, from overlapping.
pub trait HandleMut<E, Kind> {
    /// Returns false if it never withholds an event.
    #[inline(always)]
    fn may_withhold(&self) -> bool {
        true
    }
    /// Returns true if the stage runs in another process.
    fn is_elsewhere(&self) -> bool {
        false
    }
    /// Called before the first event.
    fn start(&mut self) {}
    /// Called before a batch.
    #[inline(always)]
    fn batch_start(&mut self, _size: usize, _backlog: usize) {}
    /// Called for each event.
    fn event(&mut self, event: &mut E, sequence: Sequence, end_of_batch: bool) -> Result<Verdict, BoxError>;
    /// Called when no event has arrived for a while.
    fn timeout(&mut self, _next: Sequence) {}
    /// Called after the last event.
    fn stop(&mut self) {}
}
