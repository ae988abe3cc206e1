//! Decides which stages run in this process, and creates their wrappers.

use disruptor_pipeline::Elsewhere;

use crate::collector::Collector;
use crate::config::Config;
use crate::declaration::{Declaration, StageInfo};
use crate::failure::Failure;
use crate::stages::{Effect, Plain, Stateful};
use crate::state::State;
use crate::wiring::Wiring;

/// Which stages this process could run.
pub struct Places {
    /// For each stage: whether this process has its handler, and the first stage of its thread.
    pub stages: Vec<(bool, usize)>,
    /// Whether processes can share the events, or `None` in a build without the feature `processes`.
    pub is_shareable: Option<bool>,
}

impl Places {
    /// Returns the stages that this process doesn't run. Stages that share a thread stay together.
    pub(crate) fn elsewhere(&self, stages: &[StageInfo], config: &Config) -> Result<Vec<usize>, String> {
        let only = config.only_stages.as_ref();
        let is_selected =
            |stage: usize| only.is_none_or(|only| only.iter().any(|name| name == stages[stage].name));
        let obstacle = |stage: usize| {
            let mut thread =
                (0..stages.len()).filter(move |other| self.stages[*other].1 == self.stages[stage].1);
            thread.find(|other| !self.stages[*other].0 || !is_selected(*other))
        };
        for name in only.into_iter().flatten() {
            let Some(stage) = stages.iter().position(|stage| stage.name == name) else {
                let known: Vec<_> = stages.iter().map(|stage| stage.name).collect();
                return Err(format!("there is no stage `{name}`: the stages are `{}`", known.join("`, `")));
            };
            match obstacle(stage).map(|other| stages[other].name) {
                Some(other) if other == name => {
                    return Err(format!("`stages` selects `{name}`, which is `Elsewhere`"));
                }
                Some(other) => {
                    return Err(format!(
                        "`{name}` shares a thread with `{other}`: run both in the same process"
                    ));
                }
                None => {}
            }
        }
        Ok((0..stages.len()).filter(|stage| obstacle(*stage).is_some()).collect())
    }

    pub(crate) fn require_shareable(&self) -> Result<(), String> {
        match self.is_shareable {
            Some(true) => Ok(()),
            Some(false) => {
                Err("processes can't share the event: derive `disruptor_ipc::Shareable` for it".into())
            }
            None => Err("that needs Linux, and the feature `processes` of `disruptor-service`".into()),
        }
    }

    /// Checks that other processes can run the stages that this process doesn't run.
    pub(crate) fn check(&self, stages: &[StageInfo], config: &Config) -> Result<(), String> {
        let Some(stage) = self.elsewhere(stages, config)?.first().map(|stage| stages[*stage].name) else {
            return Ok(());
        };
        let no_directory = "other processes can't find this service: set its `socket_directory`";
        self.require_shareable()
            .and(config.directory.as_ref().map(drop).ok_or_else(|| no_directory.to_owned()))
            .map_err(|reason| format!("the stage `{stage}` is `Elsewhere`, but {reason}"))
    }
}

/// What the field of a state stage accepts: the initial state, or [`Elsewhere`].
#[diagnostic::on_unimplemented(
    message = "`{Self}` isn't the state of this stage, which is `{S}`",
    note = "pass the initial `{S}`, or `Elsewhere` if another process runs the stage"
)]
pub trait InitialState<S>: Clone + Send + 'static {
    /// False for `Elsewhere`.
    const IS_HERE: bool = true;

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
    const IS_HERE: bool = false;

    fn get(&self) -> Option<&S> {
        None
    }
}

fn runs_here<D: Declaration>(wiring: &Wiring<D>, stage: usize, has_handler: bool) -> Result<bool, Failure> {
    let is_here = !wiring.elsewhere.contains(&stage);
    if is_here && !has_handler {
        let reason = "the stage is `Elsewhere`, but this run needs all handlers in one process";
        return Err(Failure::storage(reason).in_stage(D::STAGES[stage].name));
    }
    Ok(is_here)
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
