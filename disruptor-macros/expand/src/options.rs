//! The values of a stage's options, among them wait strategies and error policies.

use disruptor_syntax::settings::{POLICIES, POLICY_WORDS, WAITS, WAITS_WITH_FIELDS};
use disruptor_syntax::{Body, Expr, Options, StageClause, is_group, is_punct, suggest, with_whole_fragments};
use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};
use quote::{format_ident, quote, quote_spanned};

use super::{bind, call_site_at, hygienic, hygienic_at, local};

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
        state: _,
        effect: _,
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

pub(super) fn default_wait() -> TokenStream {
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
    let tokens = expr.trees();
    let [TokenTree::Ident(first), rest @ ..] = &tokens[..] else { return None };
    // Don't suggest anything for `name.method()`, where the name is probably a local variable.
    let is_free =
        rest.first().is_none_or(|next| is_punct(next, ':') || is_group(next, Delimiter::Parenthesis));
    let written = first.to_string();
    // Prefer names with the same capitalization, so that a misspelt keyword gets a keyword and a misspelt
    // type gets a type.
    let is_type = |name: &str| name.starts_with(char::is_uppercase);
    let (same_case, other_case): (Vec<_>, Vec<_>) =
        names.iter().partition(|name| is_type(name) == is_type(&written));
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
    Some(quote!({ #import #value }))
}

/// Returns the type of a wait strategy if it is evident from the expression.
pub(super) fn wait_kind(expr: &Expr) -> Option<TokenStream> {
    Some(qualified(expr.kind()?, WAITS))
}

/// Generates an error policy from a word, a closure or a value. The runtime's own policies need no path.
pub(super) fn on_error(expr: &Expr) -> TokenStream {
    match &expr.trees()[..] {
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
            let words: Vec<_> = POLICY_WORDS.iter().map(|(word, _)| word).chain(POLICIES).copied().collect();
            let policy = with_suggestion(expr, &words).unwrap_or_else(|| with_runtime_paths(expr, POLICIES));
            quote_spanned!(call_site_at(expr.span)=> __disruptor::policy(#policy))
        }
    }
}

/// Prefixes each of these names with the runtime's path, unless it already has a path. The bare name of a
/// type with fields becomes that type's default value.
fn with_runtime_paths(expr: &Expr, names: &[&str]) -> TokenStream {
    let tokens = qualified(expr.tokens.clone(), names);
    match &expr.trees()[..] {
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
    for token in with_whole_fragments(tokens) {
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
