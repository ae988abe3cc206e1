//! Decides which stages run in this process, creates their wrappers, and starts the pipeline.

use std::marker::PhantomData;

use disruptor_pipeline::__private::{Elsewhere, Pipeline, RingMemory, Single, StageSet, Wait};
use disruptor_pipeline::producers::Producer;

use crate::collector::Collector;
use crate::declaration::Declaration;
use crate::failure::Failure;
use crate::slot::Slot;
use crate::stages::{Effect, Plain, Stateful};
use crate::state::State;
use crate::wiring::{Launched, Wiring};

/// What the field of a state stage accepts: the initial state, or [`Elsewhere`].
#[diagnostic::on_unimplemented(
    message = "`{Self}` isn't the state of this stage, which is `{S}`",
    note = "pass the initial `{S}`, or `Elsewhere` if another process runs the stage"
)]
pub trait InitialState<S>: Clone + Send + 'static {
    /// Returns the state, unless the stage runs in another process.
    fn get(&self) -> Option<&S>;
}

#[diagnostic::do_not_recommend]
impl<S: State> InitialState<S> for S {
    fn get(&self) -> Option<&S> {
        Some(self)
    }
}

#[diagnostic::do_not_recommend]
impl<S> InitialState<S> for Elsewhere {
    fn get(&self) -> Option<&S> {
        None
    }
}

fn runs_here<D: Declaration>(_: &mut Wiring<D>, stage: usize, has_handler: bool) -> Result<bool, Failure> {
    if has_handler {
        Ok(true)
    } else {
        Err(Failure::storage("the stage is `Elsewhere`").in_stage(D::STAGES[stage].name))
    }
}

/// Creates the wrapper of a plain stage, unless the stage runs in another process.
///
/// # Errors
/// Fails if no process can run the stage.
pub fn plain<D: Declaration>(
    wiring: &mut Wiring<D>,
    stage: usize,
    has_handler: bool,
) -> Result<Option<Plain>, Failure> {
    Ok(runs_here(wiring, stage, has_handler)?.then(|| wiring.plain(stage)))
}

/// Creates a worker of a state stage, unless the stage runs in another process.
///
/// # Errors
/// Fails if no process can run the stage, or if its state can't be loaded.
pub fn state<D: Declaration, S: State>(
    wiring: &mut Wiring<D>,
    stage: usize,
    worker: usize,
    initial: Option<&S>,
) -> Result<Option<Stateful<S>>, Failure> {
    let is_here = runs_here(wiring, stage, initial.is_some())?;
    initial.filter(|_| is_here).map(|initial| wiring.state(stage, worker, initial.clone())).transpose()
}

/// Creates the wrapper of an effect, unless the stage runs in another process.
///
/// # Errors
/// Fails if no process can run the stage.
pub fn effect<D: Declaration>(
    wiring: &mut Wiring<D>,
    stage: usize,
    has_handler: bool,
    takes_end_of_batch: bool,
) -> Result<Option<Effect>, Failure> {
    Ok(runs_here(wiring, stage, has_handler)?.then(|| wiring.effect(stage, takes_end_of_batch)))
}

/// Creates the collector, unless another process has the log.
pub fn collector<D: Declaration>(wiring: &mut Wiring<D>) -> Option<Collector<D>> {
    wiring.collector.is_some().then(|| wiring.collector())
}

/// The memory of a service's ring.
type MemoryOf<E, const N: usize, const COUNT: usize> = RingMemory<Slot<E>, Single, N, COUNT>;

/// Starts the pipeline of a service whose events are of type `E`.
pub struct Starter<E>(PhantomData<fn() -> E>);

impl<E> Starter<E> {
    /// Returns the starter for this type of events.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "only the expansion calls this")]
    pub fn new() -> Self {
        Self(PhantomData)
    }
}

/// Starts a pipeline whose stages all run in this process.
pub trait InThreads<E>: Sized {
    /// Starts the stages.
    ///
    /// # Errors
    /// Fails if a thread can't start.
    fn disruptor_start<D, S, I, W, const N: usize, const COUNT: usize>(
        self,
        _: &mut Wiring<D>,
        pipeline: Pipeline<S, I, Slot<E>, Single, W, N, COUNT>,
    ) -> Result<Launched<D>, Failure>
    where
        D: Declaration<Event = E>,
        E: Send + 'static,
        S: StageSet<MemoryOf<E, N, COUNT>, W, Pollers = ()> + 'static,
        I: FnMut() -> Slot<E>,
        W: Wait,
        Producer<(MemoryOf<E, N, COUNT>, S::Gates, W, S::First)>: Send + 'static,
    {
        Launched::new(pipeline.spawn())
    }
}

impl<E> InThreads<E> for Starter<E> {}
