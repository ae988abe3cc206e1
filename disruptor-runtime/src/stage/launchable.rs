//! How the macro's code adds a declared stage to a [`Launch`]: on a thread of its own, or fused to the
//! previous stage.

use super::launch::{Collect, Launch};
use super::{Apply, Fused, HandlerSlot, OnError, Slot, Stage, Tail};
use crate::barrier::Barrier;
use crate::memory::Memory;
use crate::notes::Role;
use crate::wait::{Wait, Waiters};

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
        plan.places().add_handler::<A::HandlerSlot>(word, &self.options);
        let slot = Slot::new();
        let taken = slot.clone();
        // SAFETY: the caller guarantees that all of the stage's upstreams have handled an event before
        // `Fused` receives it.
        (Box::new(move || taken.take()), unsafe { Fused::new(plan.at(word), self, slot, tail) })
    }
}
