//! The stages of a pipeline and their order, as data and as drawings.

use serde::{Deserialize, Serialize};

/// The stages of a pipeline and their order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
pub struct Topology {
    /// The pipeline's name.
    pub name: String,
    /// The order of the stages, in the arrow syntax of `disruptor!`.
    #[cfg_attr(feature = "describe", schema(example = "< journal -> check -> notify >"))]
    pub flow: String,
    /// The stages, upstream first.
    pub stages: Vec<TopologyStage>,
    /// A drawing for a terminal.
    pub text: String,
    /// A Mermaid flowchart.
    pub mermaid: String,
    /// A graph in Graphviz's DOT language.
    pub dot: String,
}

/// A stage and its dependencies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
pub struct TopologyStage {
    /// The stage's name.
    pub name: String,
    /// The kind of the stage, such as `filter`.
    pub kind: String,
    /// Its direct upstream stages.
    pub after: Vec<String>,
}
