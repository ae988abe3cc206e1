//! Finds closures that modify data that their stage has declared as read-only. rustc also reports these
//! closures, but its error can't mention the argument list.

use disruptor_syntax::service::{Parameter, Service};
use disruptor_syntax::{
    Arg, Body, Closure, Location, Report, StageClause, field_name, is_joint, is_mut_reference, is_punct,
    normalize_spacing,
};
use disruptor_topology::{Access, Mode};
use proc_macro2::{Ident, TokenTree};

/// Checks the parameters of closures that are `&` references.
pub(super) fn check(body: &mut Body, service: &Service, report: &mut Report) {
    for clause in &mut body.stages {
        if clause.has_error || clause.is_polled() || !clause.arity_fits() || clause.is_factory() {
            continue;
        }
        let Some(closure) = clause.handler.as_ref().and_then(|handler| handler.closure()) else { continue };
        for (at, parameter) in closure.parameters.iter().enumerate() {
            if !clause.reads(at) {
                continue;
            }
            let Some(place) = changed(parameter, &closure) else { continue };
            if let Some((takes, listed)) = other_order(&service.parameters(clause), &closure) {
                let text =
                    format!("the closure of `{}` takes `{takes}`, but its list is `{listed}`", clause.name);
                let help = format!("use the order of the list: `|{listed}|`");
                report.error(clause.handler().parameter_list().unwrap_or(place), text, help);
                // Skip further checks of this closure. Their errors would only result from the wrong
                // parameter order.
                clause.has_error = true;
                break;
            }
            tell(clause, at, place, report);
        }
    }
}

/// Finds where a closure declares this parameter as `&mut`, or assigns to it.
fn changed(parameter: &[TokenTree], closure: &Closure) -> Option<Location> {
    let [TokenTree::Ident(name), rest @ ..] = parameter else { return None };
    if is_mut_reference(rest) {
        Location::of(parameter)
    } else if is_bound_again(&closure.body, name) {
        None
    } else {
        written(&closure.body, name)
    }
}

pub(super) fn changes_first_parameter(closure: &Closure) -> bool {
    closure.parameters.first().is_some_and(|first| changed(first, closure).is_some())
}

/// Detects a closure whose parameters have the same names as the argument list, but in a different order.
/// Returns both orders as text.
fn other_order(parameters: &[Parameter<'_>], closure: &Closure) -> Option<(String, String)> {
    let (mut taken, mut listed) = (vec![], vec![]);
    for parameter in &closure.parameters {
        let [TokenTree::Ident(name), ..] = &parameter[..] else { return None };
        taken.push(name.to_string());
    }
    for parameter in parameters {
        listed.push(match parameter {
            Parameter::Listed(Arg::Access { field: Some(field), .. }) => field_name(field),
            Parameter::Listed(Arg::Access { field: None, .. }) => return None,
            Parameter::State(_) => taken.first()?.clone(),
            other => super::arity::written(*other),
        });
    }
    let orders = (taken.join(", "), listed.join(", "));
    taken.sort();
    listed.sort();
    (taken == listed && orders.0 != orders.1).then_some(orders)
}

fn tell(clause: &StageClause, at: usize, place: Location, report: &mut Report) {
    let name = &clause.name;
    // A closure without a list that changes the event has got the list `(&mut *)`.
    let Some(Arg::Access { access, .. }) = clause.args().get(at) else { return };
    let to_write = Access { mode: Mode::Write, ..access.clone() };
    let text = format!("`{name}` only reads `{access}`, but its closure changes it");
    report.error(place, text, format!("list it as `{to_write}`"));
}

/// Returns true if the closure's body may shadow the name.
fn is_bound_again(body: &[TokenTree], name: &Ident) -> bool {
    body.iter().enumerate().any(|(at, token)| match token {
        TokenTree::Group(group) => is_bound_again(&Vec::from_iter(group.stream()), name),
        TokenTree::Ident(word) => word == name && at > 0 && binds(&body[at - 1]),
        _ => false,
    })
}

/// Returns true if a name that follows this token may be a new variable, as after `let` or `|`.
fn binds(before: &TokenTree) -> bool {
    match before {
        TokenTree::Ident(before) => ["let", "mut", "ref", "for"].iter().any(|word| before == word),
        TokenTree::Punct(before) => "|,@".contains(before.as_char()),
        _ => false,
    }
}

/// Finds an assignment to the name, `*name = …`, or to a part of it, `name.field += …`.
fn written(body: &[TokenTree], name: &Ident) -> Option<Location> {
    for (at, token) in body.iter().enumerate() {
        match token {
            TokenTree::Group(group) => {
                let inside = normalize_spacing(group.stream());
                if let Some(place) = written(&inside, name) {
                    return Some(place);
                }
            }
            TokenTree::Ident(word) if word == name => {
                let starred = at > 0 && is_punct(&body[at - 1], '*');
                let dotted = at > 0 && is_punct(&body[at - 1], '.');
                let mut end = at + 1;
                while let [dot, TokenTree::Ident(_) | TokenTree::Literal(_), ..] = &body[end..]
                    && is_punct(dot, '.')
                {
                    end += 2;
                }
                // Don't report `*name.pointer = …`. It writes through a pointer that is stored in the event,
                // which may be valid even if the event is read-only.
                let inside = end > at + 1;
                if !dotted && starred != inside && assigns(&body[end..]) {
                    return Location::of(&body[at..end]);
                }
            }
            _ => {}
        }
    }
    None
}

/// Returns true at `=`, `+=` and the other assignment operators.
fn assigns(rest: &[TokenTree]) -> bool {
    let lone = |token| is_punct(token, '=') && !is_joint(token, "=");
    match rest {
        [first, ..] if lone(first) => true,
        [first, second, ..] => is_joint(first, "+-*/%^&|") && lone(second),
        _ => false,
    }
}
