//! Creates the wrappers of the stages that run in this process.
//!
//! In these functions, `stage` is an index into `D::STAGES`.

use std::sync::Arc;

use disruptor_pipeline::Elsewhere;

use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::handler::state::State;
use crate::stages::collector::Collector;
use crate::stages::wiring::Wiring;
use crate::stages::{Effect, Plain, Stateful};

/// What the field of a stateful stage accepts: the initial state, or [`Elsewhere`]. `Place` only keeps
/// the two implementations apart.
#[diagnostic::on_unimplemented(
    message = "`{Self}` isn't the state of this stage, which is `{S}`",
    note = "pass the initial `{S}`, or `Elsewhere` if another process runs the stage"
)]
pub trait InitialState<S, Place> {
    /// Returns the state, unless the stage runs in another process.
    fn into_state(self) -> Option<S>;
}

#[diagnostic::do_not_recommend]
impl<S> InitialState<S, ()> for S {
    fn into_state(self) -> Option<S> {
        Some(self)
    }
}

#[diagnostic::do_not_recommend]
impl<S> InitialState<S, Elsewhere> for Elsewhere {
    fn into_state(self) -> Option<S> {
        None
    }
}

/// Returns true if this process runs the stage. Fails if it must run the stage, but lacks the handler.
fn runs_here<D: Declaration>(wiring: &Wiring<D>, stage: usize, has_handler: bool) -> Result<bool, Failure> {
    let is_here = !wiring.stages_elsewhere.contains(&stage);
    if is_here && !has_handler {
        let reason = "the stage is `Elsewhere`, but this run needs all handlers in one process";
        return Err(Failure::storage(reason).in_stage(D::STAGES[stage].name));
    }
    Ok(is_here)
}

/// Creates the wrapper around the handler of a plain stage. Returns `None` if the stage runs in another
/// process.
///
/// `has_handler` is false if the program has passed `Elsewhere` for the stage.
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

/// Creates a worker of a stateful stage, unless the stage runs in another process. `initial` is the stage's
/// initial state, or `None` if the program has passed `Elsewhere` for it.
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
    match initial {
        Some(initial) if is_here => wiring.state(stage, worker, initial.clone()).map(Some),
        _ => Ok(None),
    }
}

/// Creates the wrapper around an effect's handler. Returns `None` if the stage runs in another process.
/// `has_handler` is false if the program has passed `Elsewhere` for the stage.
///
/// # Errors
/// Fails if no process can run the stage.
pub fn effect<D: Declaration>(
    wiring: &mut Wiring<D>,
    stage: usize,
    has_handler: bool,
    takes_end_of_batch: bool,
) -> Result<Option<Effect<D>>, Failure> {
    Ok(runs_here(wiring, stage, has_handler)?.then(|| wiring.effect(stage, takes_end_of_batch)))
}

/// Creates the collector. Only the main process gets the collector's settings, so this returns `None` in a
/// stage process.
pub fn collector<D: Declaration>(wiring: &mut Wiring<D>) -> Option<Collector<D>> {
    Some(Collector::new(wiring.collector.take()?, Arc::clone(&wiring.ports)))
}
