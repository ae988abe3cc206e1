//! A stage as declared: its handler, its wait strategy, its error policy and its options.

use super::apply::Bound;
use super::diagnostics::{Hook, HookReturns};
use super::effect::Effect;
use super::hooks::{Hooked, Timed};
use super::{Apply, HandlerSlot, OnError, Stop};
use crate::memory::{AnyMemory, Memory};
use crate::wait::{PhasedBackoff, Wait};

/// A stage as declared.
pub struct Stage<A, W = PhasedBackoff, X = Stop> {
    pub(crate) apply: A,
    pub(crate) wait: W,
    pub(crate) on_error: X,
    pub(crate) options: Options,
}

/// The options of a stage that don't change its type.
#[derive(Clone, Debug, Default)]
pub(crate) struct Options {
    pub(crate) core: Option<usize>,
    pub(crate) batch: Option<usize>,
    pub(crate) name: Option<String>,
    /// If true, the stage also sees events that upstream stages withhold. This is true only for the stage
    /// that the `clear` setting adds.
    pub(crate) sees_withheld: bool,
    /// True if the stage changes events although it has no list. The topology then doesn't show that.
    pub(crate) writes_unlisted: bool,
    /// Set just before the stage starts: the progress words of all upstream stages that may withhold events
    /// from it.
    pub(crate) before: Vec<usize>,
}

impl<A> Stage<A> {
    /// Creates a stage with default options.
    pub(crate) fn new(apply: A) -> Self {
        Self { apply, wait: PhasedBackoff::default(), on_error: Stop, options: Options::default() }
    }
}

impl<A, W, X> Stage<A, W, X> {
    /// Sets how the stage waits.
    #[must_use]
    pub fn wait<V: Wait>(self, wait: V) -> Stage<A, V, X> {
        Stage { apply: self.apply, wait, on_error: self.on_error, options: self.options }
    }

    /// Sets what happens when the handler returns an error.
    #[must_use]
    pub fn on_error<Y: OnError>(self, on_error: Y) -> Stage<A, W, Y> {
        Stage { apply: self.apply, wait: self.wait, on_error, options: self.options }
    }

    /// Sets functions that are called with the handler, on its thread, before the first event and after the
    /// last.
    #[must_use]
    pub fn hooks<
        Start,
        Stop,
        StartOutput,
        StopOutput,
        MovedStart,
        CheckedStart,
        MovedStop,
        CheckedStop,
        StartCheck,
        StartOutputCheck,
        StopCheck,
        StopOutputCheck,
    >(
        self,
        start: Start,
        stop: Stop,
    ) -> Stage<Hooked<A, CheckedStart, CheckedStop>, W, X>
    where
        A: Bound,
        Start: FnOnce(&mut HandlerOf<A>) -> StartOutput + Hook<Start, MovedStart, StartCheck>,
        StartOutput: HookReturns<MovedStart, CheckedStart, StartOutputCheck>,
        Stop: FnOnce(&mut HandlerOf<A>) -> StopOutput + Hook<Stop, MovedStop, StopCheck>,
        StopOutput: HookReturns<MovedStop, CheckedStop, StopOutputCheck>,
    {
        let apply = Hooked::new(
            self.apply,
            StartOutput::pass(Start::pass(start)),
            StopOutput::pass(Stop::pass(stop)),
        );
        Stage { apply, wait: self.wait, on_error: self.on_error, options: self.options }
    }

    /// Sets a function that is called with the handler, on its thread, whenever no event has arrived within
    /// the wait strategy's timeout.
    #[must_use]
    pub fn timeout<Timeout, Output, Moved, Checked, TimeoutCheck, OutputCheck>(
        self,
        timeout: Timeout,
    ) -> Stage<Timed<A, Checked>, W, X>
    where
        A: Bound,
        Timeout: FnMut(&mut HandlerOf<A>) -> Output + Hook<Timeout, Moved, TimeoutCheck>,
        Output: HookReturns<Moved, Checked, OutputCheck>,
    {
        let apply = Timed::new(self.apply, Output::pass(Timeout::pass(timeout)));
        Stage { apply, wait: self.wait, on_error: self.on_error, options: self.options }
    }

    /// Keeps [replayed](crate::is_replayed) events from the handler. They pass on to downstream stages.
    #[must_use]
    pub fn effect(self) -> Stage<Effect<A>, W, X> {
        let apply = Effect::new(self.apply);
        Stage { apply, wait: self.wait, on_error: self.on_error, options: self.options }
    }

    /// Pins the stage's thread to a core.
    #[must_use]
    pub fn core(mut self, core: usize) -> Self {
        self.options.core = Some(core);
        self
    }

    /// Limits the stage's batches to `batch` events.
    #[must_use]
    pub fn batch(mut self, batch: usize) -> Self {
        self.options.batch = Some(batch);
        self
    }

    /// Lets the stage also see events that upstream stages withhold.
    #[must_use]
    pub fn sees_withheld(mut self) -> Self {
        self.options.sees_withheld = true;
        self
    }

    /// Names the stage's thread.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.options.name = Some(name.into());
        self
    }
}

impl<A, W, X> Stage<A, W, X> {
    /// Returns false if the stage never withholds an event. Otherwise allocates its marks for withheld
    /// events. Call it once the handler is made, before the first event.
    #[inline(always)]
    pub(super) fn may_withhold<M: Memory>(&mut self, memory: &M, word: usize) -> bool
    where
        A: Apply<M::Event>,
        X: OnError,
    {
        let may_withhold = self.apply.may_withhold() || self.on_error.may_withhold();
        if may_withhold {
            memory.local(word).withheld.make(memory.ring());
        }
        may_withhold
    }

    /// Finds the stages that may withhold events from this one, whose progress word is `word`.
    pub(crate) fn find_earlier_stages(&mut self, memory: &dyn AnyMemory, word: usize) {
        if !self.options.sees_withheld {
            self.options.before = memory.control().stage_list.before(word);
        }
    }
}

/// The handler's type.
type HandlerOf<A> = <<A as Bound>::HandlerSlot as HandlerSlot>::Handler;
