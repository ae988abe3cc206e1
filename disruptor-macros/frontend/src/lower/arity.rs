//! Checks the number of parameters of closures.

use disruptor_syntax::{Arg, Body, Expr, Report};
use proc_macro2::TokenTree;

/// Compares the parameters of each closure with the arguments that its stage passes.
pub(super) fn check(body: &Body, report: &mut Report) {
    for clause in &body.stages {
        if clause.has_error || clause.is_polled() || clause.arity_fits() {
            continue;
        }
        let Some(handler) = &clause.handler else { continue };
        let Some(takes) = handler.parameters() else { continue };
        let name = &clause.name;
        let called_with = match &clause.args {
            Some(args) => list(args),
            None => "&event, sequence, end_of_batch".to_owned(),
        };
        let parameters =
            |count| if count == 1 { "1 parameter".to_owned() } else { format!("{count} parameters") };
        let state = if clause.options.state.is_some() { "&mut state, " } else { "" };
        let text = format!(
            "the closure of stage `{name}` has {}, but is called with `({state}{called_with})`",
            parameters(takes)
        );
        let help = match &clause.args {
            Some(args) => {
                match missing(args, handler, !state.is_empty()).filter(|_| takes == clause.arity() + 1) {
                    Some(word) => {
                        let list =
                            if args.is_empty() { word.to_owned() } else { format!("{called_with}, {word}") };
                        format!(
                            "add it to the list, `{name}({list})`, or give the closure {}",
                            parameters(clause.arity())
                        )
                    }
                    None => format!("give the closure {}, or change the list", parameters(clause.arity())),
                }
            }
            None => {
                format!("give the closure 3 parameters, or list its arguments: `{name}(&*) = |event| …;`")
            }
        };
        report.error(handler.parameter_list().unwrap_or_else(|| handler.place()), text, help);
    }
}

/// Returns `sequence`, `end_of_batch` or `context` if that name is the closure's last parameter, and is
/// missing from the argument list.
fn missing(args: &[Arg], handler: &Expr, has_state: bool) -> Option<&'static str> {
    let closure = handler.closure()?;
    let [TokenTree::Ident(last)] = &closure.parameters.last()?[..] else { return None };
    let word = ["sequence", if has_state { "context" } else { "end_of_batch" }]
        .into_iter()
        .find(|word| last == word)?;
    let known = args.iter().any(|arg| written(arg) == word);
    (!known).then_some(word)
}

/// Joins the arguments of a list with commas.
fn list(args: &[Arg]) -> String {
    let mut list = String::new();
    for arg in args {
        if !list.is_empty() {
            list += ", ";
        }
        list += &written(arg);
    }
    list
}

fn written(arg: &Arg) -> String {
    match arg {
        Arg::Access { access, .. } => access.to_string(),
        Arg::Sequence => "sequence".to_owned(),
        Arg::EndOfBatch => "end_of_batch".to_owned(),
        Arg::Context(_) => "context".to_owned(),
    }
}
