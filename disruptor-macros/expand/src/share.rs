//! The keys of shards: they decide which worker gets an event.

use disruptor_syntax::{Body, Expr, KeyField, ShardKey, StageClause, field_name};
use proc_macro2::{Ident, Span, TokenStream};
use quote::{quote, quote_spanned};

use super::pick::{pattern_path, picked_name};
use super::{call_site_at, local, local_at, types};

/// Generates statements that borrow a key's fields from the place `event`, and then the key: a reference, or
/// a tuple of references. `optional` has the fields of an event that the macro generates. Those are
/// `Option`s, so the statements then use `?`.
pub(super) fn key(
    body: &Body,
    fields: &[KeyField],
    event: &TokenStream,
    optional: Option<&[(Ident, Expr)]>,
) -> (TokenStream, TokenStream) {
    let (path, mut lets, mut parts) = (pattern_path(body), TokenStream::new(), vec![]);
    for (at, KeyField { field, name, inner }) in fields.iter().enumerate() {
        let outer = picked_name(at, field.span());
        // SAFETY of what is emitted: the event is valid, and nobody writes a field of the key.
        lets.extend(
            quote_mixed!(let #outer = unsafe { let #path { #field: ref #outer, .. } = #event; #outer };),
        );
        if optional.is_some() {
            lets.extend(quote!(let #outer = ::core::option::Option::as_ref(#outer)?;));
        }
        if inner.is_empty() {
            parts.push(quote!(#outer));
            continue;
        }
        // `offset_of!` refuses a field behind a `Deref`, which could give each worker another key.
        let known =
            optional.and_then(|fields| fields.iter().find(|(it, _)| field_name(&it.clone().into()) == *name));
        let (kind, steps) = match known {
            Some((_, kind)) => (kind.tokens.clone(), inner.clone().into_iter().skip(1).collect()),
            None => (types::event(body), quote!(#field #inner)),
        };
        lets.extend(quote!(let _ = ::core::mem::offset_of!(#kind, #steps);));
        parts.push(quote!(&#outer #inner));
    }
    (lets, if let [only] = &parts[..] { only.clone() } else { quote!((#(#parts),*)) })
}

/// Generates the value with which a shard assigns events to its workers.
pub(super) fn share(body: &Body, clause: &StageClause) -> TokenStream {
    let ring = local("ring");
    match &clause.options.shard {
        None => quote_mixed!(__disruptor::InTurn),
        Some(ShardKey::Fields(_)) if !body.may_have_fields() => {
            quote_mixed!(__disruptor::InTurn)
        }
        Some(ShardKey::Fields(fields)) => {
            let place = fields[0].field.span();
            let (lets, key) = key(body, fields, &quote_mixed!(*__event), None);
            let head = quote_spanned!(Span::mixed_site().located_at(place)=> |__event|);
            let (project, at) = (local_at("project", place), call_site_at(place));
            // SAFETY of what is emitted: the projection returns the declared key, and the checks ensure that
            // the workers don't write it. `by_fields` is only for workers that write nothing.
            let share = if clause.shares_events() {
                quote_spanned!(at=> unsafe { __disruptor::by_fields(#project) })
            } else {
                quote_spanned!(at=> unsafe { __disruptor::for_writers(#project) }.disruptor_share())
            };
            quote!({ let #project = __disruptor::project(#ring, #head { #lets #key }); #share })
        }
        Some(ShardKey::Event(key)) => {
            let (place, ring, key) = (call_site_at(key.span), local_at("ring", key.span), &key.tokens);
            let call = quote_spanned!(place=> disruptor_share(#ring.events(), #key));
            // SAFETY of what is emitted: if the workers write to events, the checks reject a function as the
            // shard key. The function itself is outside the `unsafe` block.
            let by_event = quote_mixed!(unsafe { __disruptor::by_event(__events, __key) });
            quote_mixed! {
                {
                    fn disruptor_share<E, K, N, F, A, B, C, X, Y, Z>(
                        __events: __disruptor::Events<E>,
                        __key: F
                    ) -> C
                    where
                        F: __disruptor::Fn(&E) -> K
                            + __disruptor::KeyFunction<__disruptor::ByEvent<F, N>, A, X>,
                        K: __disruptor::EventKey<N, A, B, Y>,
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
