//! Validates a definition, and derives the order of its stages and the options of its stream.

use std::collections::{BTreeMap, BTreeSet};

use disruptor_api::{Definition, Problem};
use disruptor_engine::Options;
use disruptor_engine::config::Keep;

use super::definition::{self, DEFAULT_QUEUE_SLOTS};
use super::flow::{Flow, JOURNAL};
use super::kinds::StageKinds;
use crate::stages::recipients::Lineage;
use crate::stages::view::{PureStage, View};
use crate::{services, stages};

/// The validated stages of a definition.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) flow: Flow,
    pub(super) filters_and_maps: BTreeMap<String, PureStage>,
}

impl Plan {
    /// Validates a definition, compiles its filters and maps, and orders its stages. Returns all problems
    /// that it finds, and not just the first.
    pub(super) fn new(definition: &Definition, kinds: &StageKinds) -> Result<Self, Vec<Problem>> {
        Self::build(definition, kinds, None)
    }

    /// Like [`new`](Self::new). A definition that equals the `accepted` one may have parts that are no
    /// longer allowed.
    pub(super) fn build(
        definition: &Definition,
        kinds: &StageKinds,
        accepted: Option<&Definition>,
    ) -> Result<Self, Vec<Problem>> {
        let mut problems = definition::problems(definition);
        // Refuse stages and inputs that would write to a service's pipelines, and settings that a service
        // can't use.
        let target_pipelines = stages::targets(definition);
        problems.extend(kinds.services.problems(definition, &target_pipelines));
        for (name, input) in &definition.inputs {
            let place = format!("/inputs/{name}");
            problems.extend(
                crate::inputs::check(input, name, &kinds.sources)
                    .into_iter()
                    .map(|problem| problem.within(&place)),
            );
        }
        let (stage_problems, filters_and_maps) = stages::check(definition, &kinds.stages);
        problems.extend(stage_problems);
        let was_accepted = accepted == Some(definition);
        // Such a stage or input waits until it is allowed again.
        problems.retain(|it| !(was_accepted && it.code == disruptor_api::Code::NotAllowed));
        match Flow::read(definition, &kinds.stages.custom, &filters_and_maps) {
            Ok(flow) => {
                problems.extend(example_problems(definition, &flow));
                if problems.is_empty() { Ok(Self { flow, filters_and_maps }) } else { Err(problems) }
            }
            Err(flow_problems) => {
                problems.extend(flow_problems);
                Err(problems)
            }
        }
    }

    /// Returns the options of the pipeline's stream. If the stream's queue would exceed the memory budget,
    /// this fails. But if the `accepted` definition has that size too, the queue shrinks, so that an existing
    /// pipeline still opens, and a server with too little memory doesn't refuse a replica.
    pub(super) fn stream_options(
        &self,
        definition: &Definition,
        kinds: &StageKinds,
        accepted: Option<&Definition>,
    ) -> Result<Options, Vec<Problem>> {
        let mut options = own_options(definition, &self.flow);
        // A service has two pipelines, its log and its outputs. The outputs need options of their own.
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
        let may_shrink_queue = accepted.is_some_and(|it| it.size == definition.size);
        crate::memory::fit_into_budget(options, kinds.memory().account(name), name, may_shrink_queue)
            .map_err(|problem| vec![problem])
    }

    pub(super) fn lineage(&self, stage: &str) -> Lineage {
        Lineage { name: stage.to_owned(), upstream: self.flow.before(stage).map(str::to_owned).collect() }
    }

    /// Returns the filters and maps upstream of a stage.
    pub(super) fn view_before(&self, stage: &str) -> View {
        View::of(&self.filters_and_maps, self.flow.before(stage))
    }

    /// Like [`view_before`](Self::view_before), but includes the stage itself if it is a filter or a map.
    pub(super) fn view_after(&self, stage: &str) -> View {
        View::of(&self.filters_and_maps, self.flow.before(stage).chain(Some(stage)))
    }

    /// Returns the filters and maps for one set of running stages.
    pub(super) fn filters_and_maps_sharing_verdicts(&self) -> BTreeMap<String, PureStage> {
        let followed: BTreeSet<_> =
            self.flow.names_without_journal().flat_map(|it| self.flow.after(it)).collect();
        let copy = |(name, stage): (&String, &PureStage)| {
            (
                name.clone(),
                if followed.contains(name.as_str()) { stage.sharing_verdicts() } else { stage.clone() },
            )
        };
        self.filters_and_maps.iter().map(copy).collect()
    }
}

/// Returns a problem for each stage that the definition's examples name, but that the pipeline doesn't have.
/// An example lists the events that each stage `passes` and `rejects`.
fn example_problems(definition: &Definition, flow: &Flow) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (index, example) in definition.examples.iter().enumerate() {
        let passes = example.passes.keys().map(|stage| (stage, "passes"));
        let refuses = example.refuses.keys().map(|stage| (stage, "rejects"));
        for (stage, key) in passes.chain(refuses) {
            if stage == JOURNAL || flow.names_without_journal().any(|name| name == stage) {
                continue;
            }
            let names: Vec<_> = flow.names_without_journal().map(|name| format!("`{name}`")).collect();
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
    // Another pipeline's stage may route events to this pipeline, and resend them after a crash. The ids of
    // such events begin with `ROUTED_ID_PREFIX`. To recognize the duplicates, keep those ids even after
    // retention has removed the events.
    //
    // No stage can publish to a service's pipelines. There, an id with that prefix could only be a caller's
    // idempotency key, so it isn't kept.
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
    if let Some(order) = flow.consumer_order() {
        options = options.order(order);
    }
    options
}
