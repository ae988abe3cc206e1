//! Shards: stages of several workers, each on its own thread, that share the events.

use std::marker::PhantomData;

use super::config::Options;
use super::diagnostics::Copied;
use super::{Apply, Bound, Failed, HandlerSlot, OnError, Share, Stage, StageConfig, Tail, Verdict};
use crate::Sequence;
use crate::barrier::Barrier;
use crate::memory::Memory;
use crate::panics::drop_quietly;
use crate::stage::launch::Collect;
use crate::stage::launch::Launch;
use crate::wait::{Wait, Waiters};

/// A shard as declared: a stage with `WORKERS` workers.
pub struct Shard<A, W, X, S, const WORKERS: usize> {
    stage: Stage<A, W, X>,
    share: S,
    cores: Vec<usize>,
}

/// Makes a shard, in which `WORKERS` workers share the events of a stage.
pub fn shard<const WORKERS: usize, A, W, X, S, B, P>(
    stage: Stage<A, W, X>,
    share: S,
) -> Shard<B, W, X, S, WORKERS>
where
    A: Copied<A, B, P>,
{
    let Stage { apply, wait, on_error, options } = stage;
    let stage = Stage { apply: A::pass(apply), wait, on_error, options };
    Shard { stage, share, cores: Vec::new() }
}

impl<A, W, X, S, const WORKERS: usize> Shard<A, W, X, S, WORKERS> {
    /// Pins each worker's thread to its own core.
    #[must_use]
    pub fn core(mut self, cores: impl ShardCores<WORKERS>) -> Self {
        self.cores = cores.into_cores();
        self
    }
}

/// A core for each of `WORKERS` workers.
#[diagnostic::on_unimplemented(
    message = "{WORKERS} workers need {WORKERS} cores, not `{Self}`",
    label = "not an array of {WORKERS} cores",
    note = "give each worker a core of its own, as in `core: [2, 3]` for two of them"
)]
pub trait ShardCores<const WORKERS: usize> {
    /// Returns the cores, in the workers' order.
    fn into_cores(self) -> Vec<usize>;
}

impl<const WORKERS: usize> ShardCores<WORKERS> for [usize; WORKERS] {
    fn into_cores(self) -> Vec<usize> {
        self.into()
    }
}

impl<const WORKERS: usize> ShardCores<WORKERS> for &[usize; WORKERS] {
    fn into_cores(self) -> Vec<usize> {
        self.to_vec()
    }
}

// SAFETY: adds a stage for each worker, each with its own progress word. `Share` keeps the workers apart.
unsafe impl<M, A, W, X, S, const WORKERS: usize> StageConfig<M> for Shard<A, W, X, S, WORKERS>
where
    M: Memory,
    A: Apply<M::Event> + Clone,
    W: Wait + Clone,
    X: OnError + Clone + Send,
    S: Share<M::Event>,
{
    /// The workers' handlers, in order.
    type Handler = Vec<<<A as Bound>::HandlerSlot as HandlerSlot>::Back>;
    type Wait = W;
    /// Never used: the macro refuses to fuse a shard.
    type Fused<F: Waiters, T: Tail<M>> = ();

    unsafe fn launch<'a, B: Barrier<M> + Default + 'a, F: Waiters>(
        mut self,
        plan: &mut Launch<'a, M, impl Sized>,
        word: usize,
    ) -> Collect<'a, Self::Handler>
    where
        Self: 'a,
    {
        self.share.prepare(plan.memory().ring(), WORKERS);
        let worker = |index: usize| {
            let Stage { apply, wait, on_error, options } = &self.stage;
            let stage = Stage {
                apply: Member::<A, S, M::Event, WORKERS> {
                    apply: apply.clone(),
                    share: self.share.clone(),
                    index,
                    events: PhantomData,
                },
                wait: wait.clone(),
                on_error: on_error.clone(),
                options: Options {
                    core: self.cores.get(index).copied(),
                    name: options.name.as_ref().map(|name| format!("{name}[{index}]")),
                    ..options.clone()
                },
            };
            // SAFETY: the caller upholds the same contract. The workers' words are consecutive, starting at
            // the shard's first word.
            unsafe { stage.launch::<B, F>(plan, word + index) }
        };
        let workers: Vec<_> = (0..WORKERS).map(worker).collect();
        Box::new(move || workers.into_iter().map(|worker| worker()).collect())
    }

    unsafe fn launch_with<'a, B: Barrier<M> + Default + 'a, F: Waiters, T: Tail<M> + 'a>(
        self,
        _: &mut Launch<'a, M, impl Sized>,
        _: usize,
        _: T,
    ) -> Collect<'a, Self::Handler>
    where
        Self: 'a,
    {
        unreachable!("the macro refuses to fuse a shard")
    }

    unsafe fn fuse<'a, F: Waiters, T: Tail<M>>(
        self,
        _: &mut Launch<'a, M, impl Sized>,
        _: usize,
        _: T,
    ) -> (Collect<'a, Self::Handler>, Self::Fused<F, T>)
    where
        Self: 'a,
    {
        unreachable!("the macro refuses to fuse a shard")
    }
}

/// One worker of a shard.
struct Member<A, S, E, const WORKERS: usize> {
    apply: A,
    share: S,
    index: usize,
    events: PhantomData<fn(E)>,
}

impl<A: Bound, S: Share<E>, E, const WORKERS: usize> Bound for Member<A, S, E, WORKERS> {
    type HandlerSlot = A::HandlerSlot;

    #[inline(always)]
    fn handler_slot(&mut self) -> &mut A::HandlerSlot {
        self.apply.handler_slot()
    }

    fn into_handler_slot(self) -> A::HandlerSlot {
        // `stop` isn't called if the worker's factory has panicked.
        self.share.leave(self.index);
        drop_quietly(self.share);
        self.apply.into_handler_slot()
    }
}

// SAFETY: `apply` and `share` uphold their own contracts.
unsafe impl<E, A: Apply<E>, S: Share<E>, const WORKERS: usize> Apply<E> for Member<A, S, E, WORKERS> {
    const ATOMIC_BATCHES: bool = A::ATOMIC_BATCHES;
    const FILTERS: bool = true;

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
        unsafe { self.share.picks(event, sequence, self.index, WORKERS) }
    }

    #[inline(always)]
    fn batch_start(&mut self, size: usize, backlog: usize) {
        self.apply.batch_start(size, backlog);
    }

    fn timeout(&mut self, next: Sequence) {
        self.apply.timeout(next);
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
        unsafe { self.share.apply((&mut self.apply, self.index), events, first, closes, at) }
    }

    fn stop(&mut self) {
        self.share.leave(self.index);
        self.apply.stop();
    }
}
