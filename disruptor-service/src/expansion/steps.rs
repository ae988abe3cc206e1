//! Turns steps into the stages of a ring, or runs the steps on one thread.

use std::borrow::Borrow;
use std::marker::PhantomData;
use std::sync::Arc;

use disruptor_pipeline::__private::{
    Apply, Barrier, Collect, Launch, Memory, Ready, Stage, StageConfig, Wait, Waiters, each, each_committing,
    event, given,
};
use disruptor_pipeline::HandlerResult;

use crate::base::declaration::{Declaration, workers_of};
use crate::base::failure::Failure;
use crate::base::slot::Slot;
use crate::stages::wiring::Wiring;

/// A stage's handler, and the closure that calls the handler for a slot. The closure's last parameter is true
/// at the end of the ring's batch.
pub struct Step<E, H, C> {
    handler: H,
    call: C,
    event: PhantomData<fn(E) -> E>,
}

/// Pairs a stage's handler with the closure that calls the handler for a slot.
pub fn step<E, H, C>(handler: H, call: C) -> Step<E, H, C>
where
    H: Send,
    C: FnMut(&mut H, *mut Slot<E>, bool) -> HandlerResult,
{
    Step { handler, call, event: PhantomData }
}

/// Creates the step that passes each call's event to `clear`, the function from the setting of that name. The
/// step's stage must declare that it writes the whole event.
pub fn clearing<E, H: FnMut(&mut E) + Send>(
    clear: H,
) -> Step<E, H, impl FnMut(&mut H, *mut Slot<E>, bool) -> HandlerResult + Send> {
    step(clear, |clear, slot: *mut Slot<E>, _| {
        // SAFETY: a step gets a valid slot, and this step runs after all other stages.
        let slot = unsafe { &mut *slot };
        // If the slot holds no call, its event is only left over from an earlier call.
        if slot.header.is_call() {
            clear(&mut slot.event);
        }
        Ok(())
    })
}

/// Creates a step for each worker of a shard.
///
/// # Errors
/// Returns the first failure of `make`.
pub fn workers<const WORKERS: usize, T>(
    make: impl FnMut(usize) -> Result<T, Failure>,
) -> Result<Shard<T, WORKERS>, Failure> {
    (0..WORKERS).map(make).collect::<Result<_, _>>().map(Shard)
}

/// Returns `Ok(steps)`. This lets rustc infer the error type of the generated closure that creates the steps.
///
/// # Errors
/// Never fails.
pub fn wired<T>(steps: T) -> Result<T, Failure> {
    Ok(steps)
}

/// Returns the CPU cores for the threads that a service launches.
///
/// A service may split a thread of its declaration into several launched threads, which share its core.
/// - `list` has the cores of the declared threads. If it is too short, so is the result.
/// - `first_stages` has an item for each launched thread: the index of its declared thread's first stage.
///
/// For example, thread A begins at stage 0, thread B at stage 2, and `list` is `[4, 5]`. If the launched
/// threads belong to A, B and A, then `first_stages` is `[0, 2, 0]`, and the result is `[4, 5, 4]`.
pub fn cores<D: Declaration>(list: impl IntoIterator<Item = usize>, first_stages: &[usize]) -> Vec<usize> {
    let declared_cores: Vec<_> = list.into_iter().collect();
    let mut launched_cores = Vec::new();
    for &first_stage in first_stages {
        let count = workers_of::<D>(first_stage);
        // `first_stages` may have duplicates. So iterate over the range instead, to count each thread once.
        let earlier_threads = (0..first_stage).filter(|earlier| first_stages.contains(earlier));
        let start = earlier_threads.map(workers_of::<D>).sum();
        launched_cores.extend(declared_cores.iter().skip(start).take(count).copied());
    }
    launched_cores
}

/// Turns a step into a stage of the ring. A slot counts as handled as soon as the closure returns. So if the
/// stage fails, later stages still get every earlier slot.
///
/// # Safety
/// The step must only read the header, and access the parts of the event that its stage declares.
pub unsafe fn stage<D: Declaration, H: Send, C>(
    wiring: &Wiring<D>,
    step: Step<D::Event, H, C>,
) -> Stage<impl Apply<Slot<D::Event>, HandlerSlot = Ready<H>> + use<D, H, C>>
where
    C: FnMut(&mut H, *mut Slot<D::Event>, bool) -> HandlerResult + Send,
{
    let Step { handler, mut call, .. } = step;
    let ports = Arc::clone(&wiring.ports);
    let call_and_send = move |handler: &mut H, slot, _, end_of_batch: bool| {
        let handled = call(handler, slot, end_of_batch);
        // At the end of a batch or after a failure, this stage releases its slots to downstream stages. If
        // the stages run in several processes, `peers` is set, and the main process must first get this
        // stage's outputs.
        if (end_of_batch || handled.is_err())
            && let Some(peers) = ports.peers.get()
        {
            peers.send_changes(&ports)?;
        }
        handled
    };
    // SAFETY: the caller upholds the same contract.
    unsafe { each(event(), |slot| slot, given(handler), call_and_send) }
}

