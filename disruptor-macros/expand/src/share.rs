//! The keys of shards: they decide which worker gets an event.

use disruptor_syntax::{Body, EventSetting, ShardKey, StageClause};
use disruptor_topology::Mode;
use proc_macro2::TokenStream;
use quote::quote_spanned;

use super::pick::{Field, picked_name, picked_part, projection};
use super::{call_site_at, hygienic, hygienic_at, local, local_at};

/// Generates the value with which a shard assigns events to its workers.
pub(super) fn share(body: &Body, clause: &StageClause) -> TokenStream {
    let ring = local("ring");
    match &clause.options.shard {
        None => quote_mixed!(__disruptor::InTurn),
        Some(ShardKey::Field { .. })
            if !body.settings.event.as_ref().is_some_and(EventSetting::may_have_fields) =>
        {
            quote_mixed!(__disruptor::InTurn)
        }
        Some(ShardKey::Field { field, .. }) => {
            let name = picked_name(0, field.span());
            let pattern = quote_spanned!(name.span()=> #field: ref #name);
            let key = Field { parameter: hygienic("K"), bounded: quote_mixed!(), pattern, written: None };
            let picked = picked_part(name, Mode::Read, &quote_mixed!(_), Some(key)).picked;
            let projection = projection(body, picked.as_slice());
            let by = hygienic_at(if clause.shares_by_hash() { "by_hash" } else { "by_value" }, field.span());
            // SAFETY of what is emitted: the projection returns the declared key, and the checks ensure that
            // the workers don't write it. `by_hash` is only for workers that write nothing.
            let place = call_site_at(field.span());
            quote_spanned!(place=> unsafe { __disruptor::#by(#ring.events(), #projection) })
        }
        Some(ShardKey::Event(key)) => {
            let (place, ring, key) = (call_site_at(key.span), local_at("ring", key.span), &key.tokens);
            let call = quote_spanned!(place=> disruptor_share(#ring.events(), #key));
            // SAFETY of what is emitted: if the workers write to events, the checks reject a function as the
            // shard key. The function itself is outside the `unsafe` block.
            let by_event = quote_mixed!(unsafe { __disruptor::by_event(__events, __key) });
            quote_mixed! {
                {
                    fn disruptor_share<E, K, F, A, B, C, X, Y, Z>(
                        __events: __disruptor::Events<E>,
                        __key: F
                    ) -> C
                    where
                        F: __disruptor::Fn(&E) -> K + __disruptor::KeyFunction<__disruptor::ByEvent<F>, A, X>,
                        K: __disruptor::EventKey<A, B, Y>,
                        E: __disruptor::SeenByAll<B, C, Z>,
                    {
                        #by_event
                    }
                    #call
                }
            }
        }
    }
}
