//! Checks each stage of a service on its own.

use disruptor_syntax::service::{Service, is_log_stage};
use disruptor_syntax::{Arg, Body, Report, StageClause};
use disruptor_topology::Target;

use crate::lower::{Lowered, named};

/// Reports any feature of a stage that a service doesn't allow, because a replay couldn't reproduce its
/// behaviour.
pub(in crate::lower) fn check(body: &Body, service: &Service, lowered: &Lowered, report: &mut Report) {
    for clause in &body.stages {
        let name = &clause.name;
        if clause.options.effect.is_some() && clause.options.state.is_some() {
            // `kinds` has reported that.
            continue;
        }
        if clause.is_polled() {
            let help = "make it an effect, `{ effect }`, or emit outputs and read them from their stream";
            report.error(name.span(), format!("`{name}` is polled, but a service can't have pollers"), help);
            continue;
        }
        shard(lowered, clause, report);
        if clause.options.effect.is_none() {
            replayed(clause, report);
        }
        if !clause.has_error {
            arguments(clause, service, report);
        }
    }
}

/// Checks the argument list and the handler.
fn arguments(clause: &StageClause, service: &Service, report: &mut Report) {
    let (name, stage) = (&clause.name, service.stage(&clause.name));
    if let Some((_, context)) = stage.context.filter(|_| clause.options.state.is_none()) {
        let text = format!("`{name}` takes `context`, but only a stateful stage has a context");
        let help = format!(
            "add `{{ state: YourType }}` to `{name}`, or let a stateful stage copy the value to a field"
        );
        report.error(context, text, help);
    }
    if let Some(channel) = stage.channels.first().filter(|_| clause.options.state.is_none()) {
        let text = format!("`{name}` sends to `{}`, but only a stateful stage can send", channel.target);
        let help =
            format!("add `{{ state: YourType }}` to `{name}`, or move the channel to a stateful stage");
        report.error(channel.target.span(), text, help);
    }
    if let Some((_, effect_key)) = stage.effect_key.filter(|_| clause.options.effect.is_none()) {
        let text = format!("`{name}` takes `effect_key`, but only an effect has one");
        report.error(effect_key, text, format!("add `{{ effect }}` to `{name}`, or take `sequence`"));
    }
    if let Some((_, follow_up)) = stage.follow_up {
        if clause.options.effect.is_none() {
            let text = format!("`{name}` takes `follow_up`, but only an effect can make follow-up calls");
            let help = match clause.options.state {
                Some(_) => {
                    format!("write the result to a field, and let an effect after `{name}` make the call")
                }
                None => format!("add `{{ effect }}` to `{name}`"),
            };
            report.error(follow_up, text, help);
        } else if clause.takes_end_of_batch() {
            let text = format!("`{name}` can't take both `follow_up` and `end_of_batch`");
            let help = "leave `end_of_batch` out: a repeated effect has other batches, so its calls \
                        couldn't be logged once";
            report.error(follow_up, text, help);
        }
    }
    if clause.args().iter().any(|arg| matches!(arg, Arg::Replayed)) {
        let text = format!("`{name}` takes `replayed`, but a service must do the same in a replay");
        let help = "move what a replay must not repeat to a stage with `{ effect }`";
        report.error(clause.list.unwrap_or(name.span()), text, help);
    }
    for (access, place) in clause.accesses() {
        if access.target == Target::Batch {
            let text = format!("`{name}` takes `{access}`, but a service handles its calls one by one");
            report.error(place, text, "take the fields of one event; an effect can also take `end_of_batch`");
        }
    }
    match &clause.handler {
        Some(factory) if clause.is_factory() && clause.options.state.is_none() => {
            let text = format!("`{name}` has a factory, but a service can't have factories");
            let help =
                "write the handler without `||` before it: every recovery evaluates the expression again";
            report.error(factory.parameter_list().unwrap_or(factory.place()), text, help);
        }
        None if clause.options.state.is_none() => named::fields(clause, report),
        _ => {}
    }
}

/// Checks a stage that runs again during a replay. Such a stage must not depend on batch boundaries or on
/// timing, because both differ in a replay.
fn replayed(clause: &StageClause, report: &mut Report) {
    let (name, options) = (&clause.name, &clause.options);
    if clause.takes_end_of_batch() {
        let text = format!("`{name}` takes `end_of_batch`, but a replay has other batches");
        let help = "leave `end_of_batch` out, or do the work that needs it in a stage with `{ effect }`";
        report.error(clause.list.unwrap_or(name.span()), text, help);
    }
    if let Some(timeout) = &options.timeout {
        let text = format!("`{name}` has a `timeout`, but a replay has no pauses");
        let help = "set a timer with `context.set_timer` in a stateful stage, or move `timeout` to an effect";
        report.error(timeout.place(), text, help);
    }
    if let Some(policy) = &options.on_error {
        let text = format!("`{name}` has an `on_error`, but a replay might not repeat its decisions");
        let help = "write a rejected input's error to the reply; only a stage with `{ effect }` can have \
                    `on_error`";
        report.error(policy.place(), text, help);
    }
}

/// Checks that each worker of a shard can recover.
fn shard(lowered: &Lowered, clause: &StageClause, report: &mut Report) {
    let name = &clause.name;
    let Some(workers) = lowered.shards.workers(name) else { return };
    if is_log_stage(name) {
        let text = format!("`{name}` can't be a shard: a service has one log");
        report.error(workers.place, text, format!("write `{name}` in the chain, without brackets"));
    } else if clause.options.effect.is_some() {
        let text = format!("the effect `{name}` can't be a shard: an effect has one position in the log");
        let help = format!("write `{name}` in the chain without brackets, or declare several effects");
        report.error(workers.place, text, help);
    }
}
