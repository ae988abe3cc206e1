//! The methods of `Declaration` that create, fill and reset an event, and the event struct of a service that
//! declares none.

use disruptor_syntax::service::Service;
use disruptor_syntax::{Arg, Body, EventSetting, Expr, field_name};
use proc_macro2::{Ident, Span, TokenStream, TokenTree};
use quote::{quote, quote_spanned};

use crate::{call_site_at, pick, types};

pub(super) struct EventCode {
    /// The generated struct, if there is one, and the checks of its fields.
    pub(super) items: TokenStream,
    pub(super) methods: TokenStream,
}

/// The input or the reply: its field and its type.
type Typed<'a> = (&'a TokenTree, &'a Expr);

/// Generates the code for a service without errors.
pub(super) fn code(body: &Body, service: &Service) -> Option<EventCode> {
    let input = (body.settings.input.as_ref()?.first()?, body.settings.input_type.as_ref()?);
    let reply = service.reply.as_ref().map(|(field, kind)| (field, kind))?;
    Some(match &service.generated_fields {
        Some(fields) => generated(body, service, fields, input, reply),
        None => EventCode { items: TokenStream::new(), methods: declared(body, input, reply)? },
    })
}

/// Generates the methods for the user's event struct.
fn declared(
    body: &Body,
    (input, input_type): Typed<'_>,
    (reply, reply_type): Typed<'_>,
) -> Option<TokenStream> {
    let first = match body.settings.event.as_ref()? {
        EventSetting { value: Some(value), .. } => value.tokens.clone(),
        event => {
            let kind = &event.kind.tokens;
            quote_spanned!(call_site_at(event.kind.span)=> __service::default_event::<#kind>())
        }
    };
    let (event, input_type, reply_type) = (types::event(body), &input_type.tokens, &reply_type.tokens);
    let default_reply = default_of(reply_type);
    let reset = reset(body, input, reply, &default_reply);
    let (input, reply) = (field(body, input), field(body, reply));
    Some(quote_mixed! {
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
        fn decode_reply(__bytes: &[u8]) -> __service::Decoded<#reply_type> {
            __service::decode_reply::<Self>(#default_reply, __bytes)
        }
    })
}

/// Generates the event struct and the methods for it. Each field is an `Option`, which begins as the default
/// value of the field's type, or as `None` if the type has none.
fn generated(
    body: &Body,
    service: &Service,
    fields: &[(Ident, Expr)],
    (input, input_type): Typed<'_>,
    (reply, reply_type): Typed<'_>,
) -> EventCode {
    let (mut declared, mut initial, mut resets, mut checks) = (vec![], vec![], vec![], vec![]);
    for (name, Expr { tokens: kind, span }) in fields {
        let (own, default) = (field_name(&name.clone().into()), default_of(kind));
        declared.push(quote!(#name: ::core::option::Option<#kind>));
        initial.push(quote!(#name: #default));
        if own != field_name(reply) {
            checks.push(quote_spanned!(call_site_at(*span)=> <#kind as __service::MovesToStage>::check();));
        }
        if own == field_name(input) {
            continue;
        }
        if let Some(place) = taken_before_returned(body, service, &own) {
            let value = pick::picked_name(0, place);
            checks.push(quote_mixed!(let #value = __disruptor::words::any::<&#kind>();));
            checks.push(quote_spanned!(call_site_at(place)=> __service::HasInitialValue::check(#value);));
        }
        resets.push(if own == field_name(reply) {
            quote_mixed!(__event.#name = #default;)
        } else {
            quote_mixed! {
                if !__service::Stale(&mut __event.#name).disruptor_reset(&__initial.#name) {
                    __event.#name = #default;
                }
            }
        });
    }
    let (event, new_input, new_reply) = (types::event(body), decoder(input_type), decoder(reply_type));
    let (input_type, reply_type) = (&input_type.tokens, &reply_type.tokens);
    // SAFETY of what is emitted: `Declaration` requires that the reply is `Send`, and the checks require it
    // of all other fields. Without the implementation, rustc would report such a field at each use of the
    // event.
    let items = quote! {
        pub struct #event { #(#declared),* }
        unsafe impl ::core::marker::Send for #event {}
        const _: fn() = || { #(#checks)* };
    };
    let methods = quote_mixed! {
        fn event() -> #event {
            #event { #(#initial),* }
        }
        #[inline]
        fn input(__event: &mut #event) -> &mut #input_type {
            __service::filled(&mut __event.#input)
        }
        #[inline]
        fn reply(__event: &mut #event) -> &mut #reply_type {
            __service::filled(&mut __event.#reply)
        }
        #[inline]
        fn reset(__event: &mut #event, __initial: &#event) {
            use __service::NotClone as _;
            #(#resets)*
        }
        #[inline]
        fn decode_input(__event: &mut #event, __bytes: &[u8]) -> __service::Decoded<()> {
            __service::decode_input::<Self>(&mut __event.#input, __bytes, #new_input)
        }
        fn decode_reply(__bytes: &[u8]) -> __service::Decoded<#reply_type> {
            (#new_reply)(__bytes)
        }
        #[inline]
        fn written_reply(__event: &mut #event) -> ::core::option::Option<&#reply_type> {
            ::core::option::Option::as_ref(&__event.#reply)
        }
    };
    EventCode { items, methods }
}

/// Returns where the first stage that uses a field takes it, unless that stage returns the field.
fn taken_before_returned(body: &Body, service: &Service, name: &str) -> Option<Span> {
    let ring = service.ring.as_ref()?;
    for id in &ring.order {
        let clause = body.clause(&ring.plan.stages[*id].name)?;
        for (at, arg) in clause.args().iter().enumerate() {
            if let Arg::Access { field: Some(field), .. } = arg
                && field_name(field) == name
            {
                return (at < clause.arity()).then(|| field.span());
            }
        }
    }
    None
}

/// Generates a function that decodes a new value of a type.
fn decoder(Expr { tokens: kind, span }: &Expr) -> TokenStream {
    quote_spanned!(call_site_at(*span)=> {
        use __service::{ByDefault as _, ByFromBytes as _, NotDecode as _};
        (&&&__service::probe::<#kind>()).disruptor_decoder()
    })
}

/// Generates an `Option` with the default value of a type, or `None` if the type isn't `Default`.
fn default_of(kind: &TokenStream) -> TokenStream {
    quote!({
        use __service::NotDefault as _;
        __service::probe::<#kind>().disruptor_default()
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
fn reset(body: &Body, input: &TokenTree, reply: &TokenTree, default_reply: &TokenStream) -> TokenStream {
    let (mut names, mut resets) = (vec![field_name(input), field_name(reply)], vec![]);
    let (path, fresh) = (pick::pattern_path(body), quote!(<Self as __service::Declaration>::event()));
    let reset_field = |field: &TokenTree| {
        quote_mixed! {
            let #path { #field: __stale, .. } = &mut *__event;
            let #path { #field: __first, .. } = __initial;
            if !__service::Stale(&mut *__stale).disruptor_reset(__first) {
                let #path { #field: __first, .. } = &mut #fresh;
                ::core::mem::swap(__stale, __first);
            }
        }
    };
    for arg in body.stages.iter().flat_map(|clause| clause.args()) {
        match arg {
            Arg::Access { access, field: None, .. } if access.writes() => {
                resets = vec![quote_mixed!(__service::reset_all::<Self>(__event);)];
                break;
            }
            Arg::Access { access, field: Some(field), .. }
                if access.writes() && !names.contains(&field_name(field)) =>
            {
                names.push(field_name(field));
                resets.push(reset_field(field));
            }
            _ => {}
        }
    }
    let reset_reply = reset_field(reply);
    quote_mixed! {
        use __service::NotClone as _;
        #(#resets)*
        if let __service::Some(__default) = #default_reply {
            *<Self as __service::Declaration>::reply(__event) = __default;
        } else {
            #reset_reply
        }
    }
}
