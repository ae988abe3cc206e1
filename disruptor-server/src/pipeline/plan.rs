//! Validates a definition, and derives the order of its stages and the options of its stream.

use std::collections::BTreeMap;

use disruptor_api::{Definition, Problem};
use disruptor_engine::Options;
use disruptor_engine::config::Keep;

use super::definition::{self, DEFAULT_QUEUE_SLOTS};
use super::flow::{Flow, JOURNAL};
use super::kinds::StageKinds;
use crate::stages::view::{PureStage, View};
use crate::{services, stages};

/// The validated stages of a definition.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) flow: Flow,
    /// All filters and maps.
    pub(super) pure: BTreeMap<String, PureStage>,
}

impl Plan {
    /// Validates a definition, compiles its filters and maps, and orders its stages. Returns all problems
    /// that it finds, and not just the first.
    pub(super) fn new(definition: &Definition, kinds: &StageKinds) -> Result<Self, Vec<Problem>> {
        let mut problems = definition::problems(definition);
        // Refuse whatever would write to a service's pipelines, or what a service can't use. The targets are
        // the pipelines that this definition's stages publish to.
        problems.extend(kinds.services.problems(definition, &stages::targets(definition)));
        for (name, input) in &definition.inputs {
            let place = format!("/inputs/{name}");
            problems.extend(
                crate::inputs::check(input, name, &kinds.sources)
                    .into_iter()
                    .map(|problem| problem.within(&place)),
            );
        }
        // `pure` has the compiled filters and maps.
        let (stage_problems, pure) = stages::check(definition, &kinds.stages);
        problems.extend(stage_problems);
        match Flow::read(definition, &kinds.stages.custom, &pure) {
            Ok(flow) => {
                problems.extend(example_problems(definition, &flow));
                if problems.is_empty() { Ok(Self { flow, pure }) } else { Err(problems) }
            }
            Err(flow_problems) => {
                problems.extend(flow_problems);
                Err(problems)
            }
        }
    }

    /// Returns the options of the pipeline's stream. `has_this_size` says whether the pipeline already exists
    /// with this queue size.
    pub(super) fn stream_options(
        &self,
        definition: &Definition,
        kinds: &StageKinds,
        has_this_size: bool,
    ) -> Result<Options, Vec<Problem>> {
        let mut options = own_options(definition, &self.flow);
        // A service's stream that isn't its log holds its outputs.
        if let Some(host) = kinds.services.owner_of(&definition.name)
            && !services::is_log(definition)
        {
            options = host.outputs_options(options);
        }
        // A service's streams never go idle, because the service keeps its publishers and its threads anyway.
        if let Some(policy) = &kinds.idle
            && definition.service.is_none()
        {
            options = options.idle(policy.clone());
        }
        let name = definition.name.as_str();
        // `attach` makes the stream's memory count against the pipeline's account, and refuses a queue that
        // exceeds the memory budget. With an `existing_name`, it shrinks such a queue instead, so that the
        // pipeline's events stay available. A new size counts as a new pipeline, and so can be refused.
        let existing_name = has_this_size.then_some(name);
        crate::memory::attach(options, kinds.memory().account(name), existing_name)
            .map_err(|problem| vec![problem])
    }

    /// Returns the filters and maps upstream of a stage.
    pub(super) fn view_before(&self, stage: &str) -> View {
        self.view_of(self.flow.before(stage))
    }

    /// Like [`view_before`](Self::view_before), but includes the stage itself if it is a filter or a map.
    pub(super) fn view_after(&self, stage: &str) -> View {
        self.view_of(self.flow.before(stage).chain(Some(stage)))
    }

    /// Returns a view of the filters and maps among the named stages. A view applies them to an event in
    /// order.
    fn view_of<'a>(&self, names: impl Iterator<Item = &'a str>) -> View {
        View::new(names.filter_map(|name| self.pure.get(name).cloned()).collect())
    }
}

/// Returns a problem for each stage that the definition's examples name, but that the pipeline doesn't have.
/// An example lists the events that each stage `passes` and `refuses`.
fn example_problems(definition: &Definition, flow: &Flow) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (index, example) in definition.examples.iter().enumerate() {
        let passes = example.passes.keys().map(|stage| (stage, "passes"));
        for (stage, key) in passes.chain(example.refuses.keys().map(|stage| (stage, "refuses"))) {
            // Every pipeline has the journal, but `names` leaves it out.
            if stage == JOURNAL || flow.names().any(|name| name == stage) {
                continue;
            }
            let names: Vec<_> = flow.names().map(|name| format!("`{name}`")).collect();
            let problem = Problem::new(format!("there is no stage `{}`", stage.escape_debug()));
            let help = format!("the stages are {}", names.join(", "));
            problems.push(problem.at(format!("/examples/{index}/{key}/{stage}")).help(help));
        }
    }
    problems
}

/// Returns the options that the definition itself sets.
fn own_options(definition: &Definition, flow: &Flow) -> Options {
    let mut options = Options::new()
        .ring(definition.size.unwrap_or(DEFAULT_QUEUE_SLOTS))
        .wait(definition.wait_strategy.unwrap_or_default().into());
    // A stage that routes events to this pipeline gives them ids with `ROUTED_ID_PREFIX`, and may resend them
    // after a crash. Keep those ids beyond retention, so that the duplicates are still recognized. A
    // service's pipelines are exempt: no stage can publish to them, so such an id there would be a caller's
    // idempotency key.
    if definition.service.is_none() {
        options = options.keep_ids(stages::ROUTED_ID_PREFIX);
    }
    if let Some(keep) = definition.retention {
        options = options.keep(Keep::from(keep).0);
    }
    if let Some(size) = definition.max_event {
        options = options.max_event(size.0 as usize);
    }
    // Each stage is a named consumer of the stream. The order makes it wait for its upstream stages.
    if let Some(order) = flow.consumers() {
        options = options.order(order);
    }
    options
}
