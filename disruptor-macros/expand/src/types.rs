//! The types and the ring size that a declaration names, as they stand in signatures.

use disruptor_syntax::{Arg, Body, DEFAULT_RING_SIZE, Expr, StageClause};
use disruptor_topology::{Mode, Target};
use proc_macro2::{Ident, Literal, TokenStream, TokenTree};
use quote::{quote, quote_spanned};

use super::call_site_at;

/// Returns the type of the events.
pub(super) fn event(body: &Body) -> TokenStream {
    body.settings.event.as_ref().map_or_else(|| quote!(()), |event| event.kind.tokens.clone())
}

/// Returns the type of an argument of a handler.
pub(super) fn argument(arg: &Arg, event: &TokenStream) -> TokenStream {
    match arg {
        Arg::Sequence => quote!(__disruptor::Sequence),
        Arg::EndOfBatch | Arg::Replayed => quote!(bool),
        Arg::State => unreachable!("a stateful stage's field has the state, and not a function"),
        Arg::Access { access, kind, .. } => {
            let part = match access.target {
                Target::Batch => quote!([#event]),
                Target::Event => event.clone(),
                // If the type is missing, the frontend has already reported that, and `()` serves as a
                // placeholder.
                Target::Field(_) => kind.clone().unwrap_or_else(|| quote!(())),
            };
            if access.mode == Mode::Read { quote!(&#part) } else { quote!(&mut #part) }
        }
    }
}

/// Returns the bound for a function that handles this stage. `outcome` is its result, unless it returns a
/// field.
pub(super) fn function(clause: &StageClause, event: &TokenStream, outcome: &Ident) -> TokenStream {
    let arguments = clause.args()[..clause.arity()].iter().map(|arg| argument(arg, event));
    let returned = match clause.returned() {
        Some(Arg::Access { kind, .. }) => quote!(#kind),
        _ => quote!(#outcome),
    };
    quote!(__disruptor::FnMut(#(#arguments),*) -> #returned)
}

/// Returns the ring size as a generic argument.
pub(super) fn size(body: &Body) -> TokenStream {
    let default = TokenTree::from(Literal::u128_unsuffixed(DEFAULT_RING_SIZE)).into();
    body.settings.ring.as_ref().map_or(default, |ring| {
        // Skip the generated size check for literals and plain names. The frontend has already checked a
        // literal. A name may be a generic parameter of the enclosing function, and rustc doesn't allow those
        // in constant expressions here.
        if is_name(ring) || ring.number().is_some() {
            let size = &ring.tokens;
            quote!({ #size })
        } else {
            let slots = slots(ring);
            quote!({ #slots })
        }
    })
}

/// Generates a check of the ring size.
pub(super) fn slots(ring: &Expr) -> TokenStream {
    let size = &ring.tokens;
    quote_spanned!(call_site_at(ring.span)=> __disruptor::slots(#size))
}

/// Returns true for a single identifier.
pub(super) fn is_name(expr: &Expr) -> bool {
    matches!(expr.trees()[..], [TokenTree::Ident(_)])
}
