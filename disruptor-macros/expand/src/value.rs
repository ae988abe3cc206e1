//! The expression that creates the pipeline. It contains each of the user's expressions once, outside of any
//! `unsafe` block.

use disruptor_syntax::{Body, ExpansionPlan, Expr, Options, PlannedStage, Settings, ShardKey, StageClause};
use proc_macro2::{Ident, Span, TokenStream};
use quote::{format_ident, quote, quote_spanned};

use super::options::{default_wait, method, on_error, options, unused_value, wait};
use super::types::{is_name, size, slots};
use super::{bind, call_site_at, local, local_at, pick, poll, progress_words, share};

/// Generates the expression and the statements before it.
pub(super) fn pipeline(body: &Body, plan: &ExpansionPlan) -> TokenStream {
    let settings = &body.settings;
    let place = settings.event.as_ref().map(|event| event.kind.span);
    let place = place.or(plan.stages.first().map(|stage| stage.name.span())).unwrap_or_else(Span::call_site);
    let first = match settings.event.as_ref().and_then(|event| event.value.as_ref()) {
        Some(value) => {
            let value = &value.tokens;
            quote!(|| #value)
        }
        None => {
            let ring = local_at("ring", place);
            quote_spanned!(call_site_at(place)=> move || __disruptor::initial(#ring).disruptor_known())
        }
    };
    let (size, count) = (size(body), progress_words::all(plan));
    let events = match &settings.event {
        Some(event) => {
            let kind = &event.kind.tokens;
            quote!(__disruptor::event::<#kind>())
        }
        // rustc may be unable to infer the event type. Give the call a span in the user's source, because
        // rustc adds its hints only to errors in the user's own code.
        None => quote_spanned!(place=> __disruptor::event()),
    };
    let head = format_ident!("{}", if settings.multi { "multi" } else { "single" });
    let producer_wait = producer_wait(settings);
    let checked_ring = settings.ring.as_ref().filter(|ring| is_name(ring) && plan.is_valid).map(|ring| {
        let slots = slots(ring);
        quote!(const { #slots };)
    });
    let (ring, policy) = (local("ring"), local("on_error"));
    let (declared, fill, producers_wait) = (local("stages"), local("event"), local("producer_wait"));
    let shared_wait = shared_wait(settings);
    let shared_policy = settings.on_error.as_ref().map(|expr| {
        let on_error = on_error(expr);
        quote!(let #policy = #on_error;)
    });
    let mut stages = vec![];
    for (id, stage) in plan.stages.iter().enumerate() {
        let bare = StageClause::new(stage.name.clone());
        let clause = body.clause(&stage.name).unwrap_or(&bare);
        stages.push(self::stage(body, clause, stage, progress_words::workers(plan, id)));
    }
    let unused_exprs: Vec<_> = body.unused_exprs.iter().map(unused_value).collect();
    let input = input(body);
    // Silence clippy's suggestion to replace the factory `|| f()` with `f`. The macro would treat a plain `f`
    // as the handler itself, not as a factory.
    let made = body.stages.iter().any(StageClause::is_factory);
    let lint = made.then(|| quote!(#[allow(clippy::redundant_closure)]));
    // SAFETY of what is emitted: `bind` has created the stages as they are declared. The user's expressions
    // come before the `unsafe` block, not inside it.
    let pipeline = if plan.is_valid {
        quote!(unsafe { __disruptor::#head(#ring, #declared, #fill, #producers_wait) })
    } else {
        let refused = format_ident!("refused_{head}");
        quote!(__disruptor::#refused(#ring, #declared, #fill, #producers_wait))
    };
    let calls = calls(settings, &TokenStream::clone);
    let start = if calls.is_empty() {
        pipeline
    } else {
        let made = local("pipeline");
        quote!(let #made = #pipeline; #made #(#calls)*)
    };
    quote! {
        #checked_ring
        let #ring = __disruptor::ring::<_, #size, #count>(#events);
        #(#unused_exprs)*
        #input
        #shared_wait
        #shared_policy
        #lint
        let #declared = DisruptorHandlers { #(#stages),* };
        let #fill = #first;
        let #producers_wait = #producer_wait;
        #start
    }
}

/// Generates the wait strategy of the producers.
pub(super) fn producer_wait(settings: &Settings) -> TokenStream {
    settings.producer_wait.as_ref().map_or_else(default_wait, wait)
}

/// If the pipeline has a `wait` setting, generates the variable from which each stage clones its wait
/// strategy.
pub(super) fn shared_wait(settings: &Settings) -> Option<TokenStream> {
    let (waits, wait) = (local("wait"), wait(settings.wait.as_ref()?));
    Some(quote!(let #waits = #wait;))
}

/// Generates a method call for each setting that is applied by a method. `core_list` generates the argument
/// of `cores` from the user's list.
pub(super) fn calls(
    settings: &Settings,
    core_list: &dyn Fn(&TokenStream) -> TokenStream,
) -> Vec<TokenStream> {
    // This pattern names every setting, so a new one can't be forgotten here.
    let Settings {
        // For the ring and its producers.
        event: _,
        event_has_error: _,
        ring: _,
        multi: _,
        producers_given: _,
        producer_wait: _,
        overflow_given: _,
        input: _,
        input_type: _,
        clear: _,
        // For the stages, their threads and names.
        wait: _,
        on_error: _,
        threads: _,
        name: _,
        // Used below.
        cores,
        priority,
        huge_pages,
        stack_size,
        latency,
        overflow,
    } = settings;
    let mut calls = vec![];
    if let Some(cores) = cores {
        let tokens = &cores.tokens;
        calls.push(if is_name(cores) && tokens.to_string() == "auto" {
            quote!(.auto_cores())
        } else {
            let list = core_list(tokens);
            quote!(.cores(#list))
        });
    }
    for (name, value) in
        [("priority", priority), ("huge_pages", huge_pages), ("stack_size", stack_size), ("latency", latency)]
    {
        calls.extend(method(name, value.as_ref()));
    }
    if let Some(rule) = *overflow {
        let rule = Ident::new(rule, Span::call_site());
        calls.push(quote!(.overflow(__disruptor::Overflow::#rule)));
    }
    calls
}

/// Generates the field of a stage: `name: by_ref(…).core(…)`.
fn stage(
    body: &Body,
    clause: &StageClause,
    planned: &PlannedStage,
    workers: Option<TokenStream>,
) -> TokenStream {
    if let Some(on_drop) = planned.polled {
        return poll::stage(body, clause, planned, on_drop);
    }
    let name = &planned.name;
    let Options { core, name: thread, shard, start, stop, timeout, .. } = &clause.options;
    let bound = bind::handler(body, clause, planned);
    // Collects expressions that the stage can't use. They are emitted anyway, so that rustc reports any
    // errors inside them.
    let is_broken = bind::is_broken(body, clause);
    let mut unused: Vec<_> = [start, stop, timeout].into_iter().flatten().filter(|_| is_broken).collect();
    if let (None, Some(ShardKey::Event(key))) = (&workers, shard) {
        unused.push(key);
    }
    let unused: Vec<_> = unused.into_iter().map(bind::unused).collect();
    let bound = if unused.is_empty() { bound } else { quote!({ #({ #unused })* #bound }) };
    let (options, thread) = (options(body, clause, is_broken), method("name", thread.as_ref()));
    let (mut one, core) = (quote!(#bound #options #thread), method("core", core.as_ref()));
    if clause.options.effect.is_some() {
        one = quote!(#one.effect());
    }
    if clause.sees_withheld {
        one = quote!(#one.sees_withheld());
    }
    match workers {
        None => quote!(#name: #one #core),
        Some(workers) => {
            let share = share::share(body, clause);
            let place = call_site_at(clause.handler().span);
            let shard =
                quote_spanned!(place=> __disruptor::shard::<#workers, _, _, _, _, _, _>(#one, #share));
            quote!(#name: #shard #core)
        }
    }
}

/// Generates a pattern that names every field in the `input` setting, so that rustc reports any field that
/// the event doesn't have.
fn input(body: &Body) -> Option<TokenStream> {
    let fields = body.settings.input.as_ref().filter(|_| body.may_have_fields())?;
    let path = pick::pattern_path(body);
    Some(match (&fields[..], &body.settings.input_type) {
        ([field], Some(Expr { tokens: kind, span })) => {
            let value = local_at("input", *span);
            quote!(let _ = |#path { #field: ref #value, .. }| { let _: &#kind = #value; };)
        }
        _ => quote!(let _ = |#path { #(#fields: _,)* .. }| {};),
    })
}
