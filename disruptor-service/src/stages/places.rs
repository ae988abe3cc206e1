//! Decides which stages run in this process.
//!
//! A service's stages can run in several processes that share the ring. A stage runs in another process if
//! the program passes `Elsewhere` as its handler, or if `Builder::stages` selects only other stages. That
//! selection is `Config::only_stages`.

use crate::base::declaration::StageInfo;
use crate::config::Config;

/// Which stages this process could run.
pub struct Places {
    /// For each stage: whether this process has its handler, and the thread that runs it.
    stages: Vec<(bool, usize)>,
    /// Whether processes can share the events, or `None` in a build without the feature `processes`.
    is_shareable: Option<bool>,
}

impl Places {
    /// `stages` has a pair `(has_handler, thread)` for each stage. `has_handler` is true if this process has
    /// the stage's handler. `thread` is the index of the first stage on the same thread.
    ///
    /// `is_shareable` says whether processes can share the events. It is `None` in a build without the
    /// feature `processes`.
    #[must_use]
    pub fn new(stages: Vec<(bool, usize)>, is_shareable: Option<bool>) -> Self {
        Self { stages, is_shareable }
    }

    /// Returns the indexes of the stages that this process doesn't run.
    ///
    /// Fails if `only_stages` names a stage that doesn't exist, or that can't run here.
    pub(crate) fn elsewhere(&self, stages: &[StageInfo], config: &Config) -> Result<Vec<usize>, String> {
        for name in config.only_stages.iter().flatten() {
            self.check_selected(name, stages, config)?;
        }
        // A stage runs elsewhere if any stage on its thread can't run here.
        let elsewhere: Vec<_> =
            (0..stages.len()).filter(|stage| self.find_obstacle(*stage, stages, config).is_some()).collect();
        if config.partition.is_some() && !elsewhere.is_empty() {
            return Err("a service with partitions must run all its stages in one process".to_owned());
        }
        Ok(elsewhere)
    }

    /// Checks that the stage `name`, which the configuration selects, exists and can run in this process.
    fn check_selected(&self, name: &str, stages: &[StageInfo], config: &Config) -> Result<(), String> {
        let Some(stage) = stages.iter().position(|stage| stage.name == name) else {
            let known: Vec<_> = stages.iter().map(|stage| stage.name).collect();
            return Err(format!("there is no stage `{name}`: the stages are `{}`", known.join("`, `")));
        };
        // `obstacle` is a stage on the same thread that can't run here. It may be `stage` itself.
        let Some(obstacle) = self.find_obstacle(stage, stages, config) else { return Ok(()) };
        let other = stages[obstacle].name;
        if other == name {
            // The program has passed `Elsewhere` in place of this stage's handler.
            return Err(format!("`stages` selects `{name}`, which is `Elsewhere`"));
        }
        Err(format!("`{name}` shares a thread with `{other}`: run both in the same process"))
    }

    /// Returns the first stage that shares a thread with `stage`, but can't run in this process. The result
    /// may be `stage` itself.
    fn find_obstacle(&self, stage: usize, stages: &[StageInfo], config: &Config) -> Option<usize> {
        let (_, own_thread) = self.stages[stage];
        self.stages.iter().zip(stages).position(|(&(has_handler, thread), info)| {
            thread == own_thread && !(has_handler && is_selected(info, config))
        })
    }

    /// Fails unless the ring's events can be put in memory that several processes share.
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
        let elsewhere = self.elsewhere(stages, config)?;
        let Some(&first_elsewhere) = elsewhere.first() else { return Ok(()) };
        let stage = stages[first_elsewhere].name;
        let obstacle = |reason: &str| format!("the stage `{stage}` is `Elsewhere`, but {reason}");
        self.require_shareable().map_err(|reason| obstacle(&reason))?;
        if config.directory.is_none() {
            return Err(obstacle("other processes can't find this service: set its `socket_directory`"));
        }
        Ok(())
    }
}

/// Whether the configuration selects a stage for this process. By default, it selects all.
fn is_selected(stage: &StageInfo, config: &Config) -> bool {
    config.only_stages.as_ref().is_none_or(|only| only.iter().any(|name| name == stage.name))
}
