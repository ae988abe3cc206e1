//! Handles the backlogs of existing stages when a pipeline's definition changes.

use std::collections::BTreeSet;

use disruptor_api::Definition;
use disruptor_engine::{Error, Stream};

use super::flow::{Flow, JOURNAL, REPLICATE};
use crate::util::log;

/// Removes the consumers of stages that are gone, and logs each backlog that the change affects.
pub(super) fn apply(stream: &Stream, old: &Definition, new: &Definition, flow: &Flow) -> Result<(), Error> {
    // Take the old stage names from the flow as well, because custom stages appear only there.
    let graph = old.flow.as_deref().and_then(|flow| disruptor_topology::parse(flow).ok()).unwrap_or_default();
    let in_flow = graph.stages().map(|stage| graph.name(stage));
    let old_stages: BTreeSet<&str> = in_flow.chain(old.stages.keys().map(String::as_str)).collect();
    // The built-in stages keep their consumers, but a local pipeline may define its own stage `replicate`.
    let is_stage = |name: &str| name != JOURNAL && (name != REPLICATE || old.stages.contains_key(name));
    let pipeline = &new.name;
    for consumer in stream.consumers() {
        let name = consumer.name.as_str();
        let lag = consumer.lag;
        let position = consumer.position;
        if !old_stages.contains(name) || !is_stage(name) {
            continue;
        }
        let backlog = format!("its backlog of {lag} events from sequence {position} on");
        if flow.graph.stage_named(name).is_none() {
            crate::stages::forget_routed(stream, name)?;
            // Remove the stage's consumer. Otherwise retention would keep its unhandled events forever.
            stream.remove_consumer(name)?;
            if lag > 0 {
                log(format_args!("warning: removing the stage {pipeline}/{name} discards {backlog}"));
            }
            continue;
        }
        let is_changed = |stage: &str| old.stages.get(stage) != new.stages.get(stage);
        if lag > 0 && (old.flow != new.flow || flow.before(name).any(is_changed)) {
            log(format_args!(
                "the stage {pipeline}/{name} will get {backlog}, filtered by the new definition"
            ));
        }
    }
    Ok(())
}
