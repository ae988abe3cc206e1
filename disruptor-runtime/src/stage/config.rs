//! A stage as declared: its handler, its wait strategy, its error policy and its options.

use super::apply::Bound;
use super::diagnostics::{Hook, HookReturns};
use super::hooks::{Hooked, Timed};
use super::{Apply, Fused, HandlerSlot, OnError, Stop, Tail};
use crate::barrier::Barrier;
use crate::memory::{AnyMemory, Memory};
use crate::notes::Role;
use crate::stage::launch::Collect;
use crate::stage::launch::{Launch, Slot};
use crate::wait::{PhasedBackoff, Wait, Waiters};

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

/// Gives the macro's code access to a stage's associated types, and adds the stage's threads to the launch
/// plan. `M` is the pipeline's memory.
///
/// # Safety
/// `launch`, `launch_with` and `fuse` add exactly the stage that they are given.
pub unsafe trait StageConfig<M: Memory>: Sized {
    /// The handler as it is returned to the user.
    type Handler: Send;
    /// How it waits.
    type Wait: Wait;

    /// The stage's type when it is fused to the previous stage.
    type Fused<F: Waiters, T: Tail<M>>: Tail<M>;

    /// Adds the stage whose progress words begin at `word`. It waits for `B`, and `F` lists the wait
    /// strategies of its waiters.
    ///
    /// # Safety
    /// Only [`StageSet::launch`](crate::pipeline::StageSet::launch) may call this. `word`, `B`, `F` and, if
    /// there is one, `tail` must match the stage's place in the declared topology.
    unsafe fn launch<'a, B: Barrier<M> + Default + 'a, F: Waiters>(
        self,
        plan: &mut Launch<'a, M, impl Sized>,
        word: usize,
    ) -> Collect<'a, Self::Handler>
    where
        Self: 'a;

    /// Like `launch`, but also runs the fused stages in `tail` after this stage, on the same thread.
    ///
    /// # Safety
    /// The same as for [`launch`](Self::launch).
    unsafe fn launch_with<'a, B: Barrier<M> + Default + 'a, F: Waiters, T: Tail<M> + 'a>(
        self,
        plan: &mut Launch<'a, M, impl Sized>,
        word: usize,
        tail: T,
    ) -> Collect<'a, Self::Handler>
    where
        Self: 'a;

    /// Fuses the stage to the previous stage on its thread. `tail` runs after this stage. Every upstream of
    /// this stage must either run earlier on the same thread, or be an upstream of the thread's first stage.
    ///
    /// # Safety
    /// The same as for [`launch`](Self::launch).
    unsafe fn fuse<'a, F: Waiters, T: Tail<M>>(
        self,
        plan: &mut Launch<'a, M, impl Sized>,
        word: usize,
        tail: T,
    ) -> (Collect<'a, Self::Handler>, Self::Fused<F, T>)
    where
        Self: 'a;
}

// SAFETY: each method forwards its arguments unchanged to the plan.
unsafe impl<M, A, W, X> StageConfig<M> for Stage<A, W, X>
where
    M: Memory,
    A: Apply<M::Event>,
    W: Wait,
    X: OnError + Send,
{
    type Handler = <A::HandlerSlot as HandlerSlot>::Back;
    type Wait = W;
    type Fused<F: Waiters, T: Tail<M>> = Fused<A, W, X, Self::Handler, F, T>;

    unsafe fn launch<'a, B: Barrier<M> + Default + 'a, F: Waiters>(
        self,
        plan: &mut Launch<'a, M, impl Sized>,
        word: usize,
    ) -> Collect<'a, Self::Handler>
    where
        Self: 'a,
    {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.launch_with::<B, F, ()>(plan, word, ()) }
    }

    unsafe fn launch_with<'a, B: Barrier<M> + Default + 'a, F: Waiters, T: Tail<M> + 'a>(
        self,
        plan: &mut Launch<'a, M, impl Sized>,
        word: usize,
        tail: T,
    ) -> Collect<'a, Self::Handler>
    where
        Self: 'a,
    {
        // SAFETY: the caller upholds the same contract.
        let slot = unsafe { plan.stage::<B, F, A, W, X, T>(self, word, B::default(), tail) };
        Box::new(move || slot.take())
    }

    unsafe fn fuse<'a, F: Waiters, T: Tail<M>>(
        mut self,
        plan: &mut Launch<'a, M, impl Sized>,
        word: usize,
        tail: T,
    ) -> (Collect<'a, Self::Handler>, Self::Fused<F, T>)
    where
        Self: 'a,
    {
        self.find_earlier_stages(plan.memory(), word);
        plan.places().add(word, Role::Fused, self.options.sees_withheld);
        let slot = Slot::new();
        let taken = slot.clone();
        // SAFETY: the caller guarantees that all of the stage's upstreams have handled an event before
        // `Fused` receives it.
        (Box::new(move || taken.take()), unsafe { Fused::new(plan.at(word), self, slot, tail) })
    }
}
