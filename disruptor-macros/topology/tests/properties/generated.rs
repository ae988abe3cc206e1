//! Generated graphs.

use disruptor_topology::{Access, Graph, Mode, StageId, Target};
use proptest::{collection::vec, prelude::*, sample::select};

use crate::oracle::Entry;

/// A graph with numbered stages. It has the arrows as they are declared, and an access list for each stage.
#[derive(Clone, Debug)]
pub(crate) struct Model {
    pub(crate) n: usize,
    pub(crate) edges: Vec<(usize, usize)>,
    pub(crate) lists: Vec<Vec<Entry>>,
}

impl Model {
    /// Returns the same graph for the library. The stages are called `s0`, `s1` and so on, and all are in a
    /// chain.
    pub(crate) fn graph(&self) -> (Graph, Vec<StageId>) {
        let mut graph = Graph::new();
        let stages: Vec<_> = (0..self.n).map(|index| graph.add_stage(format!("s{index}"))).collect();
        stages.iter().for_each(|&stage| graph.place(stage));
        for &(from, to) in &self.edges {
            graph.add_edge(stages[from], stages[to]);
        }
        for (&stage, list) in stages.iter().zip(&self.lists) {
            for entry in list {
                let target = match entry.what {
                    '*' => Target::Event,
                    '[' => Target::Batch,
                    letter => Target::Field(letter.to_string()),
                };
                graph.add_access(
                    stage,
                    Access { target, mode: if entry.writes { Mode::Write } else { Mode::Read } },
                );
            }
        }
        (graph, stages)
    }
}

/// Generates random acyclic graphs of `1..=most` stages. The graphs range from very sparse to nearly
/// complete.
pub(crate) fn acyclic(most: usize) -> impl Strategy<Value = Model> {
    (1..=most, 0.02..0.95_f64).prop_flat_map(|(n, density)| {
        let numbers = Just((0..n).collect::<Vec<_>>()).prop_shuffle();
        let drawn = vec(proptest::bool::weighted(density), n * (n - 1) / 2);
        (numbers, drawn).prop_map(move |(numbers, drawn)| {
            let pairs = (0..n).flat_map(|from| (from + 1..n).map(move |to| (from, to)));
            let edges = pairs.zip(drawn).filter(|&(_, drawn)| drawn);
            let edges = edges.map(|((from, to), _)| (numbers[from], numbers[to])).collect();
            Model { n, edges, lists: vec![Vec::new(); n] }
        })
    })
}

/// Generates any graphs of `1..=most` stages: with or without cycles, with `a -> a`, and with repeated
/// arrows.
pub(crate) fn any(most: usize) -> impl Strategy<Value = Model> {
    (1..=most).prop_flat_map(|n| {
        let edges = vec((0..n, 0..n), 0..=2 * n);
        edges.prop_map(move |edges| Model { n, edges, lists: vec![Vec::new(); n] })
    })
}

/// Adds access lists to the graphs. With `writing`, some of the entries write.
pub(crate) fn with_lists(
    models: impl Strategy<Value = Model>,
    writing: bool,
) -> impl Strategy<Value = Model> {
    let entry = (select(vec!['a', 'b', 'c', 'd', 'e', 'f', '*', '[']), proptest::bool::weighted(0.3));
    let entry = entry.prop_map(move |(what, writes)| Entry { what, writes: writes && writing });
    models.prop_flat_map(move |model| {
        let lists = vec(vec(entry.clone(), 0..3), model.n);
        lists.prop_map(move |lists| Model { lists, ..model.clone() })
    })
}
