//! Named pipelines: a struct whose fields are the handlers, and type aliases for the running pipeline.

use disruptor_syntax::{Body, Declaration, ExpansionPlan, Expr, NamedPipeline, PlannedStage, StageClause};
use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote};

use super::bind::binding_trait;
use super::function::binding;
use super::stages::{self, ReturnedHandlers};
use super::types::{self, event};
use super::{bind, options, paired, poll, progress_words, unlisted, value};

/// Adds a struct field for each state, and for each other handler that isn't defined in the declaration.
/// Moves the ring size to a constant.
pub(super) fn take_handlers_from_fields(body: &mut Body, plan: &ExpansionPlan) {
    take_ring(body);
    let Some(named) = &mut body.named else { return };
    for stage in &plan.stages {
        let known = body.stages.iter_mut().find(|clause| clause.name == stage.name);
        if stage.polled.is_none() && known.as_ref().is_some_and(|clause| clause.options.state.is_some()) {
            named.handler_fields.push(stage.name.clone());
            continue;
        }
        if stage.polled.is_some() || known.as_ref().is_some_and(|clause| clause.handler.is_some()) {
            continue;
        }
        let name = &stage.name;
        let handler = Expr::new(quote!(self.#name));
        named.handler_fields.push(name.clone());
        match known {
            Some(clause) => clause.handler = handler,
            None => body.stages.push(StageClause { handler, ..StageClause::new(name.clone()) }),
        }
    }
}

/// Moves the ring size into a constant. Many generated types contain the size, and with the constant the
/// user's expression appears only once.
pub(super) fn take_ring(body: &mut Body) {
    if let (Some(named), Some(ring)) = (&mut body.named, &mut body.settings.ring) {
        let constant = Expr { tokens: quote!(DISRUPTOR_RING), span: ring.span };
        named.ring = Some(std::mem::replace(ring, constant));
    }
}

/// The bounds of a handler's type, after the type parameters that they need.
type Bounds = (Vec<Ident>, TokenStream);

/// A handler that the program passes when it creates the pipeline.
pub(super) struct Field<'a> {
    pub(super) name: &'a Ident,
    /// The name of the handler's type parameter in the public struct, such as `RiskCheckHandler`. In that
    /// struct, a readable name can't clash with the user's types.
    readable_type: Ident,
    /// The name of the same type parameter in all other generated code. It is chosen so that it doesn't clash
    /// with the user's types.
    pub(super) kind: Ident,
    /// The index of the stage in the plan.
    pub(super) id: usize,
    pub(super) clause: &'a StageClause,
}

/// Generates the types of a named pipeline. Everything else is in a `const _: () = { … };` block next to the
/// types.
#[must_use]
pub fn named_types(crate_path: &TokenStream, declaration: Declaration) -> TokenStream {
    let Declaration { mut body, mut plan, .. } = declaration;
    name_after_clauses(&body, &mut plan);
    take_handlers_from_fields(&mut body, &plan);
    let Some(named) = &body.named else { return TokenStream::new() };
    let fields = fields(named, &body, &plan);
    let (structure, aliases) = (structure(named, &fields), aliases(crate_path, named, &plan, &fields));
    quote!(#structure #aliases)
}

/// Replaces each stage's name with the identifier from its clause. Only the span changes, so that "go to
/// definition" on a field leads to the clause.
pub(super) fn name_after_clauses(body: &Body, plan: &mut ExpansionPlan) {
    for stage in &mut plan.stages {
        if let Some(clause) = body.clause(&stage.name) {
            stage.name = clause.name.clone();
        }
    }
}

/// Generates everything for a named pipeline except its types.
pub(super) fn pipeline(
    crate_path: &TokenStream,
    named: &NamedPipeline,
    body: &Body,
    plan: &ExpansionPlan,
    errors: &TokenStream,
) -> TokenStream {
    let fields = fields(named, body, plan);
    let imports = super::imports(crate_path, body);
    let handlers = stages::handlers(plan);
    let stages = stages::stages(body, plan, Some(returned_in_struct(&named.name, plan, &fields)), false);
    let value = value::pipeline(body, plan);
    // If the declaration has errors, the pipeline expression may not have the declared type. Return the
    // variable that holds the `compile_error!` instead. It matches any type, so rustc reports no second
    // error.
    let error = super::local("error");
    let value = if errors.is_empty() { value } else { quote!(let _ = { #value }; #error) };
    let count = progress_words::all(plan);
    let bindings = fields.iter().map(|field| binding(body, field.clause, &plan.stages[field.id], &count));
    let races = unlisted::races(body, plan);
    let structs = quote!(#handlers #races #stages #(#bindings)*);
    let value = quote!(#errors #value);
    let implementation = implementation(named, body, plan, &fields, &structs, &value, bounds);
    quote!(#imports #implementation)
}

/// Generates the editor's version of a named pipeline. `words` is the code that gives each word of the
/// declaration a meaning.
pub(super) fn for_editor(
    named: &NamedPipeline,
    body: &Body,
    plan: &ExpansionPlan,
    words: &TokenStream,
) -> TokenStream {
    let fields = fields(named, body, plan);
    let value = quote!(__words::pipeline());
    // Use `plain_bounds`, because `bounds` refers to traits that the editor's expansion doesn't contain.
    let implementation =
        implementation(named, body, plan, &fields, &TokenStream::new(), &value, plain_bounds);
    quote!(#words #implementation)
}

/// Generates the struct of the handlers.
pub(super) fn structure(named: &NamedPipeline, fields: &[Field<'_>]) -> TokenStream {
    let NamedPipeline { attributes, visibility, name, .. } = named;
    let (mut kinds, mut declared) = (vec![], vec![]);
    for Field { name, readable_type: kind, clause, .. } in fields {
        let what = if clause.options.state.is_some() { "state" } else { "handler" };
        let doc = format!("The {what} of the stage `{}`.", name.to_string().trim_start_matches("r#"));
        declared.push(quote!(#[doc = #doc] pub #name: #kind));
        kinds.push(kind);
    }
    quote!(#attributes #visibility struct #name<#(#kinds),*> { #(#declared),* })
}

/// Returns the marker type that represents the declaration: the struct with `()` as the type of each field.
pub(super) fn marker(named: &NamedPipeline, fields: &[Field<'_>]) -> TokenStream {
    let (name, units) = (&named.name, fields.iter().map(|_| quote!(())));
    quote!(#name<#(#units),*>)
}

/// Generates the constant to which [`take_ring`] has moved the ring size.
pub(super) fn ring_constant(named: &NamedPipeline) -> Option<TokenStream> {
    let slots = &named.ring.as_ref()?.tokens;
    Some(quote!(const DISRUPTOR_RING: usize = #slots;))
}

/// Generates the aliases for the types of the running pipeline.
fn aliases(
    crate_path: &TokenStream,
    named: &NamedPipeline,
    plan: &ExpansionPlan,
    fields: &[Field<'_>],
) -> TokenStream {
    let NamedPipeline { visibility, name, .. } = named;
    let (kinds, marker) = (fields.iter().map(|field| &field.readable_type), marker(named, fields));
    let (producer, running) = (format_ident!("{name}Producer"), format_ident!("{name}Running"));
    let pollers = plan.stages.iter().any(|stage| stage.polled.is_some()).then(|| {
        let (pollers, doc) =
            (format_ident!("{name}Pollers"), format!("The pollers of [`{name}`], while it runs."));
        quote! {
            #[doc = #doc]
            #visibility type #pollers = <#marker as #crate_path::__private::Named>::Pollers;
        }
    });
    let returned_handlers = returned_handlers(plan, fields, |field| field.readable_type.clone());
    let (of_producer, of_running) =
        (format!("The producer of [`{name}`], while it runs."), format!("[`{name}`], while it runs."));
    quote! {
        #[doc = #of_producer]
        #visibility type #producer = <#marker as #crate_path::__private::Named>::Producer;
        #[doc = #of_running]
        #visibility type #running<#(#kinds),*> = #crate_path::Running<#name<#(#returned_handlers),*>>;
        #pollers
    }
}

pub(super) fn fields<'a>(named: &NamedPipeline, body: &'a Body, plan: &'a ExpansionPlan) -> Vec<Field<'a>> {
    let mut fields: Vec<Field<'a>> = vec![];
    for (id, PlannedStage { name, .. }) in plan.stages.iter().enumerate() {
        if !named.handler_fields.contains(name) {
            continue;
        }
        let Some(clause) = body.clause(name) else { continue };
        let mut readable_type = readable_type(name, id);
        if fields.iter().any(|field| field.readable_type == readable_type) {
            readable_type = format_ident!("{readable_type}{id}");
        }
        fields.push(Field { name, readable_type, kind: format_ident!("DisruptorH{id}"), id, clause });
    }
    fields
}

/// Returns the name of a handler's type parameter: `RiskCheckHandler` for the stage `risk_check`.
fn readable_type(stage: &Ident, id: usize) -> Ident {
    let name = stage.to_string();
    let (mut camel, mut begins) = (String::new(), true);
    for letter in name.trim_start_matches("r#").chars() {
        match letter {
            '_' => {}
            letter if begins => camel += &letter.to_uppercase().to_string(),
            letter => camel.push(letter),
        }
        begins = letter == '_';
    }
    if camel.is_empty() { format_ident!("Handler{id}") } else { format_ident!("{camel}Handler") }
}

/// Returns the type of each handler field after the pipeline has finished: the handler's type, or a `Vec` of
/// it for a shard.
fn returned_handlers(
    plan: &ExpansionPlan,
    fields: &[Field<'_>],
    kind: fn(&Field<'_>) -> Ident,
) -> Vec<TokenStream> {
    let mut types = vec![];
    for field in fields {
        let kind = kind(field);
        types.push(match plan.stages[field.id].workers {
            None => quote!(#kind),
            Some(_) => quote!(::std::vec::Vec<#kind>),
        });
    }
    types
}

/// Generates the methods of the named struct, and the types that the [`aliases`] refer to. `value` is the
/// expression that creates the pipeline, and `structs` holds the items that this expression uses. `bounds`
/// returns the trait bounds of a handler's type.
fn implementation(
    named: &NamedPipeline,
    body: &Body,
    plan: &ExpansionPlan,
    fields: &[Field<'_>],
    structs: &TokenStream,
    value: &TokenStream,
    bounds: fn(&Body, &ExpansionPlan, &Field<'_>) -> Bounds,
) -> TokenStream {
    let name = &named.name;
    let workers = stages::constants(body, plan);
    let slots = ring_constant(named);
    let returned = returned_handlers(plan, fields, |field| field.kind.clone());
    let (ring, count, event) = (types::size(body), progress_words::all(plan), event(body));
    let (producers, head) = if body.settings.multi {
        (quote!(Multi), quote!(Multi<#ring>))
    } else {
        (quote!(Single), quote!(Single))
    };
    let producer_wait = wait(body.settings.producer_wait.as_ref());
    let gates = stages::gates(plan);
    let first = first_waits(body, plan).unwrap_or_else(|| producer_wait.clone());
    let memory = quote!(__disruptor::RingMemory<#event, __disruptor::#head, #ring, #count>);
    let marker = marker(named, fields);
    let kinds: Vec<_> = fields.iter().map(|field| &field.kind).collect();
    let (mut parameters, mut where_clauses) = (vec![], vec![]);
    for field in fields {
        let (of_bound, bound) = bounds(body, plan, field);
        parameters.extend_from_slice(&of_bound);
        where_clauses.push(bound);
    }
    let (views, pollers) = poller_types(body, plan, &memory);
    let topology = stages::topology(body, plan);
    let label = if body.settings.name.is_some() { quote!(NAME) } else { quote!("") };
    quote! {
        #slots
        #workers
        #structs
        #(#views)*
        impl __disruptor::Named for #marker {
            type Producer = __disruptor::Producer<(#memory, #gates, #producer_wait, #first)>;
            type Pollers = #pollers;
        }
        impl #marker {
            /// The declared topology, as a constant that can be drawn.
            pub const TOPOLOGY: &'static __disruptor::Topology = &{
                #topology
                __disruptor::Topology {
                    name: #label,
                    ring: #ring,
                    producers: __disruptor::Producers::#producers,
                    stages: STAGES
                }
            };
        }
        impl<#(#kinds),*> #name<#(#kinds),*> {
            /// The pipeline with these handlers, not yet started.
            pub fn pipeline<#(#parameters),*>(self) -> __disruptor::Pipeline<
                impl __disruptor::StageSet<
                    #memory,
                    #producer_wait,
                    Gates = #gates,
                    First = #first,
                    Handlers = #name<#(#returned),*>,
                    Pollers = #pollers,
                >,
                impl __disruptor::FnMut() -> #event,
                #event,
                __disruptor::#head,
                #producer_wait,
                #ring,
                #count,
            >
            where
                #(#where_clauses)*
            {
                #value
            }
        }
    }
}

/// Generates the pollers' view types, and returns the type of the pollers.
fn poller_types(body: &Body, plan: &ExpansionPlan, memory: &TokenStream) -> (Vec<TokenStream>, TokenStream) {
    let (mut views, mut kinds) = (vec![], vec![]);
    for stage in plan.stages.iter().filter(|stage| stage.polled.is_some()) {
        let Some(clause) = body.clause(&stage.name) else { continue };
        views.extend(poll::view_item(body, clause, stage));
        let barrier = stages::barrier(&quote!(__disruptor::), plan, &stage.upstreams);
        let own = wait(clause.options.wait.as_ref().or(body.settings.wait.as_ref()));
        let view = poll::view(body, clause, stage);
        kinds.push(quote!(__disruptor::Poller<#memory, #barrier, #own, #view>));
    }
    let pollers = if kinds.is_empty() { quote!(()) } else { quote!(DisruptorPollers<#(#kinds),*>) };
    (views, pollers)
}

/// Generates the code with which a finished pipeline returns its handlers in the user's named struct.
/// Handlers that are defined inside the declaration have no field in that struct, so they are dropped
/// instead.
fn returned_in_struct(name: &Ident, plan: &ExpansionPlan, fields: &[Field<'_>]) -> ReturnedHandlers {
    let (mut kinds, mut given, mut closed) = (vec![], vec![], vec![]);
    for (id, stage) in plan.stages.iter().enumerate() {
        let (handler, parameter) = (stages::handler_variable(id), super::parameter(id));
        match fields.iter().find(|field| field.id == id) {
            Some(Field { name, .. }) => {
                kinds.push(quote!(#parameter::Handler));
                given.push(quote!(#name: #handler()));
            }
            None if stage.polled.is_some() => {}
            None => closed.push(handler),
        }
    }
    let kind = quote!(#name<#(#kinds),*>);
    ReturnedHandlers { kind, collect: quote!({ #(#closed();)* #name { #(#given),* } }) }
}

/// Returns the bounds of a handler's type.
fn bounds(body: &Body, plan: &ExpansionPlan, field: &Field<'_>) -> Bounds {
    let Field { kind, id, clause, .. } = field;
    let Some(binding) = binding_trait(body, clause) else {
        let (parameters, mut bounds) = plain_bounds(body, plan, field);
        if let (Some(only_reading), [access, ..]) =
            (unlisted::only_reading(&plan.stages[*id]), &parameters[..])
        {
            bounds.extend(quote!(#access: #only_reading,));
        }
        return (parameters, bounds);
    };
    let (returned, passes) = (format_ident!("DisruptorR{id}"), format_ident!("DisruptorX{id}"));
    let bound = quote!(#kind: #binding<#returned, #passes>,);
    (vec![returned, passes], bound)
}

/// Like [`bounds`], but a stage with an argument list accepts only a function.
fn plain_bounds(body: &Body, plan: &ExpansionPlan, field: &Field<'_>) -> Bounds {
    let Field { kind, id, clause, .. } = field;
    if bind::is_broken(body, clause) {
        return (vec![], TokenStream::new());
    }
    let event = event(body);
    let clone = plan.stages[*id].workers.as_ref().map(|_| quote!(+ __disruptor::Clone));
    let parameter = format_ident!("DisruptorR{id}");
    let passes = format_ident!("DisruptorX{id}");
    if let Some(Expr { tokens: state, .. }) = &clause.options.state {
        let bound = quote!(#kind: __disruptor::GivenState<#state, #passes> + __disruptor::Send #clone,);
        return (vec![passes], bound);
    }
    match clause.args.as_deref() {
        None => {
            let slot = quote!(__disruptor::HandlerSlot<Handler = #kind, Back = #kind>);
            let apply = quote!(__disruptor::Apply<#event, HandlerSlot: #slot> #clone);
            let unlisted = quote!(__disruptor::Unlisted<#event, #parameter, #passes, Apply: #apply>);
            let bound = quote!(#kind: #unlisted + __disruptor::Send,);
            (vec![parameter, passes], bound)
        }
        Some([arg]) if arg.writes_event() => {
            let bound = quote!(__disruptor::GivenHandlerMut<#event, #parameter, #passes>);
            (vec![parameter, passes], quote!(#kind: #bound + __disruptor::Send #clone,))
        }
        Some(_) => {
            let function = types::function(clause, &event, &parameter);
            let bound = quote!(#kind: #function + __disruptor::Send #clone,);
            match clause.returned() {
                Some(_) => (vec![], bound),
                None => (vec![parameter.clone()], quote!(#bound #parameter: __disruptor::Outcome,)),
            }
        }
    }
}

/// Returns the type of a wait strategy, or the default strategy's type if none is given.
fn wait(written: Option<&Expr>) -> TokenStream {
    written.and_then(options::wait_kind).unwrap_or_else(|| quote!(__disruptor::PhasedBackoff))
}

/// Returns the types of the wait strategies that the producer wakes.
fn first_waits(body: &Body, plan: &ExpansionPlan) -> Option<TokenStream> {
    let mut waits = vec![];
    for waiter in stages::waiters_on_producers(body, plan) {
        let Some(id) = waiter else {
            waits.push(wait(body.settings.producer_wait.as_ref()));
            continue;
        };
        // A fused stage never waits, because it runs after another stage on the same thread.
        if plan.stages[id].previous_on_thread.is_none() {
            let clause = body.clause(&plan.stages[id].name);
            let own = clause.and_then(|clause| clause.options.wait.as_ref());
            waits.push(wait(own.or(body.settings.wait.as_ref())));
        }
    }
    paired(waits)
}
