//! Stages, arrows and accesses, each with an id.
//!
//! A graph can hold any declaration, valid or not. [`check`](crate::check()) finds its errors.

use crate::{access::Access, words};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// Ids are assigned from 0, in the order in which items are added to a [`Graph`]. An id is
        /// meaningless in any other graph.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub(crate) usize);

        impl $name {
            /// Returns the id's number, which counts from 0 in insertion order.
            #[must_use]
            pub fn index(self) -> usize {
                self.0
            }
        }
    };
}

id! {
    /// A stage of a [`Graph`].
    StageId
}
id! {
    /// An arrow of a [`Graph`].
    EdgeId
}
id! {
    /// An entry of a stage's access list in a [`Graph`].
    AccessId
}

#[derive(Clone, Debug)]
struct Stage {
    name: String,
    placed: bool,
    workers: usize,
    accesses: Vec<AccessId>,
}

/// The stages of a pipeline, the arrows between them, and the parts of the event that each stage accesses.
///
/// Every method that takes an id panics if the id is out of range for this graph.
#[derive(Clone, Debug, Default)]
pub struct Graph {
    stages: Vec<Stage>,
    edges: Vec<(StageId, StageId)>,
    accesses: Vec<Access>,
    input: Option<Vec<String>>,
}

impl Graph {
    /// Creates a graph without stages.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a stage that is not in a chain yet.
    ///
    /// A second stage with the same name gets its own id, and [`check`](crate::check()) reports it.
    pub fn add_stage(&mut self, name: impl Into<String>) -> StageId {
        self.stages.push(Stage { name: name.into(), placed: false, workers: 1, accesses: Vec::new() });
        StageId(self.stages.len() - 1)
    }

    /// Returns the stage with this name, or the first one if several have it.
    #[must_use]
    pub fn stage_named(&self, name: &str) -> Option<StageId> {
        self.stages.iter().position(|known| known.name == name).map(StageId)
    }

    /// Marks the stage as part of a chain. Only a stage without an arrow needs this, as in `< a >`.
    pub fn place(&mut self, stage: StageId) {
        self.stages[stage.0].placed = true;
    }

    /// Adds the arrow `from -> to`, and marks both stages as part of a chain. A duplicate arrow gets a second
    /// id and changes nothing else.
    pub fn add_edge(&mut self, from: StageId, to: StageId) -> EdgeId {
        self.place(from);
        self.place(to);
        self.edges.push((from, to));
        EdgeId(self.edges.len() - 1)
    }

    /// Adds an entry to the stage's access list.
    pub fn add_access(&mut self, stage: StageId, access: Access) -> AccessId {
        let id = AccessId(self.accesses.len());
        self.accesses.push(access);
        self.stages[stage.0].accesses.push(id);
        id
    }

    /// Returns the number of stages, including those that are in no chain.
    #[must_use]
    pub fn len(&self) -> usize {
        self.stages.len()
    }

    /// Whether the graph has no stages.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stages.is_empty()
    }

    /// Iterates over all stages, in insertion order.
    pub fn stages(&self) -> impl Iterator<Item = StageId> + use<> {
        (0..self.len()).map(StageId)
    }

    /// Returns the name of a stage.
    #[must_use]
    pub fn name(&self, stage: StageId) -> &str {
        &self.stages[stage.0].name
    }

    /// Whether the stage is in a chain.
    #[must_use]
    pub fn is_placed(&self, stage: StageId) -> bool {
        self.stages[stage.0].placed
    }

    /// Returns the number of workers that share the stage: 1 unless it is a shard.
    #[must_use]
    pub fn workers(&self, stage: StageId) -> usize {
        self.stages[stage.0].workers
    }

    /// Sets the number of workers that share the stage.
    pub fn set_workers(&mut self, stage: StageId, workers: usize) {
        self.stages[stage.0].workers = workers;
    }

    /// Sets the input fields, which already have a value when an event reaches the first stage.
    /// [`check`](crate::check()) then reports every other field that a stage reads before any stage writes
    /// it.
    pub fn set_input(&mut self, fields: Vec<String>) {
        self.input = Some(fields);
    }

    /// Returns the input fields in alphabetical order, or `None` if [`set_input`](Self::set_input) was never
    /// called.
    #[must_use]
    pub fn input(&self) -> Option<Vec<&str>> {
        let mut input = Vec::new();
        for field in self.input.as_ref()? {
            words::add(&mut input, field);
        }
        Some(input)
    }

    /// Iterates over the access list of a stage, in insertion order.
    pub fn accesses(&self, stage: StageId) -> impl Iterator<Item = (AccessId, &Access)> {
        self.stages[stage.0].accesses.iter().map(|&id| (id, &self.accesses[id.0]))
    }

    /// Iterates over all arrows with the stages at their two ends, in insertion order.
    pub fn edges(&self) -> impl Iterator<Item = (EdgeId, StageId, StageId)> {
        self.edges.iter().enumerate().map(|(id, &(from, to))| (EdgeId(id), from, to))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Target;

    #[test]
    fn ids_are_dense_and_in_the_order_of_adding() {
        let mut graph = Graph::new();
        assert!(graph.is_empty());
        let (a, b) = (graph.add_stage("a"), graph.add_stage("b"));
        assert_eq!(graph.stages().collect::<Vec<_>>(), [a, b]);
        assert_eq!((a.index(), b.index(), graph.len()), (0, 1, 2));
        assert_eq!((graph.name(b), graph.stage_named("b"), graph.stage_named("c")), ("b", Some(b), None));
    }

    #[test]
    fn an_edge_places_its_ends_and_may_be_repeated() {
        let mut graph = Graph::new();
        let [a, b, lone, idle] = ["a", "b", "lone", "idle"].map(|name| graph.add_stage(name));
        let (first, again) = (graph.add_edge(a, b), graph.add_edge(a, b));
        graph.place(lone);
        assert_eq!([a, b, lone, idle].map(|stage| graph.is_placed(stage)), [true, true, true, false]);
        assert_eq!(graph.edges().collect::<Vec<_>>(), [(first, a, b), (again, a, b)]);
    }

    #[test]
    fn accesses_belong_to_their_stage() {
        let mut graph = Graph::new();
        let (a, b) = (graph.add_stage("a"), graph.add_stage("b"));
        let whole = graph.add_access(b, Access::read(Target::Event));
        let field = graph.add_access(a, Access::write(Target::Field("x".into())));
        let of =
            |stage| graph.accesses(stage).map(|(id, access)| (id, access.to_string())).collect::<Vec<_>>();
        assert_eq!(of(a), [(field, "&mut x".to_owned())]);
        assert_eq!(of(b), [(whole, "&*".to_owned())]);
    }

    #[test]
    fn the_first_of_two_stages_with_one_name_is_found() {
        let mut graph = Graph::new();
        let (first, second) = (graph.add_stage("a"), graph.add_stage("a"));
        assert_ne!(first, second);
        assert_eq!(graph.stage_named("a"), Some(first));
    }
}
