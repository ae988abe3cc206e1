//! Decides which stages run in this process.

use crate::base::declaration::StageInfo;
use crate::config::Config;

/// Which stages this process could run.
pub struct Places {
    stages: Vec<Place>,
    /// Whether processes can share the events, or `None` in a build without the feature `processes`.
    is_shareable: Option<bool>,
}

struct Place {
    has_handler: bool,
    /// The first stage on the same thread.
    thread: usize,
}

impl Places {
    /// `stages` says for each stage whether this process has its handler, and which stage is the first on its
    /// thread. `is_shareable` is `None` in a build without the feature `processes`.
    #[must_use]
    pub fn new(stages: Vec<(bool, usize)>, is_shareable: Option<bool>) -> Self {
        let stages = stages.into_iter().map(|(has_handler, thread)| Place { has_handler, thread }).collect();
        Self { stages, is_shareable }
    }

    /// Returns the stages that this process doesn't run. Stages that share a thread stay together. Fails if
    /// the configuration selects a stage that doesn't exist, or that can't run here.
    pub(crate) fn elsewhere(&self, stages: &[StageInfo], config: &Config) -> Result<Vec<usize>, String> {
        let only = config.only_stages.as_ref();
        let is_selected =
            |stage: usize| only.is_none_or(|only| only.iter().any(|name| name == stages[stage].name));
        let may_run_here = |stage: usize| self.stages[stage].has_handler && is_selected(stage);
        // Finds a stage on the same thread that this process doesn't run, which may be the stage itself.
        let obstacle = |stage: usize| {
            let thread = self.stages[stage].thread;
            (0..stages.len()).find(|other| self.stages[*other].thread == thread && !may_run_here(*other))
        };
        for name in only.into_iter().flatten() {
            let Some(stage) = stages.iter().position(|stage| stage.name == name) else {
                let known: Vec<_> = stages.iter().map(|stage| stage.name).collect();
                return Err(format!("there is no stage `{name}`: the stages are `{}`", known.join("`, `")));
            };
            let Some(other) = obstacle(stage).map(|other| stages[other].name) else { continue };
            if other == name {
                return Err(format!("`stages` selects `{name}`, which is `Elsewhere`"));
            }
            return Err(format!("`{name}` shares a thread with `{other}`: run both in the same process"));
        }
        Ok((0..stages.len()).filter(|stage| obstacle(*stage).is_some()).collect())
    }

    pub(crate) fn require_shareable(&self) -> Result<(), String> {
        match self.is_shareable {
            Some(true) => Ok(()),
            Some(false) => Err(
                "processes can't share the event: declare its struct, and derive `disruptor_ipc::Shareable`"
                    .into(),
            ),
            None => {
                Err("several processes need Linux, and the feature `processes` of `disruptor-service`".into())
            }
        }
    }

    /// Checks that other processes can run the stages that this process doesn't run.
    pub(crate) fn check(&self, stages: &[StageInfo], config: &Config) -> Result<(), String> {
        let Some(stage) = self.elsewhere(stages, config)?.first().map(|stage| stages[*stage].name) else {
            return Ok(());
        };
        let obstacle = |reason: &str| format!("the stage `{stage}` is `Elsewhere`, but {reason}");
        self.require_shareable().map_err(|reason| obstacle(&reason))?;
        if config.directory.is_none() {
            return Err(obstacle("other processes can't find this service: set its `socket_directory`"));
        }
        Ok(())
    }
}
