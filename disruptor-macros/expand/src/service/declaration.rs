//! The implementation of `Declaration`: the types and constants that describe a service.

use disruptor_syntax::service::Service;
use disruptor_syntax::{Body, ExpansionPlan, Expr, NamedPipeline, ShardKey, without_whitespace};
use proc_macro2::{Ident, TokenStream};
use quote::{quote, quote_spanned};

use super::event::{self, EventCode};
use crate::{call_site_at, local, progress_words, stages, types};

/// Generates the implementations for `marker`, the type that stands for the declaration.
pub(super) fn items(
    named: &NamedPipeline,
    body: &Body,
    service: &Service,
    declared: &ExpansionPlan,
    marker: &TokenStream,
) -> Option<TokenStream> {
    let ring = service.ring.as_ref()?;
    let input_type = checked(body.settings.input_type.as_ref()?, &["Stored"]);
    let reply_type = checked(&service.reply.as_ref()?.1, &["Stored", "CopiedToCaller"]);
    let event = types::event(body);
    let codec =
        |kind: &TokenStream| quote!(__service::CodecOf::<#kind>(__service::PhantomData).disruptor_codec());
    let input_codec = codec(&body.settings.input_type.as_ref()?.tokens);
    let reply_codec = codec(&service.reply.as_ref()?.1.tokens);
    let (mut state_ids, mut state_codecs) = (vec![], vec![]);
    let (mut infos, mut states, mut targets) = (vec![], vec![], vec![]);
    for (id, stage) in ring.plan.stages[..ring.collector].iter().enumerate() {
        let name = stage.name.to_string();
        let clause = body.clause_named(&name)?;
        let (options, channels) = (&clause.options, &service.stage(&stage.name).channels);
        let kind = match (&options.state, options.effect) {
            (Some(state), _) => {
                let state = &state.tokens;
                states.push(quote!(impl __service::Keeps<#state, #id> for #marker {}));
                state_codecs.push(codec(&quote!(__service::Kept<#state>)));
                state_ids.push(id);
                quote!(State)
            }
            (None, Some(_)) => quote!(Effect),
            (None, None) => quote!(Plain),
        };
        for channel in channels {
            let (kind, target) = (&channel.kind.tokens, channel.target_name());
            targets
                .push(quote_spanned!(call_site_at(channel.kind.span)=> __service::target::<#kind>(#target)));
        }
        let name = name.trim_start_matches("r#");
        let workers = progress_words::workers(&ring.plan, id).unwrap_or_else(|| quote!(1));
        states.extend(super::timers::check(service, clause));
        let key = clause.options.shard.as_ref().filter(|_| options.state.is_some()).map(key_text);
        let key = key.map(|key| quote!(.with_shard_key(#key)));
        let sends = (!channels.is_empty()).then(|| quote!(.sending()));
        infos.push(
            quote!(__service::StageInfo::new(#name, __service::StageKind::#kind, #workers) #key #sends),
        );
    }
    let name = named.name.to_string();
    let name = if body.settings.name.is_some() { quote!(DISRUPTOR_NAME) } else { quote!(#name) };
    let targets = (!targets.is_empty())
        .then(|| quote!(const TARGETS: &'static [__service::Target] = &[#(#targets),*];));
    let partition = service.partition.as_ref().map(|Expr { tokens: key, span }| {
        let input = local("input");
        let hash = quote_spanned!(call_site_at(*span)=> __service::key_hash(#input, #key));
        quote!(const PARTITION_KEY: ::core::option::Option<fn(&Self::Input) -> u32> = __service::Some(|#input| #hash);)
    });
    let (constants, rows) = (stages::constants(body, declared), stages::topology(body, declared));
    let (size, EventCode { items, methods }) = (types::size(body), event::code(body, service)?);
    Some(quote_mixed! {
        #items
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

            fn disruptor_codecs() -> __service::Codecs {
                use __service::OwnCodec as _;
                ([#input_codec, #reply_codec], ::std::vec![#((#state_ids, #state_codecs)),*])
            }
        }
        impl __service::Declaration for #marker {
            type Event = #event;
            type Input = #input_type;
            type Reply = #reply_type;
            const NAME: &'static str = #name;
            const STAGES: &'static [__service::StageInfo] = &[#(#infos),*];
            const TOPOLOGY: &'static __disruptor::Topology = <#marker>::TOPOLOGY;
            #targets
            #partition
            #methods
        }
        #(#states)*
    })
}

/// Generates the same type, but with a check of each of these traits.
fn checked(Expr { tokens: kind, span }: &Expr, traits: &[&str]) -> TokenStream {
    let place = call_site_at(*span);
    let traits = traits.iter().map(|name| Ident::new(name, place));
    quote_spanned!(place=> __service::Checked<#kind, { #(<#kind as __service::#traits>::CHECK)&&* }>)
}

/// Returns the text that identifies a shard's key in stored data.
fn key_text(key: &ShardKey) -> String {
    match key {
        ShardKey::Fields(fields) => {
            let texts = fields.iter().map(|key| key.name.clone() + &without_whitespace(key.inner.clone()));
            texts.collect::<Vec<_>>().join(",")
        }
        ShardKey::Event(function) => without_whitespace(function.tokens.clone()),
    }
}
