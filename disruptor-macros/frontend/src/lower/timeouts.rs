//! Finds a `timeout` that would never be called.

use disruptor_syntax::settings::WAITS;
use disruptor_syntax::{Body, Report};
use proc_macro2::{TokenStream, TokenTree};

use super::Lowered;

/// `timeout` is called only by wait strategies that have a timeout. A thread uses the wait strategy of its
/// first stage.
pub(super) fn check(body: &Body, lowered: &Lowered, report: &mut Report) {
    for clause in &body.stages {
        // Skip polled stages: the module `poll` already reports a `timeout` option on them.
        let Some(timeout) = clause.options.timeout.as_ref().filter(|_| !clause.is_polled()) else { continue };
        let Some(stage) = lowered.graph.stage_named(&clause.name.to_string()) else { continue };
        let first = lowered.graph.name(lowered.first_on_thread(stage));
        let own = body.clause_named(first).and_then(|clause| clause.options.wait.as_ref());
        let wait = own.or(body.settings.wait.as_ref());
        if wait.is_none_or(|wait| never_times_out(wait.value().tokens)) {
            let waits = wait.map_or("PhasedBackoff".to_owned(), |wait| wait.value().tokens.to_string());
            let name = &clause.name;
            let whose = if name == first {
                "its wait".to_owned()
            } else {
                format!("it runs on the thread of `{first}`, whose wait")
            };
            let text =
                format!("the `timeout` of `{name}` is never called: {whose} `{waits}` has no time limit");
            let help = format!("give `{first}` a wait with a limit: `wait: TimeoutBlocking::with_limit(…)`");
            report.error(timeout.place(), text, help);
        }
    }
}

/// Returns true for a built-in wait strategy that has no time limit. The macro can't tell whether a custom
/// strategy has one.
fn never_times_out(wait: TokenStream) -> bool {
    let mut tokens = wait.into_iter();
    let Some(TokenTree::Ident(name)) = tokens.next() else { return false };
    if name == "TimeoutBlocking" || !WAITS.iter().any(|known| name == known) {
        return false;
    }
    // `PhasedBackoff::before(…)` eventually falls back to the wait strategy in its parentheses.
    let before = tokens.any(|token| matches!(&token, TokenTree::Ident(method) if *method == "before"));
    match tokens.next() {
        Some(TokenTree::Group(last)) if before => never_times_out(last.stream()),
        _ => true,
    }
}
