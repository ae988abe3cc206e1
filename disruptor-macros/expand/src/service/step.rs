//! Steps: a stage's handler together with the closure that calls the handler for a slot of the ring.

use disruptor_syntax::service::{Channel, Parameter, Service};
use disruptor_syntax::{Arg, Body, Expr, Options, PlannedStage, ShardKey, StageClause, field_name};
use disruptor_topology::Mode;
use proc_macro2::{Ident, Span, TokenStream};
use quote::{format_ident, quote, quote_spanned};

use crate::error_type::with_error_type;
use crate::named::Field;
use crate::pick::{numbered, pattern_path, picked_name};
use crate::{call_site_at, hygienic_at, local, share, types};

/// This name appears in rustc's error when a replayed closure mutates a captured variable.
const ONLY_EFFECTS: &str = "only_an_effect_may_change_what_it_captures";

/// A stage of the ring that has a handler.
pub(super) struct Step<'a> {
    pub(super) body: &'a Body,
    pub(super) service: &'a Service,
    pub(super) clause: &'a StageClause,
    pub(super) planned: &'a PlannedStage,
    /// The index of the stage on the ring.
    pub(super) id: usize,
    /// The number of workers, if the stage is a shard.
    pub(super) workers: Option<TokenStream>,
    /// The struct's field for the stage, if there is one.
    pub(super) field: Option<&'a Field<'a>>,
}

/// Returns the variable that holds the value of a field of the struct.
pub(super) fn given(field: &Field<'_>) -> Ident {
    local(&format!("given{}", field.id))
}

/// Returns the trait for the handlers that a field of the struct accepts.
pub(super) fn handler_trait(field: &Field<'_>) -> Ident {
    format_ident!("DisruptorFunction{}", field.id)
}

/// Returns the type parameter that tells the implementations for a field apart. For most handlers, it is
/// their return type.
pub(super) fn returned(field: &Field<'_>) -> Ident {
    format_ident!("DisruptorR{}", field.id)
}

