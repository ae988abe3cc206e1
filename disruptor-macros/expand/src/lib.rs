//! The back end of `disruptor!`: it generates code from a checked declaration.
//!
//! The expansion is a block with three parts: the struct of handlers, its implementation of the runtime's
//! `StageSet`, and an expression that creates the pipeline. Only that expression contains the user's
//! expressions. Everything else calls the runtime, so the block stays short enough to read.
//!
//! This is a separate crate because cargo compiles a procedural macro only after all of its dependencies. The
//! split lets this crate and `disruptor-frontend` compile in parallel.

/// Like `quote!`, but with hygienic local variables: they can't clash with the user's.
macro_rules! quote_mixed {
    ($($tokens:tt)*) => {
        ::quote::quote_spanned!(::proc_macro2::Span::mixed_site()=> $($tokens)*)
    };
}

mod bind;
mod editor;
mod error_type;
mod function;
mod listed;
mod named;
mod options;
mod pick;
mod poll;
mod progress_words;
pub mod service;
mod share;
mod stages;
#[cfg(test)]
mod tests;
mod types;
mod unlisted;
mod value;

pub use editor::for_editor;
pub use named::named_types;

use disruptor_syntax::{Body, Declaration, ExpansionPlan, Location, Report};
use proc_macro2::{Ident, Span, TokenStream};
use quote::{format_ident, quote, quote_spanned};

/// Generates the code of a declaration, even if it has errors. `crate_path` is the path of
/// `disruptor-pipeline`. [`named_types`] generates the types of a named pipeline.
#[must_use]
pub fn expansion(crate_path: &TokenStream, declaration: Declaration) -> TokenStream {
    let Declaration { mut body, mut plan, report } = declaration;
    plan.is_valid &= report.is_empty();
    named::take_handlers_from_fields(&mut body, &plan);
    let mut messages = errors(&report);
    if report.is_empty() && body.named.is_none() {
        messages.extend(warnings(&report));
    }
    pipeline(crate_path, &body, &plan, messages)
}

/// Generates the code of a pipeline. The errors or warnings in `messages` are placed before the expression
/// that creates the pipeline.
fn pipeline(
    crate_path: &TokenStream,
    body: &Body,
    plan: &ExpansionPlan,
    messages: TokenStream,
) -> TokenStream {
    if let Some(named) = &body.named {
        return named::pipeline(crate_path, named, body, plan, &messages);
    }
    let handlers = stages::handlers(plan);
    let stages = stages::stages(body, plan, None, false);
    let (races, value) = (unlisted::races(body, plan), value::pipeline(body, plan));
    let (constants, imports) = (stages::constants(body, plan), imports(crate_path, body));
    quote! {
        {
            #imports
            #messages
            #constants
            #handlers
            #races
            #stages
            #value
        }
    }
}

/// Imports the runtime as `__disruptor`. If the declaration has no initial value for the events, also imports
/// the trait `Known`. The expansion calls its method to get a clear error if rustc can't infer the event
/// type.
fn imports(crate_path: &TokenStream, body: &Body) -> TokenStream {
    if body.settings.event.as_ref().is_some_and(|event| event.value.is_some()) {
        quote!(use #crate_path::__private as __disruptor;)
    } else {
        quote!(use #crate_path::__private::{self as __disruptor, Known as _};)
    }
}

/// Returns one `compile_error!` statement per error, so that rustc reports each error at its own location.
/// The first one is assigned to a variable. rustc reports no type errors for that variable, so the expansion
/// can use it wherever it lacks a valid value.
fn errors(report: &Report) -> TokenStream {
    let name = local("error");
    let mut errors = TokenStream::new();
    for (place, text) in report.errors() {
        let error = error(place, text);
        errors.extend(if errors.is_empty() { quote!(let #name = #error;) } else { error });
    }
    errors
}

/// Returns a call of `compile_error!` that rustc reports at this location.
fn error(place: Location, text: &str) -> TokenStream {
    let head = quote_spanned!(place.first()=> ::core::compile_error!);
    let body = quote_spanned!(place.last()=> { #text });
    quote!(#head #body)
}

/// Returns the warnings as statements. On stable Rust, a macro can warn only through the use of a deprecated
/// item.
fn warnings(report: &Report) -> TokenStream {
    let mut warnings = TokenStream::new();
    for (place, text) in report.warnings() {
        let name = Ident::new("PROBABLY_A_MISTAKE", place.first());
        warnings.extend(quote!({
            #[deprecated = #text]
            const #name: () = ();
            #name
        }));
    }
    warnings
}

/// Returns the type parameter of a stage.
fn parameter(stage: usize) -> Ident {
    format_ident!("S{stage}", span = Span::mixed_site())
}

/// Returns the type parameters of all stages.
fn parameters(plan: &ExpansionPlan) -> Vec<Ident> {
    (0..plan.stages.len()).map(parameter).collect()
}

/// Returns a hygienic name: if it is a local variable, it can't clash with the user's.
fn hygienic(name: &str) -> Ident {
    Ident::new(name, Span::mixed_site())
}

/// Returns the name of a local variable, with the prefix `__`. Without the prefix, the name could clash with
/// one of the user's constants or unit structs. Macro hygiene doesn't prevent that, because `let name = …`
/// would be parsed as a pattern that matches the user's item.
fn local(name: &str) -> Ident {
    local_at(name, Span::mixed_site())
}

/// Like [`local`], with a location for rustc's errors.
fn local_at(name: &str, place: Span) -> Ident {
    hygienic_at(&format!("__{name}"), place)
}

/// Like [`hygienic`], with a location for rustc's errors.
fn hygienic_at(name: &str, place: Span) -> Ident {
    Ident::new(name, Span::mixed_site().located_at(place))
}

/// Returns the span for generated code around a user's expression. rustc reports errors in that code at the
/// expression.
fn call_site_at(place: Span) -> Span {
    Span::call_site().located_at(place)
}

/// Nests types in pairs: `(a, (b, c))`.
fn paired(mut types: Vec<TokenStream>) -> Option<TokenStream> {
    let mut rest = types.pop()?;
    while let Some(one) = types.pop() {
        rest = quote!((#one, #rest));
    }
    Some(rest)
}
