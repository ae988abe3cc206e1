//! The method `service`, and the recipe from which each recovery builds the pipeline.

use disruptor_syntax::service::{Service, ServiceRing};
use disruptor_syntax::{Body, ExpansionPlan, NamedPipeline};
use proc_macro2::{Ident, TokenStream, TokenTree};
use quote::{format_ident, quote, quote_spanned};

use super::marker;
use super::step::{self, Step, function_bound, given, handler_trait, returned};
use crate::named::Field;
use crate::{call_site_at, local, options, pick, progress_words, stages, types, value};

/// Generates the method, and the traits for its bounds.
pub(super) fn items(
    named: &NamedPipeline,
    body: &Body,
    service: &Service,
    fields: &[Field<'_>],
) -> Option<TokenStream> {
    let (marker, event, ring) = (marker(named, fields), types::event(body), service.ring.as_ref()?);
    let (mut variables, mut steps, mut stages, mut places) = (vec![], vec![], vec![], vec![]);
    for (id, planned) in ring.plan.stages[..ring.collector].iter().enumerate() {
        let (clause, name) = (body.clause(&planned.name)?, &planned.name);
        let field = fields.iter().find(|field| *field.name == planned.name);
        let (workers, variable) = (progress_words::workers(&ring.plan, id), step_variable(id));
        let options = options::options(body, clause, false);
        let thread = options::method("name", clause.options.name.as_ref());
        let core = options::method("core", clause.options.core.as_ref());
        // SAFETY of what is emitted: the step was generated from the stage's argument list, which has passed
        // the topology's checks.
        let inherited = inherited_options(body, ring, id);
        let stage = quote_mixed!(|__step| unsafe { __service::stage(__wiring, __step) } #options #inherited);
        stages.push(match workers {
            None => quote!(#name: __service::one(#variable, #stage) #thread #core),
            Some(_) => quote!(#name: __service::shard(#variable, #stage) #thread #core),
        });
        let step = Step { body, service, clause, planned, id, workers, field };
        let (has_handler, thread) = (step.has_handler(), ring.declared_heads[id]);
        places.push(quote!((#has_handler, #thread)));
        steps.push(step.value());
        variables.push(variable);
    }
    stages.push(last_stages(body, service, &service.reply.as_ref()?.0, ring));
    let in_order = ring.order.iter().map(|id| step_variable(*id));
    let (size, count) = (types::size(body), progress_words::all(&ring.plan));
    let (shared_count, layout) = (progress_words::all(&ring.shared), layout(body, ring));
    let (shared_wait, producer_wait) =
        (value::shared_wait(&body.settings), value::producer_wait(&body.settings));
    let calls = settings(body, ring, &ring.plan, &ring.declared_heads, &marker);
    let shared_calls = settings(body, ring, &ring.shared, &ring.shared_declared_heads, &marker);
    let (name, names, givens) =
        (&named.name, fields.iter().map(|field| field.name), fields.iter().map(given));
    let states = fields.iter().filter_map(|field| {
        let (given, state) = (given(field), &field.clause.options.state.as_ref()?.tokens);
        Some(quote!(let #given = __service::InitialState::<#state, _>::into_state(#given);))
    });
    let wiring = quote_mixed!(__wiring: &mut __service::Wiring<#marker>);
    let first = quote!(<#marker as __service::Declaration>::event);
    // When the service runs in several processes, its stages are assigned to threads differently. Generate a
    // second handler struct and `StageSet` for that case, which shadow the single-process ones.
    let (handlers, stage_set) =
        (stages::handlers(&ring.shared), stages::stages(body, &ring.shared, None, true));
    let shared_stages = quote!(#handlers #stage_set);
    let all: Vec<_> = ring.shared.stages.iter().map(|stage| &stage.name).collect();
    let starter = quote!(__service::Starter::<#event>(::core::marker::PhantomData));
    // SAFETY of what is emitted: as for any pipeline, the plan has passed the topology's checks.
    let pipeline = quote_mixed!(unsafe { __disruptor::single(__ring, __stages, __fill, __producer_wait) });
    let code = quote_mixed! {
        let #name { #(#names: #givens),* } = self;
        #(#states)*
        __disruptor::if_processes! {
            {
                use __service::NotShareable as _;
                let __is_shareable = __service::Some(#starter.disruptor_is_shareable());
            } else {
                let __is_shareable = ::core::option::Option::None;
            }
        }
        let __places = __service::Places::new(::std::vec![#(#places),*], __is_shareable);
        let __steps = move |#wiring| {
            let __partition = __wiring.partition();
            __service::wired((#(#steps,)*))
        };
        let __inline_steps = __disruptor::Clone::clone(&__steps);
        let __launch = move |#wiring| {
            let (#(#variables,)*) = __steps(__wiring)?;
            let __events = __disruptor::event::<__service::Slot<#event>>();
            let __ring = __disruptor::ring::<_, #size, #count>(__events);
            #shared_wait
            let __stages = DisruptorHandlers { #(#stages),* };
            let (__fill, __producer_wait) = (|| __service::Slot::new(#first()), #producer_wait);
            __disruptor::if_processes! {
                {
                    if __wiring.is_shared() {
                        #shared_stages
                        let __stages = DisruptorHandlers { #(#all: __stages.#all),* };
                        let __events = __disruptor::event::<__service::Slot<#event>>();
                        let __ring = __disruptor::ring::<_, #size, #shared_count>(__events);
                        let __pipeline = #pipeline;
                        return #starter.disruptor_share(__wiring, __pipeline #(#shared_calls)*);
                    }
                } else {}
            }
            let __pipeline = #pipeline;
            __service::launch(__wiring, __pipeline #(#calls)*, #layout)
        };
        let __inline = move |#wiring| {
            let (#(mut #variables,)*) = __inline_steps(__wiring)?;
            __service::Ok(__service::Inline::new(#first, move |__slot: &mut __service::Slot<#event>| {
                #(__service::Run::run(&mut #in_order, __slot)?;)*
                __service::Ok(())
            }))
        };
        let __recipe = __service::Recipe::new(__launch, __inline, __places);
        __service::Builder::new(__recipe, <#marker>::disruptor_codecs())
    };
    let (mut traits, mut parameters, mut bounds) = (vec![], vec![], vec![]);
    for field in fields {
        parameters.push(returned(field));
        bounds.push(state_bound(field).unwrap_or_else(|| {
            let (kind, name, returned) = (&field.kind, handler_trait(field), returned(field));
            traits.push(step::binding(body, service, field));
            quote!(#kind: #name<#returned>)
        }));
    }
    let method = method(named, fields, &parameters, &bounds, &code);
    Some(quote!(#(#traits)* #method))
}

/// Generates the method for an editor, with bounds from which the editor infers the types of closures.
pub(super) fn for_editor(
    named: &NamedPipeline,
    body: &Body,
    service: &Service,
    fields: &[Field<'_>],
) -> TokenStream {
    let (mut parameters, mut bounds) = (vec![], vec![]);
    for field in fields.iter().filter(|field| field.clause.options.state.is_none()) {
        let (kind, function) = (&field.kind, function_bound(body, service, field.clause, &returned(field)));
        parameters.extend(field.clause.returned().is_none().then(|| returned(field)));
        bounds.push(quote!(#kind: #function));
    }
    method(named, fields, &parameters, &bounds, &quote!(__disruptor::words::any()))
}

fn method(
    named: &NamedPipeline,
    fields: &[Field<'_>],
    parameters: &[Ident],
    bounds: &[TokenStream],
    code: &TokenStream,
) -> TokenStream {
    let (name, builder) = (&named.name, format_ident!("{}Builder", named.name));
    let kinds: Vec<_> = fields.iter().map(|field| &field.kind).collect();
    quote_mixed! {
    impl<#(#kinds),*> #name<#(#kinds),*> {
        /// The service with these handlers, not yet started.
        pub fn service<#(#parameters: 'static),*>(self) -> #builder
        where
            #(#bounds,)*
        {
            #code
        } } }
}

/// If the stage begins a part of a split thread, generates the `wait` and the `core` of the declared thread.
fn inherited_options(body: &Body, ring: &ServiceRing, id: usize) -> Option<TokenStream> {
    let plans = [(&ring.plan, &ring.declared_heads), (&ring.shared, &ring.shared_declared_heads)];
    let (plan, heads) = plans
        .into_iter()
        .find(|(plan, heads)| plan.stages[id].previous_on_thread.is_none() && heads[id] != id)?;
    let options = &body.clause(&plan.stages[heads[id]].name)?.options;
    let wait = options.wait.as_ref().map(options::wait).map(|wait| quote_mixed!(.wait(#wait)));
    let core = options::method("core", options.core.as_ref());
    Some(quote!(#wait #core))
}

/// Returns the first stage of each thread that takes an entry of the list `cores`.
fn unpinned(body: &Body, ring: &ServiceRing, plan: &ExpansionPlan, heads: &[usize]) -> Vec<usize> {
    let has_core = |id: usize| body.clause(&plan.stages[id].name).is_some_and(|it| it.options.core.is_some());
    let firsts = (0..plan.stages.len()).filter(|id| plan.stages[*id].previous_on_thread.is_none());
    firsts.filter(|id| !has_core(heads[*id]) && Some(*id) != ring.replicate).collect()
}

/// Generates the method calls for the settings. The list `cores` has an entry for each declared thread, so
/// the parts of a split thread share an entry.
fn settings(
    body: &Body,
    ring: &ServiceRing,
    plan: &ExpansionPlan,
    heads: &[usize],
    marker: &TokenStream,
) -> Vec<TokenStream> {
    let threads: Vec<_> = unpinned(body, ring, plan, heads).iter().map(|id| heads[*id]).collect();
    value::calls(&body.settings, &|list| quote!(__service::cores::<#marker>(#list, &[#(#threads),*])))
}

/// Generates the description of the ring's threads.
fn layout(body: &Body, ring: &ServiceRing) -> TokenStream {
    let (unpinned, has_cores) =
        (unpinned(body, ring, &ring.plan, &ring.declared_heads), body.settings.cores.is_some());
    // Such a ring has no shards, so each stage's index is also its progress word.
    let fusable = &ring.fusable;
    let replicate = match ring.replicate.map(|id| progress_words::first(&ring.plan, id)) {
        Some(word) => quote!(__service::Some(#word)),
        None => quote!(::core::option::Option::None),
    };
    quote! {
        __service::Layout {
            unpinned: &[#(#unpinned),*],
            has_cores: #has_cores,
            fusable: &[#(#fusable),*],
            replicate: #replicate,
        }
    }
}

fn step_variable(id: usize) -> Ident {
    local(&format!("step{id}"))
}

/// Returns the bounds for a field that holds an initial state. Because of `for`, rustc checks the state's
/// type only where the method is called, and doesn't repeat an error for each use in the method's body.
fn state_bound(field: &Field<'_>) -> Option<TokenStream> {
    let (kind, state) = (&field.kind, field.clause.options.state.as_ref()?);
    let (place, at) = (returned(field), call_site_at(state.span));
    let state = &state.tokens;
    let is_state = quote_spanned!(at=> for<'disruptor> #state: __service::DeclaredState);
    Some(quote!(#kind: __service::InitialState<#state, #place>, #is_state))
}

/// Generates the collector, which returns the replies, the stage of the setting `clear`, and `replicate`.
fn last_stages(body: &Body, service: &Service, reply: &TokenTree, ring: &ServiceRing) -> TokenStream {
    let (event, path) = (types::event(body), pick::pattern_path(body));
    let (name, variable) = (&ring.plan.stages[ring.collector].name, pick::picked_name(0, reply.span()));
    let written = match service.generated_fields {
        Some(_) => quote!(::core::option::Option::as_ref(#variable)),
        None => quote!(__service::Some(#variable)),
    };
    let of_collector = inherited_options(body, ring, ring.collector);
    let wait = quote_mixed!(.wait(__disruptor::Clone::clone(&__wait)));
    // SAFETY of what is emitted: the checked plan declares that the collector reads the reply and that
    // `clear` writes the whole event. The code accesses nothing else. No stage runs beside either of them.
    let mut stages = quote_mixed! {
        #name: {
            let mut __collector = __service::collector(__wiring);
            let __step = __service::step::<#event, _, _>((), move |_, __slot, __end_of_batch| {
                let __service::Some(__collector) = &mut __collector else { return __service::Ok(()) };
                let (__header, #variable) = unsafe {
                    let #path { #reply: ref #variable, .. } = (*__slot).event;
                    (&(*__slot).header, #variable)
                };
                __collector.handle(__header, #written, __end_of_batch)
            });
            unsafe { __service::committing_stage(__step) } #wait #of_collector
        }
    };
    if let Some((name, clear)) = &body.settings.clear {
        let (clear, of_clear) = (&clear.tokens, inherited_options(body, ring, ring.collector + 1));
        stages.extend(quote_mixed! {
            , #name: {
                let __step = __service::clearing::<#event, _>(#clear);
                unsafe { __service::stage(__wiring, __step) } #wait #of_clear.sees_withheld()
            }
        });
    }
    if let Some(name) = ring.replicate.map(|id| &ring.plan.stages[id].name) {
        // SAFETY of what is emitted: the step accesses nothing.
        stages.extend(quote_mixed! {
            , #name: {
                let __step = __service::step::<#event, _, _>((), |_, _, _| __service::Ok(()));
                unsafe { __service::stage(__wiring, __step) }.wait(__service::default_wait(__wiring))
            }
        });
    }
    stages
}
