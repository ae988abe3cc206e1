//! The interface between a stage's loop and the stages that are fused to it.

use std::time::{Duration, Instant};

use crate::Sequence;

/// The list of fused stages that run after a given stage, on the same thread.
///
/// # Safety
/// [`follow`](Self::follow) may access only the events that it is given, and only the parts of those events
/// that the fused stages declare.
pub unsafe trait Tail<M>: Send {
    /// True if any of the handlers is notified of the end of each batch.
    const ATOMIC_BATCHES: bool;

    /// Called before the first event.
    ///
    /// # Safety
    /// From now on, the fused stages stay on this thread until they are dropped or have returned their
    /// handlers.
    unsafe fn start(&mut self, memory: &M);

    /// Handles every event below `to`. The previous stage has already handled these events. `gaps` is true if
    /// there may be gaps among them.
    fn follow(&mut self, memory: &M, to: Sequence, gaps: bool);

    /// Calls the handlers whose timeouts are due, by the `limit` of the first stage's wait strategy. Returns
    /// when the next one is.
    fn timeouts(&mut self, memory: &M, limit: Option<Duration>) -> Option<Instant>;

    /// Called after the last event.
    fn end(&mut self, memory: &M, halted: bool);

    /// Stores the handlers in the slots from which a join collects them.
    fn give_back(self);

    /// Appends the progress words of the stages to `words`.
    fn words(&self, words: &mut Vec<usize>);

    /// Appends the progress words of the stages whose handlers mark them as running in another process.
    fn elsewhere(&mut self, words: &mut Vec<usize>);
}

// SAFETY: touches nothing.
unsafe impl<M> Tail<M> for () {
    const ATOMIC_BATCHES: bool = false;

    unsafe fn start(&mut self, _: &M) {}

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn follow(&mut self, _: &M, _: Sequence, _: bool) {}

    fn timeouts(&mut self, _: &M, _: Option<Duration>) -> Option<Instant> {
        None
    }

    fn end(&mut self, _: &M, _: bool) {}

    fn give_back(self) {}

    fn words(&self, _: &mut Vec<usize>) {}

    fn elsewhere(&mut self, _: &mut Vec<usize>) {}
}
