//! The stages of a pipeline and their progress words. In a declared pipeline they are fixed; in one that was
//! built at run time they may change.

use disruptor_topology::Topology;

/// The stages of a pipeline. If it was built at run time, they may change at any time.
pub(crate) trait StageList: std::fmt::Debug + Send + Sync {
    /// The pipeline's name.
    fn pipeline(&self) -> &'static str;

    /// The number of words, whether used or not.
    fn capacity(&self) -> usize;

    /// The current stages, in the order of the declaration.
    fn rows(&self) -> Vec<Row>;

    /// The name of the stage that has this word.
    fn name_of(&self, word: usize) -> &'static str;

    /// The label of the thread with this word: `risk`, or `work[2]` for one of several workers.
    fn label(&self, word: usize) -> String;

    /// The names of the stages that the stage with this word waits for; empty if it waits for the producers.
    fn after(&self, word: usize) -> Vec<String>;

    /// The words of the stages that the stage with this word waits for; empty if it waits for the producers,
    /// or if the pipeline was built at run time.
    fn directly_before(&self, _word: usize) -> Vec<usize> {
        Vec::new()
    }

    /// The words of all stages upstream of the stage with this word, directly or indirectly.
    fn before(&self, word: usize) -> Vec<usize>;

    /// The current stages and their order.
    fn topology(&self) -> &'static Topology;
}

/// A stage, and the words of its workers.
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) words: Vec<usize>,
}

/// The stages of a declaration. Their words are in the same order.
impl StageList for &'static Topology {
    fn pipeline(&self) -> &'static str {
        self.name
    }

    fn capacity(&self) -> usize {
        self.threads()
    }

    fn rows(&self) -> Vec<Row> {
        let mut words = 0..;
        self.stages
            .iter()
            .map(|stage| Row { name: stage.name, words: words.by_ref().take(stage.workers).collect() })
            .collect()
    }

    fn name_of(&self, word: usize) -> &'static str {
        self.stages[self.stage_of(word)].name
    }

    fn label(&self, word: usize) -> String {
        Topology::label(self, word)
    }

    fn after(&self, word: usize) -> Vec<String> {
        self.stages[self.stage_of(word)].after.iter().map(|at| self.stages[*at].name.to_owned()).collect()
    }

    fn directly_before(&self, word: usize) -> Vec<usize> {
        let after = self.stages[self.stage_of(word)].after;
        (0..self.threads()).filter(|word| after.contains(&self.stage_of(*word))).collect()
    }

    fn before(&self, word: usize) -> Vec<usize> {
        let before = reached(self.stage_of(word), |stage| self.stages[stage].after.to_vec());
        (0..self.threads()).filter(|word| before.contains(&self.stage_of(*word))).collect()
    }

    fn topology(&self) -> &'static Topology {
        self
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