/// Returns the trait bound for a function that is used as this field's handler. A replayed stage needs `Fn`,
/// because snapshots don't store a closure's captured state.
pub(super) fn function_bound(
    body: &Body,
    service: &Service,
    clause: &StageClause,
    returned: &Ident,
) -> TokenStream {
    let types = parameter_types(body, service, clause);
    let function = if clause.options.effect.is_some() { quote!(FnMut) } else { quote!(Fn) };
    let returned = returned_type(clause).cloned().unwrap_or_else(|| quote!(#returned));
    quote!(__disruptor::#function(#(#types),*) -> #returned)
}

/// Returns the type of the field that a handler returns, if the declaration gives it.
fn returned_type(clause: &StageClause) -> Option<&TokenStream> {
    let Arg::Access { kind, .. } = clause.returned()? else { return None };
    kind.as_ref()
}

fn parameter_types(body: &Body, service: &Service, clause: &StageClause) -> Vec<TokenStream> {
    service.parameters(clause).into_iter().map(|parameter| parameter_type(body, parameter)).collect()
}

/// Returns the type of a handler's parameter. If the parameter is a field of the event, the argument list
/// must specify its type.
fn parameter_type(body: &Body, parameter: Parameter<'_>) -> TokenStream {
    match parameter {
        Parameter::State(Expr { tokens, .. }) => quote!(&mut #tokens),
        Parameter::Context(_) => quote!(&mut __service::Context),
        Parameter::FollowUp(_) => {
            let input = body.settings.input_type.as_ref().map(|kind| &kind.tokens);
            quote!(&mut __service::FollowUp<#input>)
        }
        Parameter::EffectKey => quote!(&str),
        Parameter::Channel(Channel { kind: Expr { tokens, .. }, .. }) => quote!(&mut #tokens),
        Parameter::Listed(arg) => types::argument(arg, &types::event(body)),
    }
}

/// Generates the trait for a field that holds a handler. Functions and `Elsewhere` implement the trait.
pub(super) fn binding(body: &Body, service: &Service, field: &Field<'_>) -> TokenStream {
    let (name, types) = (handler_trait(field), parameter_types(body, service, field.clause));
    let names: Vec<_> = (0..types.len()).map(|at| picked_name(at, Span::call_site())).collect();
    let function = function_bound(body, service, field.clause, &format_ident!("DisruptorR"));
    let called = quote!(self(#(#names),*));
    let (output, parameter, argument, called) = match returned_type(field.clause) {
        Some(kind) => (kind.clone(), None, quote!(()), called),
        None => (
            quote!(__service::HandlerResult),
            Some(quote!(DisruptorR: __service::Returns)),
            quote!(DisruptorR),
            quote!(__service::Returns::into_result(#called)),
        ),
    };
    let call = quote!(fn disruptor_call(&mut self, #(#names: #types),*) -> #output);
    let stage = field.name.to_string();
    let message = format!("`{{Self}}` can't be the handler of `{stage}`");
    let note = format!(
        "pass a function whose parameters match the list of `{stage}`, or `Elsewhere`; a closure needs \
         parameter types, and must be `Clone` and `Send`"
    );
    let state =
        "only an effect may change what its closure captures; keep other state in a stage with `state`";
    quote! {
        #[doc(hidden)]
        #[diagnostic::on_unimplemented(message = #message, note = #note, note = #state)]
        pub trait #name<DisruptorR>: __disruptor::Clone + __disruptor::Send + 'static {
            const IS_HERE: bool = true;
            #[allow(clippy::too_many_arguments, clippy::ptr_arg)]
            #call;
        }
        impl<DisruptorH, #parameter> #name<#argument> for DisruptorH
        where
            DisruptorH: #function + __disruptor::Clone + __disruptor::Send + 'static,
        {
            #[inline(always)]
            #call { #called }
        }
        impl #name<__disruptor::Elsewhere> for __disruptor::Elsewhere {
            const IS_HERE: bool = false;
            #call { ::core::unreachable!("the stage runs in another process") }
        }
    }
}

/// Returns the variable that holds a stage's end of a channel.
fn sender(channel: &Channel) -> Ident {
    hygienic_at(&format!("to{}", channel.position), channel.target.span())
}

impl Step<'_> {
    /// Returns true if the macro generates the event, whose fields are `Option`s.
    fn has_optional_fields(&self) -> bool {
        self.service.generated_fields.is_some()
    }

    /// Generates the expression that creates the step, or the steps of a shard. The variable `__wiring` must
    /// be in scope where the expression is used.
    pub(super) fn value(&self) -> TokenStream {
        let (id, event, options) = (self.id, types::event(self.body), &self.clause.options);
        let (handler, mut call) = self.handler();
        let mut senders = TokenStream::new();
        for channel in &self.service.stage(&self.clause.name).channels {
            let (sender, kind, target) = (sender(channel), &channel.kind.tokens, channel.target_name());
            let new = quote_spanned!(call_site_at(channel.kind.span)=> __service::sender::<#kind>(#target));
            senders.extend(quote!(let mut #sender = #new;));
            call = quote_mixed! {
                let __result = { #call };
                #sender.pass_on(__context);
                __result
            };
        }
        let (wrapper, parameters) = match (&options.state, self.field) {
            (Some(state), Some(field)) => {
                let (given, place, state) = (given(field), call_site_at(state.span), &state.tokens);
                let initial = quote!(::core::option::Option::as_ref(&#given));
                let arguments = quote_mixed!(__wiring, #id, __worker, #initial);
                (
                    quote_spanned!(place=> __service::state::<_, #state>(#arguments)),
                    quote_mixed!(__state, __context),
                )
            }
            _ => {
                let is_here = self.has_handler();
                let commits = self.clause.takes_end_of_batch();
                match options.effect {
                    Some(_) => (
                        quote_mixed!(__service::effect(__wiring, #id, #is_here, #commits)),
                        quote_mixed!(__follow_up),
                    ),
                    None => (quote_mixed!(__service::plain(__wiring, #id, #is_here)), TokenStream::new()),
                }
            }
        };
        // An effect's expression may open a file or a socket, so a run that leaves the effect out doesn't evaluate it.
        let (handler, take_handler) = match options.effect {
            Some(_) => (
                quote_mixed!(if __stage.is_some() { __service::Some(#handler) } else { ::core::option::Option::None }),
                quote_mixed!(let __service::Some(__handler) = __handler else { return __service::Ok(()) };),
            ),
            None => (handler, TokenStream::new()),
        };
        let (checks, arguments, (key, others)) = (self.checks(), self.arguments(), self.routing());
        // SAFETY of what is emitted: a step is called only with a valid slot, and only while its stage may
        // access the listed fields. No stage writes the header. The user's handler is outside the `unsafe`
        // blocks.
        let step = quote_mixed! {
            #checks
            #key
            #senders
            let mut __stage = #wrapper?;
            __service::step::<#event, _, _>(#handler, move |__handler, __slot, __end_of_batch| {
                let __service::Some(__stage) = &mut __stage else { return __service::Ok(()) };
                #take_handler
                let __header = unsafe { &(*__slot).header };
                #others
                __stage.handle(__header, __end_of_batch, |#parameters| {
                    #arguments
                    #call
                })
            })
        };
        match &self.workers {
            None => quote_mixed!({ let __worker = 0; #step }),
            Some(workers) => quote_mixed! {
                __service::workers::<#workers, _>(|__worker| __service::Ok({ #step }))?
            },
        }
    }

    /// Generates a `bool` that is false if the stage's field is `Elsewhere`.
    pub(super) fn has_handler(&self) -> TokenStream {
        let Some(field) = self.field else { return quote!(true) };
        let (kind, name, returned, given) =
            (&field.kind, handler_trait(field), returned(field), given(field));
        match &self.clause.options.state {
            Some(_) => quote!(::core::option::Option::is_some(&#given)),
            None => quote!(<#kind as #name<#returned>>::IS_HERE),
        }
    }

    /// Generates two expressions: the handler itself, and a call of it. The call refers to the handler as
    /// `__handler`, and passes the variables that [`Self::arguments`] defines.
    fn handler(&self) -> (TokenStream, TokenStream) {
        let (clause, mut passed) = (self.clause, vec![]);
        for (at, parameter) in self.service.parameters(clause).into_iter().enumerate() {
            passed.push(match parameter {
                Parameter::State(_) | Parameter::Listed(Arg::State) => quote_mixed!(__state),
                Parameter::Listed(Arg::Replayed) => unreachable!("a service can't take `replayed`"),
                Parameter::Context(span) => quote_spanned!(Span::mixed_site().located_at(span)=> __context),
                Parameter::FollowUp(span) => {
                    quote_spanned!(Span::mixed_site().located_at(span)=> __follow_up)
                }
                Parameter::EffectKey => quote_mixed!(&*__header.effect_key(__partition)),
                Parameter::Channel(channel) => {
                    let sender = sender(channel);
                    quote_spanned!(sender.span()=> &mut #sender)
                }
                Parameter::Listed(Arg::Sequence) => quote_mixed!(__header.sequence()),
                Parameter::Listed(Arg::EndOfBatch) => quote_mixed!(__header.ends_batch()),
                Parameter::Listed(Arg::Access { place, .. }) => {
                    let name = picked_name(at, place.first());
                    quote!(#name)
                }
            });
        }
        let place = Span::mixed_site().located_at(clause.handler().span);
        let (handler, call) = match (&clause.handler, self.field) {
            (Some(handler), _) => {
                let value =
                    if handler.is_closure() { self.inferred(handler) } else { handler.tokens.clone() };
                // Only an effect may mutate its captured variables. Every other handler is called through a
                // shared reference, so that rustc rejects such a mutation.
                let reference = if self.clause.options.effect.is_some() { quote!(&mut) } else { quote!(&) };
                let function = Ident::new(ONLY_EFFECTS, place);
                let call = quote_spanned!(place=> {
                    let #function = #reference *__handler;
                    #function(#(#passed),*)
                });
                (value, call)
            }
            (None, Some(field)) if self.clause.options.state.is_none() => {
                let (given, name) = (given(field), handler_trait(field));
                let call = quote_mixed!(#name::disruptor_call(__handler, #(#passed),*));
                (quote!(__disruptor::Clone::clone(&#given)), call)
            }
            (None, _) => {
                let (method, passed) = (&clause.name, &passed[1..]);
                (quote!(()), quote_spanned!(place=> __state.#method(#(#passed),*)))
            }
        };
        let Some(Arg::Access { place: field, .. }) = clause.returned() else {
            return (handler, quote_spanned!(place=> __service::Returns::into_result(#call)));
        };
        let field = picked_name(clause.arity(), field.first());
        let stored = match returned_type(clause).filter(|_| self.has_optional_fields()) {
            Some(kind) => quote_mixed!(let __value: #kind = #call; *#field = __service::Some(__value);),
            None => quote!(*#field = #call;),
        };
        (handler, quote!(#stored __service::HandlerResult::Ok(())))
    }

    /// Passes a closure through a function whose bound lets rustc infer the types of its parameters.
    fn inferred(&self, handler: &Expr) -> TokenStream {
        let (event, options) = (types::event(self.body), &self.clause.options);
        let (mut parameters, mut types, mut patterns, mut names) = (vec![], vec![], vec![], vec![]);
        let returned = self.clause.returned().map(Parameter::Listed);
        for (at, parameter) in self.service.parameters(self.clause).into_iter().chain(returned).enumerate() {
            types.push(match parameter {
                Parameter::Listed(Arg::Access { access, field: Some(field), place, .. }) => {
                    let (kind, name) = (numbered("DisruptorA", at), picked_name(at, place.first()));
                    patterns.push(quote!(#field: #name));
                    names.push(name);
                    parameters.push(kind.clone());
                    if access.writes() { quote!(&mut #kind) } else { quote!(&#kind) }
                }
                other => parameter_type(self.body, other),
            });
        }
        // If the closure mutates a captured variable, rustc's error shows this function's name.
        let (name, function) = match options.effect {
            Some(_) => ("disruptor_check", quote!(FnMut)),
            None => (ONLY_EFFECTS, quote!(Fn)),
        };
        let (name, path) = (hygienic_at(name, handler.span), pattern_path(self.body));
        let (closure, output) = if returned.is_some() {
            types.pop();
            (handler.tokens.clone(), numbered("DisruptorA", types.len()))
        } else {
            (with_error_type(handler), format_ident!("DisruptorR"))
        };
        let free = returned.is_none().then(|| quote!(#output,));
        let kind_of = if self.has_optional_fields() { quote!(kind_in) } else { quote!(kind_of) };
        quote_mixed! {
            {
                fn #name<#(#parameters,)* #free DisruptorH>(
                    _: impl __disruptor::Fn(&#event) -> (#(__disruptor::Kind<#parameters>,)*),
                    __handler: DisruptorH,
                ) -> DisruptorH
                where
                    DisruptorH: __disruptor::#function(#(#types),*) -> #output,
                {
                    __handler
                }
                #name(|#path { #(#patterns,)* .. }| (#(__service::#kind_of(#names),)*), #closure)
            }
        }
    }

    /// Generates a variable for each part of the event that the list names.
    fn arguments(&self) -> TokenStream {
        let (mut patterns, mut names, mut whole, mut typed) = (vec![], vec![], vec![], vec![]);
        for (at, arg) in self.clause.args().iter().enumerate() {
            let Arg::Access { access, field, kind, place } = arg else { continue };
            let name = picked_name(at, place.first());
            let mutable = (access.mode == Mode::Write).then(|| quote!(mut));
            match field {
                None => whole.push(quote_mixed!(let #name = unsafe { &#mutable (*__slot).event };)),
                Some(field) => {
                    patterns.push(quote_spanned!(name.span()=> #field: ref #mutable #name));
                    names.push(name.clone());
                }
            }
            // Tie the reference's lifetime to this call. A reference that is created from a raw pointer has
            // an unbounded lifetime, which would let the handler keep it after the call.
            let lend = if mutable.is_some() { quote!(lend_mut) } else { quote!(lend) };
            typed.push(quote_spanned!(name.span()=> let #name = __service::#lend(&__call, #name);));
            match field {
                Some(_) if self.has_optional_fields() && at == self.clause.arity() => {}
                Some(field) if self.has_optional_fields() => {
                    // A field has no value if the stage that returns it was added to the service later. A
                    // plain stage only writes fields, so it can be left out too. Any other stage would lose
                    // the call.
                    let field = field_name(field);
                    let otherwise = match self.clause.options {
                        Options { state: None, effect: None, .. } => quote!(__service::Ok(())),
                        _ => quote!(__service::not_returned(#field)),
                    };
                    typed.push(quote!(let __service::Some(#name) = #name else { return #otherwise };));
                }
                _ => typed.extend(kind.as_ref().map(|kind| quote!(let #name: &#mutable #kind = #name;))),
            }
        }
        let path = pattern_path(self.body);
        // SAFETY of what is emitted: the code creates references only to the parts that the list names, and
        // `lend` limits them to the call of the handler.
        let fields = (!names.is_empty()).then(|| {
            quote_mixed! {
                let (#(#names,)*) = unsafe {
                    let #path { #(#patterns,)* .. } = (*__slot).event;
                    (#(#names,)*)
                };
            }
        });
        quote_mixed!(let __call = (); #fields #(#whole)* #(#typed)*)
    }

    /// Requires `Sync` for any data that this stage and another stage may read at the same time.
    fn checks(&self) -> TokenStream {
        let (event, path) = (types::event(self.body), pattern_path(self.body));
        let mut checks = TokenStream::new();
        for arg in self.clause.args() {
            if let Arg::Access { field: Some(field), .. } = arg
                && self.planned.shared_fields.contains(&field_name(field))
            {
                let name = picked_name(0, field.span());
                let check = quote_spanned!(call_site_at(field.span())=> __service::read_together(#name));
                checks.extend(quote!(let _ = |#path { #field: #name, .. }: &#event| #check;));
            }
        }
        if self.planned.event_shared {
            let place = call_site_at(self.clause.name.span());
            checks.extend(quote_spanned!(place=> let _ = __service::read_together::<#event>;));
        }
        checks
    }

    /// For a shard, generates two statements. The first evaluates the key function. The second returns early
    /// if the slot's call belongs to another worker.
    fn routing(&self) -> (Option<TokenStream>, Option<TokenStream>) {
        let Some(workers) = &self.workers else { return (None, None) };
        let event = types::event(self.body);
        // SAFETY of what is emitted: the checks ensure that no worker writes the key. Only the runtime
        // implements `ShardKey`, so all workers agree on the owner of a call, and only the owner writes. With
        // a key function the workers don't write at all, and `key_function` requires `Sync`.
        let (key, owner) = match &self.clause.options.shard {
            None => (None, quote_mixed!(__service::in_turn(__header, #workers))),
            Some(ShardKey::Fields(fields)) => {
                let optional = self.service.generated_fields.as_deref();
                let (lets, key) = share::key(self.body, fields, &quote_mixed!((*__slot).event), optional);
                let place = call_site_at(fields[0].field.span());
                let owner = quote_spanned!(place=> __service::worker_of(&#key, #workers));
                // A call whose key has no value goes to the first worker.
                let owner = match optional {
                    Some(_) => quote!(__service::or_first_worker(|| { #lets __service::Some(#owner) })),
                    None => quote!({ #lets #owner }),
                };
                (None, owner)
            }
            Some(ShardKey::Event(key)) => {
                let (function, place) = (&key.tokens, call_site_at(key.span));
                let checked = quote_spanned!(place=> __service::key_function::<#event, _, _>(#function));
                (
                    Some(quote_mixed!(let __key = #checked;)),
                    quote_mixed!(__service::worker_of(&__key(unsafe { &(*__slot).event }), #workers)),
                )
            }
        };
        let pass = quote_mixed!(return __stage.pass(__header, __end_of_batch););
        (key, Some(quote_mixed!(if __header.is_call() && #owner != __worker { #pass })))
    }
}
