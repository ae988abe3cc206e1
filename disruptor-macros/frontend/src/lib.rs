//! The front end of `disruptor!`. It turns tokens into a checked plan and reports all errors.
//!
//! `disruptor-syntax` defines the tree of a declaration, and `disruptor-expand` turns the plan into code.
//!
//! | module | purpose |
//! |---|---|
//! | `parse` | turns tokens into the tree |
//! | `lower` | turns the tree into a topology, which `disruptor-topology` checks |
//! | `fallback` | plans a declaration with errors, so that the expansion keeps its type |

mod fallback;
mod lower;
mod parse;

pub use disruptor_syntax::with_whole_fragments;
pub use parse::{Conditional, clauses, conditional, is_named, parse};

use disruptor_syntax::service::{Service, WRONG_MACRO};
use disruptor_syntax::{Declaration, Report};
use proc_macro2::TokenStream;

/// Parses and checks a declaration. Reports all errors, but skips checks that depend on an erroneous part.
///
/// A service is an error here. [`read_any`] also reads services.
#[must_use]
pub fn read(input: TokenStream) -> Declaration {
    let (mut declaration, service) = read_any(input);
    if let Some((_, place)) = service.and_then(|service| service.word()) {
        declaration.report.error(place, WRONG_MACRO.0, WRONG_MACRO.1);
        declaration.plan.is_valid = false;
    }
    declaration
}

/// Like [`read`], but also returns the service-specific parts of the declaration.
#[must_use]
pub fn read_any(input: TokenStream) -> (Declaration, Option<Service>) {
    let (mut report, mut words) = (Report::default(), Service::default());
    let mut body = parse::parse_any(input, &mut words, &mut report);
    lower::correct_typos(&mut body, &mut words, &mut report);
    lower::complete_lists(&mut body);
    let mut service = words.word().is_some().then_some(words);
    match &mut service {
        Some(service) => lower::prepare_service(&mut body, service, &mut report),
        None => lower::clear(&mut body, &mut report),
    }
    let lowered = lower::lower(&body);
    let plan = lower::check(&mut body, service.as_mut(), &lowered, &mut report);
    if plan.is_none() {
        // Drop the `input` setting. The frontend may already have reported an error in it, and rustc would
        // report that error a second time.
        body.settings.input = None;
    }
    let plan = plan.unwrap_or_else(|| fallback::plan(&body, &lowered));
    (Declaration { body, plan, report }, service)
}
