//! Decides which stages run in this process, for a multi-process pipeline.

use crate::error::SpawnError;
use crate::notes::Role;
use crate::stage::{HandlerSlot, Options};
use crate::stage_list::StageList;

/// The parts of a pipeline that a process has asked to run.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// The names of the stages to run, or `None` to run every stage that has a handler.
    pub stages: Option<Vec<String>>,
    /// True if the process also takes the pollers among the selected stages.
    pub pollers: bool,
    /// True if the process runs the producer.
    pub producer: bool,
}

impl Default for Wanted {
    fn default() -> Self {
        Self { stages: None, pollers: true, producer: true }
    }
}

impl Wanted {
    /// Returns whether the process has selected this stage by name, or `None` if it selects no stages by
    /// name.
    fn names(&self, stage: &str) -> Option<bool> {
        self.stages.as_ref().map(|stages| stages.iter().any(|name| name == stage))
    }
}

/// Where the stages run.
#[derive(Debug, Default)]
pub(crate) struct Places {
    wanted: Wanted,
    /// The progress words of the stages that run in other processes.
    pub(crate) elsewhere: Vec<usize>,
    /// The progress words of the pollers that this process owns.
    pub(crate) polled: Vec<usize>,
    /// The role of each progress word, wherever it runs.
    pub(crate) roles: Vec<(usize, Role)>,
    /// The handlers that hold data, each with its progress word and the name of its type.
    pub(crate) holders: Vec<(usize, &'static str)>,
    /// The word of the stage that the setting `clear` has added.
    clear: Option<usize>,
    /// The words of a thread whose stages are split between this process and other processes.
    split: Vec<usize>,
    /// The word of a stage that changes events although it has no list.
    unlisted_writer: Option<usize>,
}

impl Places {
    pub(crate) fn new(wanted: Wanted) -> Self {
        Self { wanted, ..Self::default() }
    }

    /// Adds a stage. Call this for all stages of a thread before [`runs`](Self::runs).
    pub(crate) fn add(&mut self, word: usize, role: Role, is_clear: bool) {
        self.roles.push((word, role));
        if is_clear {
            self.clear = Some(word);
        }
    }

    /// Notes the handler of a stage that was added.
    pub(crate) fn add_handler<K: HandlerSlot>(&mut self, word: usize, options: &Options) {
        if options.writes_unlisted {
            self.unlisted_writer = Some(word);
        }
        if size_of::<K>() > 0 && self.clear != Some(word) {
            self.holders.push((word, std::any::type_name::<K::Handler>()));
        }
    }

    /// Returns true if the thread of the stages with these words runs in this process. The words in `away`
    /// belong to stages whose handlers mark them as running elsewhere.
    pub(crate) fn runs(&mut self, stage_list: &dyn StageList, words: &[usize], away: &[usize]) -> bool {
        let names = |word: usize| self.wanted.names(stage_list.name_of(word));
        // Ignore the `clear` stage when deciding, because every process has its handler. It runs wherever the
        // other stages of its thread run. If it is alone on its thread, it runs in the producer's process.
        let others = words.iter().filter(|word| Some(**word) != self.clear);
        let here: Vec<_> = others.map(|word| !away.contains(word) && names(*word) != Some(false)).collect();
        let runs = if here.is_empty() {
            self.wanted.producer || names(words[0]) == Some(true)
        } else {
            !here.contains(&false)
        };
        if !runs {
            self.elsewhere.extend(words);
            if here.contains(&true) {
                self.split = words.to_vec();
            }
        }
        runs
    }

    /// Returns true if this process owns the poller with this word.
    pub(crate) fn polls(&mut self, stage_list: &dyn StageList, word: usize) -> bool {
        let polls = self.wanted.pollers && self.wanted.names(stage_list.name_of(word)) != Some(false);
        if polls {
            self.polled.push(word);
        }
        polls
    }

    /// Returns an error if the stages can't be distributed over processes as requested. Without a segment,
    /// all stages must run in this process.
    pub(crate) fn check(&self, stage_list: &dyn StageList, has_segment: bool) -> Result<(), SpawnError> {
        if !self.split.is_empty() {
            let stages = self.split.iter().map(|word| stage_list.name_of(*word).to_owned()).collect();
            return Err(SpawnError::SplitThread { stages });
        }
        if let Some(word) = self.unlisted_writer.filter(|_| has_segment) {
            return Err(SpawnError::UnlistedWriter { stage: stage_list.name_of(word) });
        }
        match self.elsewhere.first() {
            Some(word) if !has_segment => Err(SpawnError::Elsewhere { stage: stage_list.name_of(*word) }),
            _ => Ok(()),
        }
    }
}
