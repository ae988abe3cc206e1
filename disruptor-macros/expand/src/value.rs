//! The expression that creates the pipeline. It contains each of the user's expressions once, outside of any
//! `unsafe` block.

use disruptor_syntax::settings::{POLICIES, POLICY_WORDS, WAITS, WAITS_WITH_FIELDS};
use disruptor_syntax::{
    Body, DEFAULT_RING_SIZE, ExpansionPlan, Expr, Options, PlannedStage, Settings, ShardKey, StageClause,
    clauses, suggest,
};
use proc_macro2::{Delimiter, Group, Ident, Literal, Span, TokenStream, TokenTree};
use quote::{format_ident, quote, quote_spanned};

use super::{bind, call_site_at, hygienic, hygienic_at, local, local_at, pick, poll, progress_words, share};

/// Generates the expression and the statements before it.
pub(super) fn pipeline(body: &Body, plan: &ExpansionPlan) -> TokenStream {
    let settings = &body.settings;
    let clauses = clauses(body);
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
        let clause = clauses.get(&stage.name.to_string()).unwrap_or(&bare);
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
    if let Some(priority) = priority {
        let priority = &priority.tokens;
        calls.push(quote!(.priority(#priority)));
    }
    if let Some(wanted) = huge_pages {
        let wanted = &wanted.tokens;
        calls.push(quote!(.huge_pages(#wanted)));
    }
    if let Some(bytes) = stack_size {
        let bytes = &bytes.tokens;
        calls.push(quote!(.stack_size(#bytes)));
    }
    if let Some(rule) = *overflow {
        let rule = Ident::new(rule, Span::call_site());
        calls.push(quote!(.overflow(__disruptor::Overflow::#rule)));
    }
    calls
}

/// Returns the ring size as a generic argument.
pub(super) fn size(body: &Body) -> TokenStream {
    let default = TokenTree::from(Literal::u128_unsuffixed(DEFAULT_RING_SIZE)).into();
    body.settings.ring.as_ref().map_or(default, |ring| {
        // Skip the generated size check for literals and plain names. The frontend has already checked a
        // literal. A name may be a generic parameter of the enclosing function, and rustc doesn't allow those
        // in constant expressions here.
        if is_name(ring) || ring.number().is_some() {
            let size = &ring.tokens;
            quote!({ #size })
        } else {
            let slots = slots(ring);
            quote!({ #slots })
        }
    })
}

/// Generates a check of the ring size.
fn slots(ring: &Expr) -> TokenStream {
    let size = &ring.tokens;
    quote_spanned!(call_site_at(ring.span)=> __disruptor::slots(#size))
}

/// Returns true for a single identifier.
fn is_name(expr: &Expr) -> bool {
    let mut tokens = expr.tokens.clone().into_iter();
    matches!((tokens.next(), tokens.next()), (Some(TokenTree::Ident(_)), None))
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
    let mut unused: Vec<&Expr> = vec![];
    let is_broken = bind::is_broken(body, clause);
    if is_broken {
        unused.extend(start);
        unused.extend(stop);
        unused.extend(timeout);
    }
    if let (None, Some(ShardKey::Event(key))) = (&workers, shard) {
        unused.push(key);
    }
    let unused: Vec<_> = unused.into_iter().map(bind::unused).collect();
    let bound = if unused.is_empty() { bound } else { quote!({ #({ #unused })* #bound }) };
    let (options, thread) = (options(body, clause, is_broken), method("name", thread.as_ref()));
    let (mut one, core) = (quote!(#bound #options #thread), method("core", core.as_ref()));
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

/// Generates the call of the method for an option, if the stage has the option.
pub(super) fn method(name: &str, value: Option<&Expr>) -> Option<TokenStream> {
    let (method, value) = (hygienic(name), &value?.tokens);
    Some(quote!(.#method(#value)))
}

/// Generates the method calls for the options that all workers of a shard have in common.
pub(super) fn options(body: &Body, clause: &StageClause, is_broken: bool) -> TokenStream {
    // This pattern names every option, so a new one can't be forgotten here.
    let Options {
        wait: _,
        batch,
        on_error: policy,
        start,
        stop,
        timeout,
        // The callers of this function handle these options.
        core: _,
        name: _,
        shard: _,
        poll: _,
    } = &clause.options;
    let wait = stage_wait(body, clause);
    let on_error = match (policy, &body.settings.on_error) {
        (Some(expr), _) => Some(on_error(expr)),
        (None, Some(_)) => Some(clone_of("on_error")),
        (None, None) => None,
    };
    let value = |expr: &Option<Expr>| expr.as_ref().map(|expr| expr.tokens.clone());
    let hook = start.as_ref().or(stop.as_ref()).filter(|_| !is_broken);
    let hooks = hook.map(|first| {
        let nothing = quote_spanned!(call_site_at(first.span)=> |_| ());
        let hook = |hook| value(hook).unwrap_or_else(|| nothing.clone());
        let (start, stop) = (hook(start), hook(stop));
        // With this span, rustc reports a wrong type at the option and not at the whole declaration.
        let hooks = hygienic_at("hooks", first.span);
        quote!(.#hooks(#start, #stop))
    });
    let timeout = timeout.as_ref().filter(|_| !is_broken).map(|timeout| {
        let (method, hook) = (hygienic_at("timeout", timeout.span), &timeout.tokens);
        quote!(.#method(#hook))
    });
    let mut calls = quote!(#hooks #timeout);
    for (method, value) in [("wait", wait), ("on_error", on_error), ("batch", value(batch))] {
        if let Some(value) = value {
            let method = hygienic(method);
            calls.extend(quote!(.#method(#value)));
        }
    }
    calls
}

/// Generates the stage's wait strategy, if the stage or the pipeline has a `wait`.
pub(super) fn stage_wait(body: &Body, clause: &StageClause) -> Option<TokenStream> {
    match (&clause.options.wait, &body.settings.wait) {
        (Some(expr), _) => Some(wait(expr)),
        (None, Some(_)) => Some(clone_of("wait")),
        (None, None) => None,
    }
}

/// Clones the value of a setting that applies to every stage.
fn clone_of(name: &str) -> TokenStream {
    let shared = local(name);
    quote!(__disruptor::Clone::clone(&#shared))
}

/// Generates a statement with the value of a duplicate setting, so that rustc checks it.
pub(super) fn unused_value(expr: &Expr) -> TokenStream {
    let tokens = qualified(expr.tokens.clone(), WAITS);
    let value = Expr { tokens, span: expr.span };
    if value.is_closure() {
        return bind::unused(&value);
    }
    let value = on_error(&value);
    quote!({ let _ = #value; })
}

/// Generates a pattern that names every field in the `input` setting, so that rustc reports any field that
/// the event doesn't have.
fn input(body: &Body) -> Option<TokenStream> {
    let fields = body.settings.input.as_ref()?;
    body.settings.event.as_ref().filter(|event| event.may_have_fields())?;
    let path = pick::pattern_path(body);
    Some(quote!(let _ = |#path { #(#fields: _,)* .. }| {};))
}

fn default_wait() -> TokenStream {
    default_of(&quote!(__disruptor::PhasedBackoff))
}

/// Generates the default value of a type. The call is fully qualified, because `Type::default()` compiles
/// only if `Default` is in scope.
fn default_of(kind: &TokenStream) -> TokenStream {
    quote!(<#kind as __disruptor::Default>::default())
}

/// Generates a wait strategy. The runtime's own strategies need no path.
pub(super) fn wait(expr: &Expr) -> TokenStream {
    let untyped = expr.value();
    let value = with_suggestion(&untyped, WAITS).unwrap_or_else(|| with_runtime_paths(&untyped, WAITS));
    let value = quote_spanned!(call_site_at(expr.span)=> __disruptor::wait(#value));
    match expr.kind().filter(|_| untyped.tokens.to_string() != expr.tokens.to_string()) {
        None => value,
        Some(_) => {
            let (name, kind) = (local("wait"), wait_kind(expr));
            quote!({ let #name: #kind = #value; #name })
        }
    }
}

/// Helps rustc suggest a fix for a misspelt name. If the expression begins with a name that resembles one of
/// `names`, this imports the correctly spelt name. The macro can't report the typo itself, because the user
/// may have an item with the written name. If there is no such item, rustc suggests the imported name.
fn with_suggestion(expr: &Expr, names: &[&str]) -> Option<TokenStream> {
    let tokens: Vec<_> = expr.tokens.clone().into_iter().collect();
    let [TokenTree::Ident(first), rest @ ..] = &tokens[..] else { return None };
    // Don't suggest anything for `name.method()`, where the name is probably a local variable.
    let is_free = rest.first().is_none_or(|next| match next {
        TokenTree::Punct(punct) => punct.as_char() == ':',
        TokenTree::Group(group) => group.delimiter() == Delimiter::Parenthesis,
        _ => false,
    });
    let written = first.to_string();
    // Prefer names with the same capitalization, so that a misspelt keyword gets a keyword and a misspelt
    // type gets a type.
    let is_type = |name: &str| name.starts_with(char::is_uppercase);
    let (mut same_case, mut other_case) = (vec![], vec![]);
    for name in names {
        if is_type(name) == is_type(&written) { same_case.push(*name) } else { other_case.push(*name) }
    }
    let known = suggest::closest(&written, &same_case).or_else(|| suggest::closest(&written, &other_case));
    let known = known.filter(|known| is_free && *known != written)?;
    let name = format_ident!("{known}");
    let import = match POLICY_WORDS.iter().find(|(word, _)| *word == known) {
        Some((_, item)) => {
            let item = format_ident!("{item}");
            quote!(use __disruptor::#item as #name;)
        }
        // These wait strategies are structs with fields, so rustc wouldn't suggest their names as values.
        // Import a constant with the same name from the runtime's module `names`, which rustc can suggest.
        None if rest.is_empty() && WAITS_WITH_FIELDS.contains(&known) => {
            quote!(use __disruptor::names::#name;)
        }
        None => quote!(use __disruptor::#name;),
    };
    let value = qualified(expr.tokens.clone(), names);
    Some(quote!({ #[allow(unused_imports)] #import #value }))
}

/// Returns the type of a wait strategy if it is evident from the expression.
pub(super) fn wait_kind(expr: &Expr) -> Option<TokenStream> {
    Some(qualified(expr.kind()?, WAITS))
}

/// Generates an error policy from a word, a closure or a value. The runtime's own policies need no path.
fn on_error(expr: &Expr) -> TokenStream {
    let tokens: Vec<_> = expr.tokens.clone().into_iter().collect();
    match &tokens[..] {
        [TokenTree::Ident(word)] if *word == "stop" => quote_spanned!(word.span()=> __disruptor::Stop),
        [TokenTree::Ident(word)] if *word == "skip" => quote_spanned!(word.span()=> __disruptor::Skip),
        [TokenTree::Ident(word)] if *word == "withhold" => {
            quote_spanned!(word.span()=> __disruptor::Withhold)
        }
        [TokenTree::Ident(word), TokenTree::Group(policy)] if *word == "retry" => {
            let policy = Expr { tokens: policy.stream(), span: policy.span() };
            let policy = with_runtime_paths(&policy, POLICIES);
            quote_spanned!(word.span()=> __disruptor::retry(#policy))
        }
        _ if expr.is_closure() => {
            let closure = &expr.tokens;
            quote_spanned!(call_site_at(expr.span)=> __disruptor::on_error(#closure))
        }
        _ => {
            let mut words = vec![];
            for (word, _) in POLICY_WORDS {
                words.push(*word);
            }
            words.extend_from_slice(POLICIES);
            let policy = with_suggestion(expr, &words).unwrap_or_else(|| with_runtime_paths(expr, POLICIES));
            quote_spanned!(call_site_at(expr.span)=> __disruptor::policy(#policy))
        }
    }
}

/// Prefixes each of these names with the runtime's path, unless it already has a path. The bare name of a
/// type with fields becomes that type's default value.
fn with_runtime_paths(expr: &Expr, names: &[&str]) -> TokenStream {
    let tokens = qualified(expr.tokens.clone(), names);
    let list: Vec<_> = expr.tokens.clone().into_iter().collect();
    match &list[..] {
        [TokenTree::Ident(name)]
            if names.iter().any(|known| name == known) && WAITS_WITH_FIELDS.iter().any(|has| name == has) =>
        {
            default_of(&tokens)
        }
        _ => tokens,
    }
}

fn qualified(tokens: TokenStream, names: &[&str]) -> TokenStream {
    let mut found = TokenStream::new();
    let mut in_path = false;
    for token in tokens {
        match token {
            TokenTree::Ident(name) if !in_path && names.iter().any(|known| name == known) => {
                found.extend(quote!(__disruptor::#name));
                in_path = false;
            }
            TokenTree::Group(group) => {
                let mut inside = Group::new(group.delimiter(), qualified(group.stream(), names));
                inside.set_span(group.span());
                found.extend([TokenTree::from(inside)]);
                in_path = false;
            }
            other => {
                in_path = matches!(&other, TokenTree::Punct(punct) if ":.".contains(punct.as_char()));
                found.extend([other]);
            }
        }
    }
    found
}
