//! Services: named pipelines with a `reply`, which `disruptor-service` runs.
//!
//! The expansion contains the implementation of `Declaration`, the ring's `StageSet`, and the method
//! `service`. That method passes the service a recipe: the code that builds the pipeline. The service runs
//! the recipe again for each recovery.

mod declaration;
mod event;
mod recipe;
mod step;
mod timers;

use disruptor_syntax::service::{Service, WRONG_MACRO, is_log_stage};
use disruptor_syntax::{Body, Declaration, ExpansionPlan, Expr, NamedPipeline, Report};
use proc_macro2::{TokenStream, TokenTree};
use quote::{format_ident, quote};

use super::named::{self, Field, fields, marker};
use super::{editor, error, errors, options, stages};

/// Decides which stages get a field in the service's struct. A stateful stage gets a field for its initial
/// state. Any other stage gets a field for its handler, unless the declaration defines the handler.
fn take_fields(body: &mut Body, plan: &ExpansionPlan) {
    named::take_ring(body);
    let mut names = vec![];
    for stage in plan.stages.iter().filter(|stage| !is_log_stage(&stage.name)) {
        let has_handler = body.clause(&stage.name).is_some_and(|it| it.handler.is_some());
        if !has_handler || body.state(&stage.name).is_some() {
            names.push(stage.name.clone());
        }
    }
    if let Some(named) = &mut body.named {
        named.handler_fields = names;
    }
}

/// Generates the struct of a service, and the aliases for the types of its builder and of the running
/// service.
///
/// If the service can't be generated, the alias is defined as `[(); compile_error!(…)]`. rustc then reports
/// no follow-on errors in code that uses the alias. The rest of the expansion repeats the same error, but
/// rustc shows it only once.
#[must_use]
pub fn types(crate_path: &TokenStream, declaration: Declaration) -> TokenStream {
    let Declaration { mut body, mut plan, report } = declaration;
    named::name_after_clauses(&body, &mut plan);
    take_fields(&mut body, &plan);
    let Some(named @ NamedPipeline { visibility, name, .. }) = &body.named else { return TokenStream::new() };
    let fields = fields(named, &body, &plan);
    let structure = named::structure(named, &fields);
    let (alias, doc) = (format_ident!("{name}Service"), format!("[`{name}`], while it runs."));
    let head = quote!(#[doc = #doc] #visibility type #alias);
    let (builder, doc) = (format_ident!("{name}Builder"), format!("[`{name}`], before it starts."));
    let builder_head = quote!(#[doc = #doc] #visibility type #builder);
    if let Some((place, text)) = report.errors().next() {
        let error = error(place, text);
        return quote!(#structure #head = [(); #error]; #builder_head = #alias;);
    }
    let (marker, (text, help)) = (marker(named, &fields), WRONG_MACRO);
    let error = error(name.span().into(), &format!("{text}\nhelp: {help}"));
    // A program needn't use the alias. An `allow` would be an error where the warning is forbidden.
    let usage = quote!(const _: fn(&#alias, &#builder) = |_, _| {};);
    quote! {
        #structure
        #crate_path::__private::if_services! {
            { #head = #crate_path::Service<#marker>; #builder_head = #crate_path::Builder<#marker>; #usage }
            else { #head = [(); #error]; #builder_head = #alias; }
        }
    }
}

/// Generates everything for a service except its struct and its alias.
#[must_use]
pub fn expansion(crate_path: &TokenStream, declaration: Declaration, service: &Service) -> TokenStream {
    let Declaration { mut body, plan, report } = declaration;
    take_fields(&mut body, &plan);
    let name = body.named.as_ref().map(|named| named.name.to_string());
    let Some(ring) = &service.ring else { return refused(crate_path, &body, service, &plan, &report) };
    let settings = &mut body.settings;
    for wait in [&mut settings.wait, &mut settings.producer_wait] {
        *wait = wait.take().or_else(|| Expr::new(quote_mixed!(__service::default_wait(__wiring))));
    }
    settings.name = settings.name.take().or_else(|| Expr::new(quote!(#name)));
    let Some(named) = &body.named else { return TokenStream::new() };
    let fields = fields(named, &body, &plan);
    let (constants, handlers) = (stages::constants(&body, &ring.plan), stages::handlers(&ring.plan));
    let stages = stages::stages(&body, &ring.plan, None, true);
    let declaration = declaration::items(named, &body, service, &plan, &marker(named, &fields));
    let recipe = recipe::items(named, &body, service, &fields);
    let items = quote!(#constants #handlers #stages #declaration #recipe);
    with_services(crate_path, named, &fields, &items)
}

/// Generates the code of a service for an editor: see [`for_editor`](crate::for_editor).
#[must_use]
pub fn for_editor(
    crate_path: &TokenStream,
    written: &[Vec<TokenTree>],
    declaration: Declaration,
    service: &Service,
) -> TokenStream {
    let Declaration { mut body, mut plan, report } = declaration;
    take_fields(&mut body, &plan);
    let words = editor::words(crate_path, written, &body, Some(service), &mut plan, &report);
    let Some(named) = &body.named else { return words };
    let fields = fields(named, &body, &plan);
    let Some(ring) = &service.ring else {
        let placeholder = placeholder(named, &fields);
        return quote!(#words #placeholder);
    };
    let constants = stages::constants(&body, &ring.plan);
    let declaration = declaration::items(named, &body, service, &plan, &marker(named, &fields));
    let method = recipe::for_editor(named, &body, service, &fields);
    let items = with_services(crate_path, named, &fields, &quote!(#constants #declaration #method));
    quote!(#words #items)
}

/// Generates these items if the user invoked the macro from `disruptor-service`. Otherwise generates a
/// placeholder.
fn with_services(
    crate_path: &TokenStream,
    named: &NamedPipeline,
    fields: &[Field<'_>],
    items: &TokenStream,
) -> TokenStream {
    let slots = named::ring_constant(named);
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

/// Generates a `service` method whose return type is a compile error.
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
fn refused(
    crate_path: &TokenStream,
    body: &Body,
    service: &Service,
    plan: &ExpansionPlan,
    report: &Report,
) -> TokenStream {
    let settings = &body.settings;
    let mut exprs: Vec<&Expr> = body.unused_exprs.iter().collect();
    exprs.extend(&service.partition);
    let mut types: Vec<&Expr> = match &service.generated_fields {
        Some(fields) => fields.iter().map(|(_, kind)| kind).collect(),
        None => settings.event.iter().map(|event| &event.kind).collect(),
    };
    types.extend(&body.settings.input_type);
    types.extend(service.reply.iter().map(|(_, kind)| kind));
    for clause in &body.stages {
        exprs.extend(&clause.handler);
        types.extend(&clause.options.state);
        types.extend(service.stage(&clause.name).channels.iter().map(|channel| &channel.kind));
    }
    let types = types.into_iter().map(|kind| &kind.tokens).filter(|kind| kind.to_string() != "_");
    let (errors, exprs) = (errors(report), exprs.into_iter().map(options::unused_value));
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
