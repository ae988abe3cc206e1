//! Collects the fields of a service that declares no event struct, so that the macro can generate one.

use disruptor_syntax::service::{GENERATED_EVENT, Service};
use disruptor_syntax::{
    Arg, Body, EventSetting, Expr, Location, Report, ShardKey, field_name, suggest, without_whitespace,
};
use disruptor_topology::Target;
use proc_macro2::{Ident, Span, TokenTree};

/// Fills in what a service may leave out: the setting `event`, and the types of fields.
pub(super) fn complete(body: &mut Body, service: &mut Service, report: &mut Report) {
    if body.settings.event.is_some() || body.settings.event_has_error {
        return type_returned_reply(body, service);
    }
    refuse_whole_event(body, report);
    let mut fields = typed_fields(body, service, report);
    // A setting or a list with an error may be the one that has the missing type.
    let is_complete = body.settings.input_type.is_some()
        && service.reply.is_some()
        && !body.stages.iter().any(|clause| clause.has_error);
    for arg in body.stages.iter_mut().flat_map(|clause| clause.args.iter_mut().flatten()) {
        let Arg::Access { access, field: Some(field), kind: kind @ None, place } = arg else { continue };
        if type_of(&fields, field).is_none() {
            if is_complete {
                let known: Vec<_> = fields.iter().map(|(name, _)| field_name(name)).collect();
                let known: Vec<_> = known.iter().map(String::as_str).collect();
                let guess = suggest::closest(&field_name(field), &known);
                let guess = guess.map(|guess| format!("did you mean `{guess}`? ")).unwrap_or_default();
                let help = format!(
                    "{guess}write the type in one of the lists, `{access}: Type`, or declare a struct: \
                     `event: YourType;`"
                );
                report.error(*place, format!("the field `{field}` has no type"), help);
            }
            let unknown = Expr { tokens: "()".parse().expect("a type"), span: field.span() };
            fields.push((field.clone(), unknown));
        }
        *kind = type_of(&fields, field).map(|kind| kind.tokens.clone());
    }
    let mut named = vec![];
    for (field, kind) in fields {
        match field {
            TokenTree::Ident(name) => named.push((name, kind)),
            number => {
                needs_struct(number.span().into(), &number.to_string(), "give the field a name", report)
            }
        }
    }
    service.generated_fields = Some(named);
    let kind = Expr::of(&[Ident::new(GENERATED_EVENT, Span::call_site()).into()]);
    body.settings.event = kind.map(|kind| EventSetting { kind, value: None });
}

/// Gives `-> reply` the type of the setting `reply`, where the macro can't infer it from a handler.
fn type_returned_reply(body: &mut Body, service: &Service) {
    let Some((reply, reply_type)) = &service.reply else { return };
    for clause in body.stages.iter_mut().filter(|clause| clause.handler.is_none()) {
        if let (Some(_), None, Some(args)) = (clause.returns, &clause.options.state, &mut clause.args)
            && let Some(Arg::Access { field: Some(field), kind: kind @ None, .. }) = args.last_mut()
            && field_name(field) == field_name(reply)
        {
            *kind = Some(reply_type.tokens.clone());
        }
    }
}

/// Returns each field whose type is written somewhere, and reports fields with two types.
fn typed_fields(body: &Body, service: &Service, report: &mut Report) -> Vec<(TokenTree, Expr)> {
    let input = body.settings.input.iter().flatten().next().cloned().zip(body.settings.input_type.clone());
    let mut fields: Vec<_> = input.into_iter().chain(service.reply.clone()).collect();
    for arg in body.stages.iter().flat_map(|clause| clause.args()) {
        let Arg::Access { field: Some(field), kind: Some(kind), .. } = arg else { continue };
        let Some(kind) = Expr::new(kind.clone()) else { continue };
        let Some(first) = type_of(&fields, field) else {
            fields.push((field.clone(), kind));
            continue;
        };
        let [first, second] = [first, &kind].map(|kind| without_whitespace(kind.tokens.clone()));
        if first != second {
            let text = format!("the field `{field}` has two types, `{first}` and `{second}`");
            report.error(kind.place(), text, "write the type once, or give one of the fields another name");
        }
    }
    fields
}

fn type_of<'a>(fields: &'a [(TokenTree, Expr)], field: &TokenTree) -> Option<&'a Expr> {
    fields.iter().find(|(name, _)| field_name(name) == field_name(field)).map(|(_, kind)| kind)
}

/// Reports code that would get the generated struct, whose name and layout are the macro's own.
fn refuse_whole_event(body: &mut Body, report: &mut Report) {
    if let Some((word, _)) = &body.settings.clear {
        needs_struct(word.span().into(), "clear", "leave `clear` out", report);
    }
    for clause in &mut body.stages {
        if let Some(ShardKey::Event(key)) = &clause.options.shard {
            let fix = "let an earlier stage write the key to a field, and write `shard: &field`";
            needs_struct(key.place(), "shard: function", fix, report);
            clause.has_error = true;
        }
        for arg in clause.args.iter().flatten() {
            if let Arg::Access { access, place, .. } = arg
                && access.target == Target::Event
            {
                needs_struct(*place, &access.to_string(), "list the fields", report);
                clause.has_error = true;
            }
        }
    }
}

fn needs_struct(place: Location, what: &str, fix: &str, report: &mut Report) {
    let text = format!("`{what}` needs an event struct, but this service has no `event`");
    report.error(place, text, format!("{fix}, or declare a struct: `event: YourType;`"));
}
