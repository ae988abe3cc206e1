//! Checks that the macro can write out the types of a named pipeline. For that, the declaration must give the
//! types of listed fields, and of the wait strategies that are part of the producer's or a poller's type.

use disruptor_syntax::{Arg, Body, Expr, Report, StageClause};
use disruptor_topology::{Plan, StageId};

use super::Lowered;

pub(super) fn check(body: &Body, lowered: &Lowered, plan: &Plan, report: &mut Report) {
    let Some(named) = &body.named else { return };
    if body.settings.event.is_none() {
        let text = format!("the named pipeline `{}` must declare its event type", named.name);
        report.error(named.name.span(), text, "add `event: YourType;`");
    }
    for clause in &body.stages {
        if clause.handler.is_none() && clause.options.state.is_none() && !clause.has_error {
            fields(clause, report);
        }
    }
    typed("wait", body.settings.wait.as_ref(), report);
    typed("producer_wait", body.settings.producer_wait.as_ref(), report);
    for id in waking(lowered, plan, body) {
        typed(
            "wait",
            body.clause_named(lowered.graph.name(id)).and_then(|clause| clause.options.wait.as_ref()),
            report,
        );
    }
}

/// Returns the stages whose wait strategies are part of the producer's or a poller's type. These are the
/// polled stages, and the stages that wait on the producer, either from the start or after a poller is
/// dropped.
fn waking(lowered: &Lowered, plan: &Plan, body: &Body) -> Vec<StageId> {
    let clause = |id: StageId| body.clause_named(lowered.graph.name(id));
    let (mut found, mut open) = (vec![], plan.first_stages().to_vec());
    while let Some(id) = open.pop() {
        if !found.contains(&id) {
            found.push(id);
            if clause(id).is_some_and(|clause| clause.options.poll == Some("Release")) {
                open.extend_from_slice(plan.followers(id));
            }
        }
    }
    for id in lowered.graph.stages() {
        if !found.contains(&id) && clause(id).is_some_and(StageClause::is_polled) {
            found.push(id);
        }
    }
    found
}

/// Checks that each field in a stage's argument list has a type. This is required if the handler isn't in the
/// declaration, because the types can't be inferred then.
pub(super) fn fields(clause: &StageClause, report: &mut Report) {
    for arg in clause.args() {
        if let Arg::Access { access, field: Some(field), kind: None, place } = arg {
            let is_returned = clause.returned().is_some_and(|returned| std::ptr::eq(returned, arg));
            let access = if is_returned { format!("-> {field}") } else { access.to_string() };
            let text = format!(
                "the type of `{access}` can't be inferred, because `{}` has no handler here",
                clause.name
            );
            report.error(*place, text, format!("write `{access}: Type`"));
        }
    }
}

fn typed(name: &str, wait: Option<&Expr>, report: &mut Report) {
    if let Some(wait) = wait
        && wait.kind().is_none()
    {
        let text = "the type of this wait can't be inferred from its value";
        report.error(wait.place(), text, format!("write `{name}: Type = value`"));
    }
}
