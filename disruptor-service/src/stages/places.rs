//! Decides which stages run in this process.

use crate::base::declaration::StageInfo;
use crate::config::Config;

/// Which stages this process could run.
pub struct Places {
    /// For each stage: whether this process has the stage's handler, and the first stage on the same thread.
    stages: Vec<(bool, usize)>,
    /// Whether processes can share the events, or `None` in a build without the feature `processes`.
    is_shareable: Option<bool>,
}

impl Places {
    /// Creates the value from its two fields.
    #[must_use]
    pub fn new(stages: Vec<(bool, usize)>, is_shareable: Option<bool>) -> Self {
        Self { stages, is_shareable }
    }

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
        let no_directory = "other processes can't find this service: set its `socket_directory`";
        self.require_shareable()
            .and(config.directory.as_ref().map(drop).ok_or_else(|| no_directory.to_owned()))
            .map_err(|reason| format!("the stage `{stage}` is `Elsewhere`, but {reason}"))
    }
}