/// Turns a step into a stage of the ring. Unlike with [`stage`], a slot counts as handled only at the end of
/// its batch.
///
/// # Safety
/// The same as for [`stage`].
pub unsafe fn committing_stage<E: Send, H: Send, C>(
    step: Step<E, H, C>,
) -> Stage<impl Apply<Slot<E>, HandlerSlot = Ready<H>>>
where
    C: FnMut(&mut H, *mut Slot<E>, bool) -> HandlerResult + Send,
{
    let Step { handler, mut call, .. } = step;
    let call = move |handler: &mut H, slot, _, end_of_batch| call(handler, slot, end_of_batch);
    // SAFETY: the caller upholds the same contract.
    unsafe { each_committing(event(), |slot| slot, given(handler), call) }
}

/// Turns a step into a stage. It is the counterpart of [`shard`] for a stage that isn't a shard.
pub fn one<T, S>(step: T, stage: impl FnOnce(T) -> S) -> S {
    stage(step)
}

/// Turns the step of each worker into a stage.
pub fn shard<T, S, const WORKERS: usize>(
    steps: Shard<T, WORKERS>,
    stage: impl FnMut(T) -> S,
) -> Shard<S, WORKERS> {
    Shard(steps.0.into_iter().map(stage).collect())
}

/// A step or a stage for each of `WORKERS` workers. Each worker sees every slot, because it needs the
/// markers.
pub struct Shard<T, const WORKERS: usize>(Vec<T>);

impl<A, W, X, const WORKERS: usize> Shard<Stage<A, W, X>, WORKERS> {
    /// Names the workers' threads.
    #[must_use]
    pub fn name(self, name: impl Into<String>) -> Self {
        let name = name.into();
        Self(self.0.into_iter().enumerate().map(|(at, stage)| stage.name(format!("{name}[{at}]"))).collect())
    }

    /// Pins each worker's thread to its own core.
    #[must_use]
    pub fn core(self, cores: impl Borrow<[usize; WORKERS]>) -> Self {
        Self(self.0.into_iter().zip(cores.borrow()).map(|(stage, core)| stage.core(*core)).collect())
    }
}

/// The counterpart of the runtime's `StageConfig` for a [`Shard`].
pub trait ShardConfig<M: Memory>: Sized {
    /// The workers' handlers.
    type Handler: Send;
    /// The workers' wait strategy.
    type Wait: Wait;

    /// Adds the workers, whose progress words begin at `word`.
    ///
    /// # Safety
    /// The same as for `StageConfig::launch`.
    unsafe fn launch<'a, B: Barrier<M> + Default + 'a, F: Waiters>(
        self,
        plan: &mut Launch<'a, M, impl Sized>,
        word: usize,
    ) -> Collect<'a, Self::Handler>
    where
        Self: 'a;
}

impl<M: Memory, S: StageConfig<M>, const WORKERS: usize> ShardConfig<M> for Shard<S, WORKERS> {
    type Handler = Vec<S::Handler>;
    type Wait = S::Wait;

    unsafe fn launch<'a, B: Barrier<M> + Default + 'a, F: Waiters>(
        self,
        plan: &mut Launch<'a, M, impl Sized>,
        word: usize,
    ) -> Collect<'a, Self::Handler>
    where
        Self: 'a,
    {
        let mut workers = Vec::new();
        for (at, stage) in self.0.into_iter().enumerate() {
            // SAFETY: the caller upholds the same contract, and the shard has a word for each of its workers.
            workers.push(unsafe { stage.launch::<B, F>(plan, word + at) });
        }
        Box::new(move || workers.into_iter().map(|worker| worker()).collect())
    }
}

/// Runs a step, or all steps of a shard, on the caller's thread.
pub trait Run<E> {
    /// Handles a slot.
    ///
    /// # Errors
    /// Returns the error of the handler.
    fn run(&mut self, slot: &mut Slot<E>) -> HandlerResult;
}

impl<E, H, C: FnMut(&mut H, *mut Slot<E>, bool) -> HandlerResult> Run<E> for Step<E, H, C> {
    #[inline(always)]
    fn run(&mut self, slot: &mut Slot<E>) -> HandlerResult {
        // Without a ring, each slot is a batch of its own.
        let end_of_batch = true;
        (self.call)(&mut self.handler, slot, end_of_batch)
    }
}

impl<E, T: Run<E>, const WORKERS: usize> Run<E> for Shard<T, WORKERS> {
    #[inline(always)]
    fn run(&mut self, slot: &mut Slot<E>) -> HandlerResult {
        self.0.iter_mut().try_for_each(|worker| worker.run(slot))
    }
}
