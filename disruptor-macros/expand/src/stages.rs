//! The struct of the handlers and its implementation of the runtime's `StageSet`.

use disruptor_syntax::{Body, ExpansionPlan, Expr, PlannedStage, StageClause};
use proc_macro2::{Ident, Literal, TokenStream};
use quote::quote;

use super::{hygienic, local, paired, parameter, parameters, progress_words};

/// Generates a struct with a generic field for each stage. Before the start, each field holds the configured
/// stage. After the pipeline has finished, the same struct holds the returned handlers.
pub(super) fn handlers(plan: &ExpansionPlan) -> TokenStream {
    let parameters = parameters(plan);
    let names = plan.stages.iter().map(|stage| &stage.name);
    let pollers = polled(plan);
    // A stage can be named after the unit struct that handles it.
    let has_type_name = plan.stages.iter().any(|stage| stage.name.to_string().contains(char::is_uppercase));
    let lint = has_type_name.then(|| quote!(#[allow(non_snake_case)]));
    quote! {
        #lint
        struct DisruptorHandlers<#(#parameters),*> { #(pub #names: #parameters),* }
        #pollers
    }
}

/// Generates the struct of the pollers, if there are any.
pub(super) fn polled(plan: &ExpansionPlan) -> Option<TokenStream> {
    let (mut kinds, mut fields) = (vec![], vec![]);
    for (id, stage) in plan.stages.iter().enumerate().filter(|(_, stage)| stage.polled.is_some()) {
        let (name, kind) = (&stage.name, parameter(id));
        let doc = format!("The poller of the stage `{}`.", name.to_string().trim_start_matches("r#"));
        fields.push(quote!(#[doc = #doc] pub #name: #kind));
        kinds.push(kind);
    }
    (!kinds.is_empty()).then(|| {
        quote! {
            /// The pollers of a pipeline, by the names of their stages.
            pub struct DisruptorPollers<#(#kinds),*> { #(#fields),* }
        }
    })
}

/// Generates the implementation of the runtime's `StageSet`. `returned_handlers` specifies the type in which
/// a finished pipeline returns its handlers; the default is the generated handler struct. If `is_service` is
/// true, shards use the service's `ShardConfig` trait.
pub(super) fn stages(
    body: &Body,
    plan: &ExpansionPlan,
    returned_handlers: Option<ReturnedHandlers>,
    is_service: bool,
) -> TokenStream {
    let parameters = parameters(plan);
    let configs = plan.stages.iter().map(|stage| match stage.polled {
        None if stage.workers.is_some() && is_service => quote!(service::ShardConfig),
        None => quote!(StageConfig),
        Some(_) => quote!(PolledConfig),
    });
    let topology = topology(body, plan);
    let gates = gates(plan);
    let first = wait_types(plan, &waiters_on_producers(body, plan)).unwrap_or_else(|| quote!(W));
    let (pollers, given) = pollers(plan);
    let collect_all = match given {
        None => quote!(collected),
        Some(_) => quote!(collected_beside),
    };
    let given = given.map(|given| quote!(#given,));
    // The user may call a stage `plan`, so this variable needs a name that can't clash with a stage's name.
    let runtime_plan = local("plan");
    let mut barriers = vec![hygienic("After"), hygienic("Head")];
    if plan.stages.iter().any(|stage| stage.workers.is_some()) {
        barriers.push(hygienic("Workers"));
    }
    if plan.stages.iter().any(PlannedStage::releases_on_drop) {
        barriers.push(hygienic("AfterPoller"));
    }
    let launches = launch_order(plan).into_iter().map(|id| launch(plan, id, &runtime_plan));
    let ReturnedHandlers { kind, collect } =
        returned_handlers.unwrap_or_else(|| in_handlers(plan, &parameters));
    // The generated code never calls `plan.method()`. Such a call could resolve to a method of one of the
    // user's traits, which would give user code access to the plan.
    //
    // SAFETY of what is emitted: either the plan has passed the topology's checks, or the expansion also
    // contains a compile error. Ids are consecutive. Each barrier consists of the stage's upstream stages
    // after transitive reduction. A fused stage needs no barrier, because its upstream stages either run
    // earlier on its thread or are upstream of that thread's first stage. The gates are exactly the stages
    // that have no downstream stages.
    quote! {
        unsafe impl<M: __disruptor::Memory, W: __disruptor::Wait, #(#parameters: __disruptor::#configs<M>),*>
            __disruptor::StageSet<M, W> for DisruptorHandlers<#(#parameters),*>
        {
            #topology
            type Gates = #gates;
            type First = #first;
            type Handlers = #kind;
            type Pollers = #pollers;
            unsafe fn launch<'a>(
                self,
                #runtime_plan: &mut __disruptor::Launch<'a, M, Self>,
            ) -> (__disruptor::Collect<'a, Self::Handlers>, Self::Pollers) {
                use __disruptor::{#(#barriers),*};
                #(#launches)*
                __disruptor::#collect_all(#given move || #collect)
            }
        }
    }
}

/// The type in which a finished pipeline returns its handlers, and the expression that creates it.
pub(super) struct ReturnedHandlers {
    pub(super) kind: TokenStream,
    pub(super) collect: TokenStream,
}

/// Returns the handlers in the handlers' struct.
fn in_handlers(plan: &ExpansionPlan, parameters: &[Ident]) -> ReturnedHandlers {
    let (mut kinds, mut fields) = (vec![], vec![]);
    for (id, (stage, parameter)) in plan.stages.iter().zip(parameters).enumerate() {
        let (name, handler) = (&stage.name, handler_variable(id));
        // A polled stage has no handler: the caller passes a closure to `poll`.
        let (kind, value) = match stage.polled {
            None => (quote!(#parameter::Handler), quote!(#handler())),
            Some(_) => (quote!(()), quote!(())),
        };
        kinds.push(kind);
        fields.push(quote!(#name: #value));
    }
    ReturnedHandlers {
        kind: quote!(DisruptorHandlers<#(#kinds),*>),
        collect: quote!(DisruptorHandlers { #(#fields),* }),
    }
}

/// Returns the stages in the order in which the generated code launches them. The stages of one thread are
/// listed from last to first, because each fused stage is passed as an argument to the stage before it.
fn launch_order(plan: &ExpansionPlan) -> Vec<usize> {
    let mut order = vec![];
    for (head, stage) in plan.stages.iter().enumerate() {
        if stage.previous_on_thread.is_some() {
            continue;
        }
        let (mut thread, mut next) = (vec![], Some(head));
        while let Some(id) = next
            && thread.len() < plan.stages.len()
        {
            thread.push(id);
            next = plan.stages[id].next_on_thread;
        }
        order.extend(thread.into_iter().rev());
    }
    order
}

/// Returns the variable for the handler that a stage returns.
pub(super) fn handler_variable(id: usize) -> Ident {
    local(&format!("h{id}"))
}

/// Generates the statement that passes a stage to the runtime's launch plan.
fn launch(plan: &ExpansionPlan, id: usize, runtime_plan: &Ident) -> TokenStream {
    let stage = &plan.stages[id];
    let (word, name) = (progress_words::first(plan, id), &stage.name);
    let (handler, tail) = (handler_variable(id), local("tail"));
    let barrier = barrier(&TokenStream::new(), plan, &stage.upstreams);
    let mut waiters = vec![];
    add_waiters_on(plan, id, &mut waiters);
    let waits = wait_types(plan, &waiters).unwrap_or_else(|| quote!(()));
    if stage.polled.is_some() {
        return quote!(let #handler = self.#name.poller::<#barrier, #waits>(#runtime_plan, #word););
    }
    let next = if stage.next_on_thread.is_some() { quote!(#tail) } else { quote!(()) };
    match (stage.previous_on_thread, stage.next_on_thread) {
        (Some(_), _) => {
            quote!(let (#handler, #tail) = self.#name.fuse::<#waits, _>(#runtime_plan, #word, #next);)
        }
        (None, Some(_)) => {
            quote! {
                let #handler = self.#name.launch_with::<#barrier, #waits, _>(#runtime_plan, #word, #next);
            }
        }
        (None, None) => quote!(let #handler = self.#name.launch::<#barrier, #waits>(#runtime_plan, #word);),
    }
}

/// Returns the barrier of a stage with these upstreams. Without upstreams, the stage waits for the producer.
pub(super) fn barrier(path: &TokenStream, plan: &ExpansionPlan, upstreams: &[usize]) -> TokenStream {
    combined_barrier(path, plan, upstreams, false)
}

/// Returns the barrier of the producer.
pub(super) fn gates(plan: &ExpansionPlan) -> TokenStream {
    combined_barrier(&quote!(__disruptor::), plan, &plan.gates, true)
}

/// Returns a barrier that waits for all of these stages.
///
/// A poller with `poll: release` may be dropped while the pipeline runs. From then on, the barrier waits for
/// the poller's upstream stages instead. If the poller has no upstream stages and gates the producer, the
/// producer would end up waiting for itself. The barrier `PollerGate` handles that case.
fn combined_barrier(
    path: &TokenStream,
    plan: &ExpansionPlan,
    upstreams: &[usize],
    is_gate: bool,
) -> TokenStream {
    let mut after = vec![];
    for id in upstreams {
        let (word, stage) = (progress_words::first(plan, *id), &plan.stages[*id]);
        after.push(match progress_words::workers(plan, *id) {
            Some(workers) => quote!(#path Workers<#word, #workers>),
            None if !stage.releases_on_drop() => quote!(#path After<#word>),
            None if is_gate && stage.upstreams.is_empty() => quote!(#path PollerGate<#word>),
            None => {
                let upstreams = combined_barrier(path, plan, &stage.upstreams, is_gate);
                quote!(#path AfterPoller<#word, #upstreams>)
            }
        });
    }
    paired(after).unwrap_or_else(|| quote!(#path Head))
}

/// Returns the wait strategies of these stages. `None` stands for a producer. A fused stage never waits,
/// because it runs after another stage on the same thread.
fn wait_types(plan: &ExpansionPlan, waiters: &[Option<usize>]) -> Option<TokenStream> {
    let mut waits = vec![];
    for waiter in waiters {
        match waiter {
            Some(id) if plan.stages[*id].previous_on_thread.is_some() => {}
            Some(id) => {
                let parameter = parameter(*id);
                waits.push(quote!(#parameter::Wait));
            }
            None => waits.push(quote!(W)),
        }
    }
    paired(waits)
}

/// Returns the stages that wait for the producers, including stages that do so only after a poller is
/// dropped. The list may also contain `None`, which stands for a producer: with `producers: multi`, one
/// producer may wait for another.
pub(super) fn waiters_on_producers(body: &Body, plan: &ExpansionPlan) -> Vec<Option<usize>> {
    let mut waiters = vec![];
    for id in &plan.first {
        add_waiter(plan, Some(*id), &mut waiters);
    }
    waiters.retain(|waiter| waiter.is_some() || body.settings.multi);
    waiters
}

/// Adds the stages that wait for this stage, including those that do so only after a poller is dropped. If
/// the stage has no downstream stages, adds `None`, which stands for the producer.
fn add_waiters_on(plan: &ExpansionPlan, id: usize, waiters: &mut Vec<Option<usize>>) {
    let followers = &plan.stages[id].followers;
    if followers.is_empty() {
        add_waiter(plan, None, waiters);
    }
    for follower in followers {
        add_waiter(plan, Some(*follower), waiters);
    }
}

/// Adds a stage or the producer. For a poller with `poll: release`, also adds everything that waits for the
/// poller.
fn add_waiter(plan: &ExpansionPlan, waiter: Option<usize>, waiters: &mut Vec<Option<usize>>) {
    if waiters.contains(&waiter) {
        return;
    }
    waiters.push(waiter);
    if let Some(id) = waiter
        && plan.stages[id].releases_on_drop()
    {
        add_waiters_on(plan, id, waiters);
    }
}

/// Returns the type of the pollers, and the expression that creates them if there are any.
fn pollers(plan: &ExpansionPlan) -> (TokenStream, Option<TokenStream>) {
    let (mut kinds, mut fields) = (vec![], vec![]);
    for (id, stage) in plan.stages.iter().enumerate().filter(|(_, stage)| stage.polled.is_some()) {
        let (name, handler, parameter) = (&stage.name, handler_variable(id), parameter(id));
        let barrier = barrier(&quote!(__disruptor::), plan, &stage.upstreams);
        kinds.push(quote!(__disruptor::Poller<M, #barrier, #parameter::Wait, #parameter::View>));
        fields.push(quote!(#name: #handler));
    }
    if kinds.is_empty() {
        return (quote!(()), None);
    }
    (quote!(DisruptorPollers<#(#kinds),*>), Some(quote!(DisruptorPollers { #(#fields),* })))
}

/// Generates the constants that hold the user's expressions. They stand outside all generated items, whose
/// names and `Self` would otherwise change what an expression means.
pub(super) fn constants(body: &Body, plan: &ExpansionPlan) -> TokenStream {
    let mut constants = progress_words::constants(plan);
    if let Some(Expr { tokens, .. }) = &body.settings.name {
        constants.extend(quote!(const DISRUPTOR_NAME: &str = #tokens;));
    }
    constants
}

/// Generates the constants `STAGES` and, if the pipeline has a name, `NAME`.
pub(super) fn topology(body: &Body, plan: &ExpansionPlan) -> TokenStream {
    let name = body.settings.name.as_ref().map(|_| {
        quote!(
            const NAME: &'static str = DISRUPTOR_NAME;
        )
    });
    let mut rows = vec![];
    for (id, stage) in plan.stages.iter().enumerate() {
        let name = stage.name.to_string();
        let after = stage.upstreams.iter().map(|upstream| Literal::usize_unsuffixed(*upstream));
        let accesses = body.clause(&stage.name).into_iter().flat_map(StageClause::accesses);
        let accesses = accesses.map(|(access, _)| access.to_string());
        let (name, gates) = (name.trim_start_matches("r#"), plan.gates.contains(&id));
        let row = quote!(__disruptor::row(#name, &[#(#after),*], #gates, &[#(#accesses),*]));
        rows.push(match progress_words::workers(plan, id) {
            None => row,
            Some(workers) => quote!(__disruptor::shard_of(#workers, #row)),
        });
    }
    quote! {
        #name
        const STAGES: &'static [__disruptor::StageRow] = &[#(#rows),*];
    }
}
