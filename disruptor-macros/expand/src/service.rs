//! Services: named pipelines with a `reply`, which `disruptor-service` runs.
//!
//! The expansion has the implementation of `Declaration`, the `StageSet` of the ring, and the method
//! `service`. That method passes the service a recipe, from which each recovery builds a new pipeline.

mod declaration;
mod recipe;
mod step;

use disruptor_syntax::{Body, ExpansionPlan, Expr, LOG_STAGES, NamedPipeline, Report, StageClause};
use proc_macro2::TokenStream;
use quote::{format_ident, quote};

use super::named::{Field, fields};
use super::{error, errors, progress_words, stages, value};

/// The error for a service in the macro of `disruptor-pipeline`.
const WRONG_MACRO: &str = "a service needs the `disruptor!` of the crate `disruptor-service`\nhelp: add \
                           `disruptor-service` to your dependencies, and write `use \
                           disruptor_service::disruptor;`";

/// Returns true if the struct has a field for this stage: its initial state, or its handler.
pub(super) fn is_field(clause: &StageClause) -> bool {
    let has_handler = clause.handler.is_some() || LOG_STAGES.iter().any(|stage| clause.name == stage);
    clause.options.state.is_some() || !has_handler
}

/// Generates the alias for the type of the running service.
///
/// If the service can't be generated, the alias is an array whose length is an error. rustc then reports
/// nothing about any use of the service. It shows the error only once, although the expansion repeats it.
pub(super) fn alias(
    crate_path: &TokenStream,
    named: &NamedPipeline,
    fields: &[Field<'_>],
    report: &Report,
) -> TokenStream {
    let NamedPipeline { visibility, name, .. } = named;
    let (alias, doc) = (format_ident!("{name}Service"), format!("[`{name}`], while it runs."));
    let head = quote!(#[doc = #doc] #[allow(dead_code)] #visibility type #alias);
    if let Some((place, text)) = report.errors().next() {
        let error = error(place, text);
        return quote!(#head = [(); #error];);
    }
    let (marker, error) = (marker(named, fields), error(name.span().into(), WRONG_MACRO));
    quote! {
        #crate_path::__private::if_services! {
            { #head = #crate_path::Service<#marker>; } else { #head = [(); #error]; }
        }
    }
}

/// Returns the type that stands for the declaration: the struct with `()` for each field.
fn marker(named: &NamedPipeline, fields: &[Field<'_>]) -> TokenStream {
    let (name, units) = (&named.name, fields.iter().map(|_| quote!(())));
    quote!(#name<#(#units),*>)
}

/// Generates everything for a service except its struct and its alias.
pub(super) fn expansion(
    crate_path: &TokenStream,
    mut body: Body,
    plan: &ExpansionPlan,
    report: &Report,
) -> TokenStream {
    let name = body.named.as_ref().map(|named| named.name.to_string());
    let Some(ring) = plan.ring.as_deref() else { return refused(crate_path, &body, plan, report) };
    let settings = &mut body.settings;
    for wait in [&mut settings.wait, &mut settings.producer_wait] {
        *wait = wait.take().or_else(|| Expr::new(quote!(__service::default_wait())));
    }
    settings.name = settings.name.take().or_else(|| Expr::new(quote!(#name)));
    let Some(named) = &body.named else { return TokenStream::new() };
    let fields = fields(named, &body, plan);
    let (constants, handlers) = (progress_words::constants(&ring.plan), stages::handlers(&ring.plan));
    let stages = stages::stages(&body, &ring.plan, None);
    let declaration = declaration::items(named, &body, plan, ring, &marker(named, &fields));
    let recipe = recipe::items(named, &body, ring, &fields);
    let items = quote!(#constants #handlers #stages #declaration #recipe);
    with_services(crate_path, named, &fields, &items)
}

/// Generates the editor's version of a service. `words` is the code that gives each word of the declaration a
/// meaning.
pub(super) fn for_editor(
    crate_path: &TokenStream,
    body: &Body,
    plan: &ExpansionPlan,
    report: &Report,
    words: &TokenStream,
) -> TokenStream {
    let Some(named) = &body.named else { return TokenStream::new() };
    let fields = fields(named, body, plan);
    let items = match plan.ring.as_deref().filter(|_| report.is_empty()) {
        None => placeholder(named, &fields),
        Some(ring) => {
            let (marker, constants) = (marker(named, &fields), progress_words::constants(&ring.plan));
            let declaration = declaration::items(named, body, plan, ring, &marker);
            let method = recipe::for_editor(named, body, &fields);
            with_services(crate_path, named, &fields, &quote!(#constants #declaration #method))
        }
    };
    quote!(#words #items)
}

/// Generates these items if the macro is the one of `disruptor-service`, and a placeholder otherwise.
fn with_services(
    crate_path: &TokenStream,
    named: &NamedPipeline,
    fields: &[Field<'_>],
    items: &TokenStream,
) -> TokenStream {
    let slots = named.ring.as_ref().map(|ring| {
        let slots = &ring.tokens;
        quote!(const DISRUPTOR_RING: usize = #slots;)
    });
    let placeholder = placeholder(named, fields);
    quote! {
        #crate_path::__private::if_services! {
            {
                const _: () = {
                    use #crate_path::__private::{self as __disruptor, service as __service};
                    #slots
                    #items
                };
            } else {
                #placeholder
            }
        }
    }
}

/// Generates a method `service` whose result has an error as its type.
fn placeholder(named: &NamedPipeline, fields: &[Field<'_>]) -> TokenStream {
    let (name, alias) = (&named.name, format_ident!("{}Service", named.name));
    let kinds: Vec<_> = fields.iter().map(|field| &field.kind).collect();
    quote! {
        impl<#(#kinds),*> #name<#(#kinds),*> {
            /// The service with these handlers, not yet started.
            pub fn service(self) -> #alias {
                ::core::unreachable!()
            }
        }
    }
}

/// Generates the errors of a service. The code also contains the user's expressions and types, so that rustc
/// checks them and doesn't report their imports as unused.
fn refused(crate_path: &TokenStream, body: &Body, plan: &ExpansionPlan, report: &Report) -> TokenStream {
    let settings = &body.settings;
    let mut exprs: Vec<&Expr> = body.unused_exprs.iter().collect();
    let mut types: Vec<&Expr> = settings.event.iter().map(|event| &event.kind).collect();
    types.extend(&settings.input_type);
    types.extend(settings.reply.iter().filter_map(|reply| Some(&reply.value.as_ref()?.1)));
    for clause in &body.stages {
        exprs.extend(&clause.handler);
        types.extend(&clause.options.state);
    }
    let types = types.into_iter().map(|kind| &kind.tokens).filter(|kind| kind.to_string() != "_");
    let (errors, exprs) = (errors(report), exprs.into_iter().map(value::unused_value));
    let statements = quote! {
        use #crate_path::__private as __disruptor;
        #errors
        #(let _ = __disruptor::kind::<#types>();)*
        #({ #exprs })*
    };
    match &body.named {
        Some(named) => {
            let placeholder = placeholder(named, &fields(named, body, plan));
            quote!(fn disruptor_errors() { #statements } #placeholder)
        }
        None => {
            let error = super::local("error");
            quote!({ #statements #error })
        }
    }
}
