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

pub use parse::{clauses, is_named, parse};

use disruptor_syntax::{Declaration, Report};
use proc_macro2::TokenStream;

/// Parses and checks a declaration. Reports all errors, but skips checks that depend on an erroneous part.
#[must_use]
pub fn read(input: TokenStream) -> Declaration {
    let mut report = Report::default();
    let mut body = parse(input, &mut report);
    lower::correct_typos(&mut body, &mut report);
    if body.is_service() {
        lower::prepare_service(&mut body, &mut report);
    } else {
        lower::clear(&mut body, &mut report);
    }
    let lowered = lower::lower(&body);
    let plan = lower::check(&mut body, &lowered, &mut report);
    if plan.is_none() {
        // The report may already have an error about `input`, so the expansion doesn't check it again.
        body.settings.input = None;
    }
    let plan = plan.unwrap_or_else(|| fallback::plan(&body, &lowered));
    Declaration { body, plan, report }
}
