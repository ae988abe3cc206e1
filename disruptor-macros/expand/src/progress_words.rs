//! The positions of the progress words in the pipeline's memory. Each thread of a stage has one progress
//! word, and the words are in stage order.

use disruptor_syntax::ExpansionPlan;
use proc_macro2::{Ident, Literal, TokenStream};
use quote::{ToTokens, format_ident, quote};

/// Generates a constant for each number of workers that isn't a literal.
pub(super) fn constants(plan: &ExpansionPlan) -> TokenStream {
    let mut constants = vec![];
    for (id, stage) in plan.stages.iter().enumerate() {
        if let Some(workers) = &stage.workers
            && workers.number().is_none()
        {
            let (name, count) = (constant(id), &workers.count);
            constants.push(quote!(const #name: usize = { #count };));
        }
    }
    quote!(#(#constants)*)
}

fn constant(id: usize) -> Ident {
    format_ident!("DISRUPTOR_WORKERS_{id}")
}

/// Returns the position of a stage's first progress word as a generic argument.
pub(super) fn first(plan: &ExpansionPlan, id: usize) -> TokenStream {
    let (mut number, mut constants) = (0, vec![]);
    for (before, stage) in plan.stages[..id].iter().enumerate() {
        match stage.workers.as_ref().map(|workers| workers.number()) {
            None => number += 1,
            Some(Some(workers)) => number += workers,
            Some(None) => constants.push(constant(before)),
        }
    }
    let number = Literal::usize_unsuffixed(number);
    if constants.is_empty() { quote!(#number) } else { quote!({ #number #(+ #constants)* }) }
}

/// Returns the number of progress words as a generic argument.
pub(super) fn all(plan: &ExpansionPlan) -> TokenStream {
    first(plan, plan.stages.len())
}

/// Returns the number of a shard's workers as a generic argument, or `None` for a stage that isn't a shard.
pub(super) fn workers(plan: &ExpansionPlan, id: usize) -> Option<TokenStream> {
    let workers = plan.stages[id].workers.as_ref()?;
    Some(match workers.number() {
        Some(number) => Literal::usize_unsuffixed(number).into_token_stream(),
        None => {
            let name = constant(id);
            quote!({ #name })
        }
    })
}
