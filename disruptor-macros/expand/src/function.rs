//! The handler fields of a named pipeline, for stages that have an argument list. Such a field holds either a
//! function or `Elsewhere`.
//!
//! For each of these stages, the macro generates a trait that both functions and `Elsewhere` implement. The
//! user can therefore write `Orders { risk: Elsewhere, … }` without supplying a function. When the pipeline
//! ends, it returns the same value that the user passed in.

use disruptor_syntax::{Body, Expr, PlannedStage, StageClause};
use proc_macro2::TokenStream;
use quote::{format_ident, quote};

use super::bind::binding_trait;
use super::listed::listed;
use super::{local, types};

/// Generates the trait that binds a stage's handler, and its implementations. `count` is the number of the
/// pipeline's progress words.
pub(super) fn binding(
    body: &Body,
    clause: &StageClause,
    planned: &PlannedStage,
    count: &TokenStream,
) -> Option<TokenStream> {
    let name = binding_trait(body, clause)?;
    let args = clause.args.as_deref()?;
    let (event, size, ring) = (types::event(body), types::size(body), local("ring"));
    let clone = planned.workers.as_ref().map(|_| quote!(+ __disruptor::Clone));
    let outcome = format_ident!("DisruptorR");
    let signature = types::function(clause, &event, &outcome);
    let (parameter, outcome) = match clause.returned() {
        Some(_) => (None, quote!(())),
        None => (Some(quote!(#outcome: __disruptor::Outcome)), quote!(#outcome)),
    };
    let bind = quote! {
        fn bind(
            self,
            #ring: __disruptor::Ring<#event, #size, #count>,
        ) -> __disruptor::Stage<
            impl __disruptor::Apply<#event, HandlerSlot = __disruptor::Ready<Self>> #clone
        >
    };
    let handler = Expr::new(quote!(self))?;
    let function = listed(body, args, clause, planned, &handler);
    // The `impl Apply` names the event's type, so the trait can't be more visible than the pipeline.
    let visibility = &body.named.as_ref()?.visibility;
    Some(quote! {
        #[doc(hidden)]
        #visibility trait #name<DisruptorR, DisruptorX>: __disruptor::Sized + __disruptor::Send #clone {
            #bind;
        }
        impl<DisruptorH, #parameter> #name<#outcome, ()> for DisruptorH
        where
            DisruptorH: #signature + __disruptor::Send #clone,
        {
            #bind { #function }
        }
        impl #name<(), __disruptor::Elsewhere> for __disruptor::Elsewhere {
            #bind { __disruptor::by_ref(#ring, self) }
        }
    })
}
