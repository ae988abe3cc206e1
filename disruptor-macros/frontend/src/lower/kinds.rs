//! Checks `state`, `effect` and `-> field`, which mean the same in a pipeline and in a service.

use disruptor_syntax::{Arg, Body, Report};
use disruptor_topology::{Plan, StageId, Target};

use super::Lowered;

/// Checks each stage on its own.
pub(super) fn check(body: &Body, lowered: &Lowered, report: &mut Report) {
    for clause in body.stages.iter().filter(|clause| !clause.has_error) {
        let (name, options) = (&clause.name, &clause.options);
        if let (Some(effect), Some(_)) = (options.effect, &options.state) {
            let text = format!("`{name}` can't have both `state` and `effect`");
            let help =
                "split it in two: a stateful stage that writes a field, then an effect that reads the field";
            report.error(effect, text, help);
        } else if let (Some(workers), Some(_), None) =
            (lowered.shards.workers(name), &options.state, &options.shard)
        {
            let text = format!("the workers of `{name}` have state, but no key that assigns events to them");
            let help = "add the option `shard: &field`, so that events with equal keys reach the same state";
            report.error(workers.place, text, help);
        }
        if let Some(factory) =
            clause.handler.as_ref().filter(|_| options.state.is_some() && clause.is_factory())
        {
            let text = format!("`{name}` has `state`, so it can't have a factory");
            let help = "let the closure take the state first, as in `|state, field| …`";
            report.error(factory.parameter_list().unwrap_or(factory.place()), text, help);
        }
        if let Some(arrow) = clause.returns.filter(|_| clause.takes_batch()) {
            let text = format!("`{name}` takes a whole batch, so it can't return one event's field");
            report.error(arrow, text, "take `&mut [*]`, and write the field of each event");
        }
    }
}

/// Reports each stage that would run in a replay, although it comes after an effect, which doesn't. The
/// effects in `reported` already have an error.
pub(super) fn check_after_effects(
    body: &Body,
    lowered: &Lowered,
    plan: &Plan,
    reported: &[StageId],
    report: &mut Report,
) {
    let is_effect = |stage: StageId| body.is_effect(&lowered.stages[stage.index()]);
    for stage in lowered.graph.stages().filter(|stage| !is_effect(*stage)) {
        let name = lowered.graph.name(stage);
        let is_clear = body.clause_named(name).is_some_and(|clause| clause.sees_withheld);
        let mut upstreams = plan.upstreams(stage).iter();
        let Some(effect) = upstreams.find(|id| is_effect(**id) && !reported.contains(id) && !is_clear) else {
            continue;
        };
        let effect = lowered.graph.name(*effect);
        let text = format!("`{name}` runs after the effect `{effect}`, but a replay skips effects");
        let help = format!("order them as `{name} -> {effect}`, or add `{{ effect }}` to `{name}`");
        report.error(lowered.stages[stage.index()].span(), text, help);
    }
}

/// Returns the fields that a declaration without `input` leaves to the producer: all that no stage returns.
/// Returns `None` if no stage returns a field.
pub(super) fn implied_input(body: &Body) -> Option<Vec<String>> {
    let (mut input, mut returned) = (vec![], vec![]);
    for clause in &body.stages {
        for (at, arg) in clause.args().iter().enumerate() {
            if let Arg::Access { access, .. } = arg
                && let Target::Field(name) = &access.target
            {
                if at == clause.arity() { &mut returned } else { &mut input }.push(name.clone());
            }
        }
        for key in clause.options.shard.iter().flat_map(|key| key.fields()) {
            input.push(key.name.clone());
        }
    }
    input.retain(|name| !returned.contains(name));
    input.sort();
    input.dedup();
    (!returned.is_empty()).then_some(input)
}
