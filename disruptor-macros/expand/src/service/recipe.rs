//! The method `service`, and the recipe from which each recovery builds the pipeline.

use disruptor_syntax::service::{Service, ServiceRing};
use disruptor_syntax::{Body, ExpansionPlan, NamedPipeline, clauses};
use proc_macro2::{Ident, TokenStream, TokenTree};
use quote::{quote, quote_spanned};

use super::marker;
use super::step::{self, Step, function_bound, given, handler_trait, returned};
use crate::named::Field;
use crate::{call_site_at, local, named, pick, progress_words, stages, value};

/// Generates the method, and the traits for its bounds.
pub(super) fn items(
    named: &NamedPipeline,
    body: &Body,
    service: &Service,
    fields: &[Field<'_>],
) -> Option<TokenStream> {
    let (marker, event, ring) = (marker(named, fields), named::event(body), service.ring.as_ref()?);
    let (mut variables, mut steps, mut stages, mut places) = (vec![], vec![], vec![], vec![]);
    for (id, planned) in ring.plan.stages[..ring.collector].iter().enumerate() {
        let (clause, name) = (clauses(body).get(&planned.name.to_string())?, &planned.name);
        let field = fields.iter().find(|field| *field.name == planned.name);
        let (workers, variable) = (progress_words::workers(&ring.plan, id), step_variable(id));
        let options = value::options(body, clause, false);
        let thread = value::method("name", clause.options.name.as_ref());
        let core = value::method("core", clause.options.core.as_ref());
        // SAFETY of what is emitted: the step was generated from the stage's argument list, which has passed
        // the topology's checks.
        let stage = quote_mixed!(|__step| unsafe { __service::stage(__wiring, __step) } #options);
        stages.push(match workers {
            None => quote!(#name: __service::one(#variable, #stage) #thread #core),
            Some(_) => quote!(#name: __service::shard(#variable, #stage) #thread #core),
        });
        let step = Step { body, service, clause, planned, id, workers, field };
        let (has_handler, thread) = (step.has_handler(), first_on_thread(&ring.shared, id));
        places.push(quote!((#has_handler, #thread)));
        steps.push(step.value());
        variables.push(variable);
    }
    stages.push(last_stages(body, &service.reply.as_ref()?.0, ring));
    let in_order = ring.order.iter().map(|id| step_variable(*id));
    let (size, count) = (value::size(body), progress_words::all(&ring.plan));
    let (shared_wait, producer_wait) =
        (value::shared_wait(&body.settings), value::producer_wait(&body.settings));
    let calls = value::calls(&body.settings);
    let (name, names, givens) =
        (&named.name, fields.iter().map(|field| field.name), fields.iter().map(given));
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
        __disruptor::if_processes! {
            {
                #[allow(unused_imports)]
                use __service::NotShareable as _;
                let __is_shareable = __service::Some(#starter.disruptor_is_shareable());
            } else {
                let __is_shareable = ::core::option::Option::None;
            }
        }
        let __places = __service::Places::new(::std::vec![#(#places),*], __is_shareable);
        let __steps = move |#wiring| __service::wired((#(#steps,)*));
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
                        let __pipeline = #pipeline;
                        return #starter.disruptor_share(__wiring, __pipeline #(#calls)*);
                    }
                } else {}
            }
            let __pipeline = #pipeline;
            __service::Launched::new(__pipeline #(#calls)*.spawn())
        };
        let __inline = move |#wiring| {
            let (#(mut #variables,)*) = __inline_steps(__wiring)?;
            __service::Ok(__service::Inline::new(#first, move |__slot: &mut __service::Slot<#event>| {
                #(__service::Run::run(&mut #in_order, __slot)?;)*
                __service::Ok(())
            }))
        };
        __service::Builder::new(__service::Recipe::new(__launch, __inline, __places))
    };
    let (mut traits, mut parameters, mut bounds) = (vec![], vec![], vec![]);
    for field in fields {
        bounds.push(state_bound(service, field).unwrap_or_else(|| {
            let (kind, name, returned) = (&field.kind, handler_trait(field), returned(field));
            traits.push(step::binding(body, service, field));
            parameters.push(returned.clone());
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
    for field in fields.iter().filter(|field| service.stage(field.name).state.is_none()) {
        let (kind, function) = (&field.kind, function_bound(body, service, field.clause, &returned(field)));
        parameters.push(returned(field));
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
    let (name, marker) = (&named.name, marker(named, fields));
    let kinds: Vec<_> = fields.iter().map(|field| &field.kind).collect();
    quote_mixed! {
        impl<#(#kinds),*> #name<#(#kinds),*> {
            /// The service with these handlers, not yet started.
            pub fn service<#(#parameters: 'static),*>(self) -> __service::Builder<#marker>
            where
                #(#bounds,)*
            {
                #code
            }
        }
    }
}

/// Returns the first stage of this stage's thread.
fn first_on_thread(plan: &ExpansionPlan, mut id: usize) -> usize {
    while let Some(previous) = plan.stages[id].previous_on_thread {
        id = previous;
    }
    id
}

fn step_variable(id: usize) -> Ident {
    local(&format!("step{id}"))
}

/// Returns the bound of a field that holds an initial state.
fn state_bound(service: &Service, field: &Field<'_>) -> Option<TokenStream> {
    let (kind, state) = (&field.kind, &service.stage(field.name).state.as_ref()?.tokens);
    Some(quote!(#kind: __service::InitialState<#state>))
}

/// Generates the collector, which returns the replies, and the stage of the setting `clear`.
fn last_stages(body: &Body, reply: &TokenTree, ring: &ServiceRing) -> TokenStream {
    let (event, path) = (named::event(body), pick::pattern_path(body));
    let planned = &ring.plan.stages[ring.collector];
    let (name, variable) = (&planned.name, pick::picked_name(0, reply.span()));
    let shared = planned
        .shared_fields
        .first()
        .map(|_| quote_spanned!(call_site_at(reply.span())=> __service::read_together(#variable);));
    let wait = quote_mixed!(.wait(__disruptor::Clone::clone(&__wait)));
    // SAFETY of what is emitted: the checked plan declares that the collector reads the reply and that
    // `clear` writes the whole event. The code accesses nothing else.
    let mut stages = quote_mixed! {
        #name: {
            let mut __collector = __service::collector(__wiring);
            let __step = __service::step::<#event, _, _>((), move |_, __slot, __end_of_batch| {
                let __service::Some(__collector) = &mut __collector else { return __service::Ok(()) };
                let (__header, #variable) = unsafe {
                    let #path { #reply: ref #variable, .. } = (*__slot).event;
                    (&(*__slot).header, #variable)
                };
                #shared
                __collector.handle(__header, #variable, __end_of_batch)
            });
            unsafe { __service::committing_stage(__step) } #wait
        }
    };
    if let Some((name, clear)) = &body.settings.clear {
        let clear = &clear.tokens;
        stages.extend(quote_mixed! {
            , #name: {
                let __step = __service::clearing::<#event, _>(#clear);
                unsafe { __service::stage(__wiring, __step) } #wait.sees_withheld()
            }
        });
    }
    stages
}
