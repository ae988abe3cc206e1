//! Checks the name and the settings of a service, and gives every stage a clause.

use disruptor_syntax::service::{LOG_STAGES, Service};
use disruptor_syntax::{Arg, Body, Location, Report, StageClause, field_name};
use disruptor_topology::{Access, Mode, Target};
use proc_macro2::Ident;

use super::event;
use crate::lower::{chained, clear, lists};

/// Checks everything that doesn't need the topology. Afterwards, every stage in a chain has a clause.
pub(crate) fn prepare(body: &mut Body, service: &mut Service, report: &mut Report) {
    let Some((word, place)) = service.word() else { return };
    if service.reply_span.is_none() {
        let text = format!("`{word}` belongs in a service, but this declaration has no `reply`");
        report.error(place, text, "name the field that a call returns: `reply: result: YourType;`");
    }
    if body.named.is_none() {
        let help = "begin the declaration with `pub struct Bank;`, and start it with `Bank { … }.service()`";
        report.error(place, "a service must have a name", help);
    }
    input(body, service, place, report);
    unsupported(body, service, report);
    let placed = [body.unordered_stages.clone(), chained(body)].concat();
    if !placed.is_empty() && !placed.iter().any(|name| name == "journal") {
        let help = format!("begin the chain with it: `< journal -> {} >`", placed[0]);
        report.error(placed[0].span(), "a service must have the stage `journal`", help);
    }
    let has_event = body.settings.event.is_some();
    event::complete(body, service, report);
    log_stages(body, &placed, report);
    for name in placed {
        if body.clause(&name).is_none() {
            body.stages.push(StageClause::new(name));
        }
    }
    for clause in body.stages.iter_mut().filter(|clause| clause.args.is_none() && !clause.has_error) {
        if has_event {
            clause.args = Some(vec![lists::whole(clause, Mode::Read)]);
            continue;
        }
        let name = &clause.name;
        let help = format!("list what the stage reads and writes: `{name}(&field, &mut other)`");
        report.error(
            name.span(),
            format!("`{name}` needs an argument list, because this service has no `event`"),
            help,
        );
        clause.has_error = true;
    }
}

/// Checks that the input is one field with a type, and that the reply is another field.
fn input(body: &Body, service: &Service, place: Location, report: &mut Report) {
    match (body.settings.input.as_deref().unwrap_or_default(), &body.settings.input_type) {
        ([], _) => {
            let help = "name the field that is journaled: `input: raw: YourType;`";
            report.error(place, "a service must have an `input`", help);
        }
        ([field], None) => {
            let help = format!("write `input: {field}: YourType;`");
            report.error(field.span(), "the input of a service needs a type", help);
        }
        ([input], Some(_)) => {
            if let Some((reply, _)) = &service.reply
                && field_name(reply) == field_name(input)
            {
                let text = format!("`{reply}` is both the input and the reply");
                report.error(reply.span(), text, "give the event another field for the reply");
            }
        }
        ([_, second, ..], _) => {
            let help = "put the fields into one struct: `input: request: YourType;`";
            report.error(second.span(), "the input of a service must be one field", help);
        }
    }
}

/// Reports the settings that have no meaning in a service.
fn unsupported(body: &Body, service: &Service, report: &mut Report) {
    for name in &service.unsupported {
        let help = match name.to_string().as_str() {
            "producers" => "leave it out: any number of threads can call a service",
            "overflow" => "leave it out: a call waits for room until its deadline",
            _ => "move it to the stages with `effect`: an error in any other stage must stop the service",
        };
        report.error(name.span(), format!("a service can't have the setting `{name}`"), help);
    }
    if let Some((name, _)) = body.settings.clear.as_ref().filter(|(name, _)| clear::is_taken(body, name)) {
        clear::report_taken(name, report);
    }
}

/// Adds the clauses for `journal` and `replicate`, which read the input. Reports an error if the user has
/// written a clause for either stage.
fn log_stages(body: &mut Body, placed: &[Ident], report: &mut Report) {
    for stage in LOG_STAGES {
        if let Some(at) = body.stages.iter().position(|clause| clause.name == stage) {
            let clause = body.stages.remove(at);
            let text = format!("a service provides `{stage}` itself, so the stage can't have a clause");
            let help = format!("keep `{stage}` only in the chain, or give your own stage another name");
            report.error(clause.name.span(), text, help);
            body.unused_exprs.extend(clause.handler);
        }
        let Some(name) = placed.iter().find(|name| *name == stage) else { continue };
        let mut args = vec![];
        if let Some([input, ..]) = body.settings.input.as_deref() {
            let access = Access::read(Target::Field(field_name(input)));
            args.push(Arg::Access { access, field: None, kind: None, place: name.span().into() });
        }
        body.stages.push(StageClause { args: Some(args), ..StageClause::new(name.clone()) });
    }
}
