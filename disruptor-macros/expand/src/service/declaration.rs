//! The implementation of `Declaration`: the types and constants that describe a service.

use disruptor_syntax::service::Service;
use disruptor_syntax::{Arg, Body, EventSetting, ExpansionPlan, NamedPipeline, field_name};
use proc_macro2::{TokenStream, TokenTree};
use quote::{quote, quote_spanned};

use crate::{call_site_at, named, pick, progress_words, stages, value};

/// Generates the implementations for `marker`, the type that stands for the declaration.
pub(super) fn items(
    named: &NamedPipeline,
    body: &Body,
    service: &Service,
    declared: &ExpansionPlan,
    marker: &TokenStream,
) -> Option<TokenStream> {
    let (settings, ring) = (&body.settings, service.ring.as_ref()?);
    let (input, input_type) = (settings.input.as_ref()?.first()?, &service.input_type.as_ref()?.tokens);
    let (reply, reply_type) = service.reply.as_ref()?;
    let (event, reply_type) = (named::event(body), &reply_type.tokens);
    let (mut infos, mut states) = (vec![], vec![]);
    for (id, stage) in ring.plan.stages[..ring.collector].iter().enumerate() {
        let name = stage.name.to_string();
        let options = service.stage(&stage.name);
        let kind = match (&options.state, options.effect) {
            (Some(state), _) => {
                let state = &state.tokens;
                states.push(quote!(impl __service::Keeps<#state, #id> for #marker {}));
                quote!(State)
            }
            (None, Some(_)) => quote!(Effect),
            (None, None) => quote!(Plain),
        };
        let name = name.trim_start_matches("r#");
        let workers = progress_words::workers(&ring.plan, id).unwrap_or_else(|| quote!(1));
        infos.push(quote!(__service::StageInfo::new(#name, __service::StageKind::#kind, #workers)));
    }
    let first = match settings.event.as_ref()? {
        EventSetting { value: Some(value), .. } => value.tokens.clone(),
        event => {
            let kind = &event.kind.tokens;
            quote_spanned!(call_site_at(event.kind.span)=> __service::default_event::<#kind>())
        }
    };
    let name = settings.name.as_ref().map_or_else(
        || {
            let name = named.name.to_string();
            quote!(#name)
        },
        |name| name.tokens.clone(),
    );
    let (constants, rows) = (progress_words::constants(declared), stages::topology(body, declared));
    let (size, reset) = (value::size(body), reset(body, [input, reply]));
    let (input, reply) = (field(body, input), field(body, reply));
    Some(quote_mixed! {
        impl #marker {
            /// The declared topology, as a constant that can be drawn.
            pub const TOPOLOGY: &'static __disruptor::Topology = &{
                #constants
                #rows
                __disruptor::Topology {
                    name: <Self as __service::Declaration>::NAME,
                    ring: #size,
                    producers: __disruptor::Producers::Single,
                    stages: STAGES,
                }
            };
        }
        impl __service::Declaration for #marker {
            type Event = #event;
            type Input = #input_type;
            type Reply = #reply_type;
            const NAME: &'static str = #name;
            const STAGES: &'static [__service::StageInfo] = &[#(#infos),*];
            const TOPOLOGY: &'static __disruptor::Topology = <#marker>::TOPOLOGY;
            fn event() -> #event {
                #first
            }
            #[inline]
            fn input(__event: &mut #event) -> &mut #input_type {
                #input
            }
            #[inline]
            fn reply(__event: &mut #event) -> &mut #reply_type {
                #reply
            }
            #[inline]
            fn reset(__event: &mut #event, __initial: &#event) {
                #reset
            }
        }
        #(#states)*
    })
}

/// Generates a mutable reference to a field of `__event`. rustc reports a wrong type at the field.
fn field(body: &Body, field: &TokenTree) -> TokenStream {
    let (path, name) = (pick::pattern_path(body), pick::picked_name(0, field.span()));
    quote_mixed!(let #path { #field: #name, .. } = __event; #name)
}

/// Generates the code that resets every field that stages write to its initial value. Without the reset, a
/// stage could read data that an earlier call left in the slot. A replay puts the calls in different slots,
/// so it would then compute different results.
fn reset(body: &Body, input_and_reply: [&TokenTree; 2]) -> TokenStream {
    let (mut names, mut resets) = (input_and_reply.map(field_name).to_vec(), vec![]);
    let (path, fresh) = (pick::pattern_path(body), quote!(<Self as __service::Declaration>::event()));
    for arg in body.stages.iter().flat_map(|clause| clause.args()) {
        match arg {
            Arg::Access { access, field: None, .. } if access.writes() => {
                return quote_mixed!(__service::reset_all::<Self>(__event));
            }
            Arg::Access { access, field: Some(field), .. }
                if access.writes() && !names.contains(&field_name(field)) =>
            {
                names.push(field_name(field));
                resets.push(quote_mixed! {
                    let #path { #field: __stale, .. } = &mut *__event;
                    let #path { #field: __first, .. } = __initial;
                    if !__service::Stale(&mut *__stale).disruptor_reset(__first) {
                        let #path { #field: __first, .. } = &mut #fresh;
                        ::core::mem::swap(__stale, __first);
                    }
                });
            }
            _ => {}
        }
    }
    quote!(#[allow(unused_imports)] use __service::NotClone as _; #(#resets)*)
}
