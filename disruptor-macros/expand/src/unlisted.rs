//! Stages without an argument list whose handler isn't a closure. The signature of such a handler says
//! whether it changes the event, so it is rustc that must refuse a race.

use disruptor_syntax::{Body, ExpansionPlan, PlannedStage, Race};
use proc_macro2::{Ident, Span, TokenStream};
use quote::{format_ident, quote, quote_spanned};

use super::call_site_at;

/// Returns the trait that this stage's access must implement, unless the stage may change the event.
pub(super) fn only_reading(stage: &PlannedStage) -> Option<Ident> {
    stage
        .race
        .as_ref()
        .map(|_| format_ident!("DisruptorOnlyReading_{}", stage.name, span = Span::call_site()))
}

/// Generates those traits, whose messages are the errors about the races.
pub(super) fn races(body: &Body, plan: &ExpansionPlan) -> TokenStream {
    let mut traits = TokenStream::new();
    for stage in &plan.stages {
        let handler = body.clause(&stage.name).and_then(|clause| clause.handler.as_ref());
        if let (Some(Race { text, help }), Some(name)) = (&stage.race, only_reading(stage))
            && !handler.is_some_and(|handler| handler.is_closure())
        {
            traits.extend(quote! {
                #[diagnostic::on_unimplemented(message = #text, label = "this takes `&mut`", note = #help)]
                pub trait #name {}
                #[diagnostic::do_not_recommend]
                impl #name for __disruptor::Reads {}
            });
        }
    }
    traits
}

/// Passes a bound stage through the check for its race.
pub(super) fn checked(stage: &PlannedStage, bound: TokenStream, place: Span) -> TokenStream {
    let Some(name) = only_reading(stage) else { return bound };
    let call = quote_spanned!(call_site_at(place)=> disruptor_reads(#bound));
    quote! {
        {
            fn disruptor_reads<A: __disruptor::Accesses<Access: #name>>(
                __stage: __disruptor::Stage<A>,
            ) -> __disruptor::Stage<A> {
                __stage
            }
            #call
        }
    }
}
