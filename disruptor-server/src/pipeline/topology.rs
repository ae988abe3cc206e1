//! The stages of a pipeline and their order, as data and as drawings.

use disruptor_api::{Definition, Producers, Topology, TopologyStage};
use disruptor_topology::{Drawing, Producers as DrawnProducers};

use super::definition::DEFAULT_QUEUE_SLOTS;
use super::flow::{Flow, JOURNAL};
use crate::stages::kind_of;

/// Describes a pipeline's stages for the API. `flow` has the graph of the stages in `definition`, and their
/// order.
pub(super) fn topology(definition: &Definition, flow: &Flow) -> Topology {
    let producers = match definition.producers.unwrap_or_default() {
        Producers::Multi => DrawnProducers::Multi,
        Producers::Single => DrawnProducers::Single,
    };
    let size = definition.size.unwrap_or(DEFAULT_QUEUE_SLOTS);
    // Draw only the order of the stages, under a title that shows the name, `size` and `producers`.
    let drawing = Drawing::from_plan(&flow.graph, &flow.plan).order_only().of_pipeline(
        &definition.name,
        size,
        producers,
    );
    let mut stages = Vec::new();
    for &stage in flow.plan.order() {
        let name = flow.graph.name(stage);
        // Every pipeline has the stage `journal`, so the definition gives no kind for it.
        let kind = if name == JOURNAL { JOURNAL } else { kind_of(definition, name).name() };
        let after = flow.after(name).map(str::to_owned).collect();
        stages.push(TopologyStage { name: name.to_owned(), kind: kind.to_owned(), after });
    }
    Topology {
        name: definition.name.clone(),
        flow: drawing.chains(),
        stages,
        text: drawing.text(),
        mermaid: drawing.mermaid(),
        dot: drawing.dot(),
    }
}
