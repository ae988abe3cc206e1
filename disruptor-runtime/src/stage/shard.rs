//! Shards: stages of several workers, each on its own thread, that share the events.

use super::config::Options;
use super::diagnostics::Copied;
use super::share::{Share, Worker};
use super::{Apply, Bound, HandlerSlot, OnError, Stage, StageConfig, Tail};
use crate::barrier::Barrier;
use crate::memory::Memory;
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

// SAFETY: adds a stage for each worker, each with its own progress word. `Worker` picks different events for
// each worker.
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
        self,
        plan: &mut Launch<'a, M, impl Sized>,
        word: usize,
    ) -> Collect<'a, Self::Handler>
    where
        Self: 'a,
    {
        let worker = |index: usize| {
            let Stage { apply, wait, on_error, options } = &self.stage;
            let Options { batch, name, sees_withheld, .. } = options;
            let stage = Stage {
                apply: Worker::<A, S, WORKERS>::new(apply.clone(), self.share.clone(), index),
                wait: wait.clone(),
                on_error: on_error.clone(),
                options: Options {
                    core: self.cores.get(index).copied(),
                    batch: *batch,
                    name: name.as_ref().map(|name| format!("{name}[{index}]")),
                    sees_withheld: *sees_withheld,
                    before: Vec::new(),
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
