//! Checks the number of parameters of closures.

use disruptor_syntax::service::{Parameter, Service};
use disruptor_syntax::{Arg, Body, Expr, Report};
use proc_macro2::TokenTree;

/// Compares the parameters of each closure with the arguments that its stage passes.
pub(super) fn check(body: &Body, service: &Service, report: &mut Report) {
    for clause in &body.stages {
        if clause.has_error || clause.is_polled() || clause.arity_fits() {
            continue;
        }
        let Some(handler) = &clause.handler else { continue };
        let Some(takes) = handler.parameters() else { continue };
        let name = &clause.name;
        let args: Vec<_> = service.parameters(clause).into_iter().map(written).collect();
        let called_with = match &clause.args {
            Some(_) => args.join(", "),
            None => "&event, sequence, end_of_batch".to_owned(),
        };
        let parameters =
            |count| if count == 1 { "1 parameter".to_owned() } else { format!("{count} parameters") };
        let text = format!(
            "the closure of stage `{name}` has {}, but is called with `({called_with})`",
            parameters(takes)
        );
        let help = match &clause.args {
            Some(_) => match missing(&args, handler, clause.options.effect.is_some()) {
                Some(word) => {
                    let mut list: Vec<_> =
                        args.iter().map(String::as_str).filter(|arg| *arg != STATE).collect();
                    list.push(word);
                    let list = list.join(", ");
                    format!(
                        "add it to the list, `{name}({list})`, or give the closure {}",
                        parameters(args.len())
                    )
                }
                None => format!("give the closure {}, or change the list", parameters(args.len())),
            },
            None => {
                format!(
                    "give the closure 1 or 3 parameters, or list its arguments: `{name}(&field, sequence)`"
                )
            }
        };
        report.error(handler.parameter_list().unwrap_or_else(|| handler.place()), text, help);
    }
}

/// Returns `sequence`, `end_of_batch`, `context` or `follow_up` if that name is the closure's last parameter,
/// and is the only parameter missing from the argument list.
fn missing(args: &[String], handler: &Expr, is_effect: bool) -> Option<&'static str> {
    let closure = handler.closure()?;
    let [TokenTree::Ident(last)] = &closure.parameters.last()?[..] else { return None };
    let has_state = args.first().is_some_and(|first| first == STATE);
    let words = ["sequence", if has_state { "context" } else { "end_of_batch" }];
    let word = words.into_iter().chain(is_effect.then_some("follow_up")).find(|word| last == word)?;
    let known = args.iter().any(|arg| arg == word);
    (!known && closure.parameters.len() == args.len() + 1).then_some(word)
}

/// How messages show the first parameter of a stateful stage.
const STATE: &str = "the state";

/// Returns a parameter as it is written in the argument list.
pub(super) fn written(parameter: Parameter<'_>) -> String {
    match parameter {
        Parameter::Listed(Arg::Access { access, .. }) => access.to_string(),
        Parameter::Listed(Arg::Sequence) => "sequence".to_owned(),
        Parameter::Listed(Arg::EndOfBatch) => "end_of_batch".to_owned(),
        Parameter::Listed(Arg::Replayed) => "replayed".to_owned(),
        Parameter::Context(_) => "context".to_owned(),
        Parameter::FollowUp(_) => "follow_up".to_owned(),
        Parameter::EffectKey => "effect_key".to_owned(),
        Parameter::Channel(channel) => channel.target.to_string(),
        Parameter::State(_) | Parameter::Listed(Arg::State) => STATE.to_owned(),
    }
}
