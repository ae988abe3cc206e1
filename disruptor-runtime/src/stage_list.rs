//! The stages of a pipeline and their progress words. In a declared pipeline they are fixed; in one that was
//! built at run time they may change.

use disruptor_topology::Topology;

use crate::sync::Arc;

/// The stages of a pipeline.
#[derive(Debug)]
pub(crate) enum StageList {
    /// The stages of a declaration. Their words are in the same order.
    Declared(&'static Topology),
    /// The stages of a pipeline that was built at run time. They may change at any time.
    Built(Arc<dyn BuiltStages>),
}

/// The stages of a pipeline that was built at run time. Each method corresponds to the [`StageList`] method
/// with the same name.
pub(crate) trait BuiltStages: std::fmt::Debug + Send + Sync {
    fn name(&self) -> &'static str;
    fn capacity(&self) -> usize;
    fn rows(&self) -> Vec<Row>;
    fn name_of(&self, word: usize) -> &'static str;
    fn label(&self, word: usize) -> String;
    fn after(&self, word: usize) -> Vec<String>;
    fn before(&self, word: usize) -> Vec<usize>;
    fn topology(&self) -> &'static Topology;
}

/// A stage, and the words of its workers.
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) words: Vec<usize>,
}

impl StageList {
    /// The pipeline's name.
    pub(crate) fn pipeline(&self) -> &'static str {
        match self {
            Self::Declared(topology) => topology.name,
            Self::Built(registry) => registry.name(),
        }
    }

    /// The number of words, whether used or not.
    pub(crate) fn capacity(&self) -> usize {
        match self {
            Self::Declared(topology) => topology.threads(),
            Self::Built(registry) => registry.capacity(),
        }
    }

    /// The current stages, in the order of the declaration.
    pub(crate) fn rows(&self) -> Vec<Row> {
        match self {
            Self::Declared(topology) => {
                let mut words = 0..;
                let mut row = |name, workers| Row { name, words: words.by_ref().take(workers).collect() };
                topology.stages.iter().map(|stage| row(stage.name, stage.workers)).collect()
            }
            Self::Built(registry) => registry.rows(),
        }
    }

    /// The name of the stage that has this word.
    pub(crate) fn name_of(&self, word: usize) -> &'static str {
        match self {
            Self::Declared(topology) => topology.stages[topology.stage_of(word)].name,
            Self::Built(registry) => registry.name_of(word),
        }
    }

    /// The label of the thread with this word: `risk`, or `work[2]` for one of several workers.
    pub(crate) fn label(&self, word: usize) -> String {
        match self {
            Self::Declared(topology) => topology.label(word),
            Self::Built(registry) => registry.label(word),
        }
    }

    /// The names of the stages that the stage with this word waits for; empty if it waits for the producers.
    pub(crate) fn after(&self, word: usize) -> Vec<String> {
        match self {
            Self::Declared(topology) => {
                let stages = topology.stages;
                let after = stages[topology.stage_of(word)].after.iter();
                after.map(|at| stages[*at].name.to_owned()).collect()
            }
            Self::Built(registry) => registry.after(word),
        }
    }

    /// The words of the stages that the stage with this word waits for; empty if it waits for the producers,
    /// or if the pipeline was built at run time.
    pub(crate) fn directly_before(&self, word: usize) -> Vec<usize> {
        let Self::Declared(topology) = self else { return Vec::new() };
        let after = topology.stages[topology.stage_of(word)].after;
        (0..topology.threads()).filter(|word| after.contains(&topology.stage_of(*word))).collect()
    }

    /// The words of all stages upstream of the stage with this word, directly or indirectly.
    pub(crate) fn before(&self, word: usize) -> Vec<usize> {
        match self {
            Self::Declared(topology) => {
                let after = |stage: usize| topology.stages[stage].after.to_vec();
                let before = reached(topology.stage_of(word), after);
                (0..topology.threads()).filter(|word| before.contains(&topology.stage_of(*word))).collect()
            }
            Self::Built(registry) => registry.before(word),
        }
    }

    /// The current stages and their order.
    pub(crate) fn topology(&self) -> &'static Topology {
        match self {
            Self::Declared(topology) => topology,
            Self::Built(registry) => registry.topology(),
        }
    }
}

/// Returns everything that can be reached from `start` in one or more steps.
pub(crate) fn reached<T: Copy + PartialEq>(start: T, steps: impl Fn(T) -> Vec<T>) -> Vec<T> {
    let (mut found, mut open) = (Vec::new(), steps(start));
    while let Some(next) = open.pop() {
        if !found.contains(&next) {
            found.push(next);
            open.extend(steps(next));
        }
    }
    found
}
