//! Warns about `move` closures that add to a captured number but never read it. For example, `move |price|
//! total += price` only changes the closure's own copy of `total`. rustc warns about `total += *price`, but
//! not when the right-hand side is a reference.

use disruptor_syntax::{
    Body, Closure, Location, Report, StageClause, is_joint, is_punct, normalize_spacing, to_stream,
};
use proc_macro2::{Ident, TokenTree};

pub(super) fn check(body: &Body, report: &mut Report) {
    for clause in &body.stages {
        let Some(handler) = clause.handler.as_ref().filter(|handler| handler.is_move_closure()) else {
            continue;
        };
        let Some(closure) = handler.closure().filter(|_| !clause.has_error && clause.arity_fits()) else {
            continue;
        };
        let Some(total) = lost_total(&closure, clause) else { continue };
        let text = format!(
            "the closure of `{}` adds to its own copy of `{total}`, and nothing reads that copy",
            clause.name
        );
        let help = format!(
            "leave out `move` and start the pipeline with `run`, or make `{total}` a field of a `Handler`, \
             which `join` returns"
        );
        report.warning(Location::from(total.span()), text, help);
    }
}

/// Returns the captured variable if the closure only adds to it and never reads it.
fn lost_total(closure: &Closure, clause: &StageClause) -> Option<Ident> {
    let mut references = vec![];
    for (at, parameter) in closure.parameters.iter().enumerate() {
        match &parameter[..] {
            [TokenTree::Ident(name)] if clause.reads(at) => references.push(name.clone()),
            _ => {}
        }
    }
    let total = added_to(&closure.body, &references)?;
    // Count the variable's uses in the source text, not in the tokens, so that a use in a format string
    // (`"{total}"`) also counts.
    let body = to_stream(&closure.body);
    let name = total.to_string();
    let is_static = !name.contains(char::is_lowercase);
    (!is_static && body.to_string().matches(&name).count() == 1).then_some(total)
}

/// Finds a statement such as `total += price`, in which `price` is one of these references.
fn added_to(body: &[TokenTree], references: &[Ident]) -> Option<Ident> {
    for (at, token) in body.iter().enumerate() {
        let begins = at == 0 || is_punct(&body[at - 1], ';') || matches!(body[at - 1], TokenTree::Group(_));
        match (token, &body[at + 1..]) {
            (TokenTree::Group(group), _) => {
                let inside = added_to(&normalize_spacing(group.stream()), references);
                if inside.is_some() {
                    return inside;
                }
            }
            (TokenTree::Ident(total), [operator, equals, TokenTree::Ident(added), after @ ..])
                if begins
                    && is_joint(operator, "+-*/%^&|")
                    && is_punct(equals, '=')
                    && references.contains(added)
                    && after.first().is_none_or(|after| is_punct(after, ';')) =>
            {
                return Some(total.clone());
            }
            _ => {}
        }
    }
    None
}
