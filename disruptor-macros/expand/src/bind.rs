//! Binds a stage's handler to the arguments with which the runtime calls it.

use disruptor_syntax::{Arg, Body, Expr, PlannedStage, StageClause};
use proc_macro2::{Ident, Span, TokenStream};
use quote::{format_ident, quote, quote_spanned};

use super::error_type::with_error_type;
use super::listed::{listed, ring};
use super::pick::picked_name;
use super::{call_site_at, local, unlisted};

/// Generates the expression that binds the handler.
pub(super) fn handler(body: &Body, clause: &StageClause, planned: &PlannedStage) -> TokenStream {
    let handler = clause.handler();
    if let Some(binding) = binding_trait(body, clause) {
        let (value, ring) = (&handler.tokens, local("ring"));
        return quote!(#binding::bind(#value, #ring));
    }
    let (ring, value) = (ring(planned), with_error_type(&handler));
    match clause.args.as_deref() {
        _ if is_broken(body, clause) => {
            // An error has been reported. The handler is still emitted, so that rustc checks it.
            let handler = clause.handler.as_ref().map(unused);
            quote_mixed!({ #handler __disruptor::unknown() })
        }
        Some(args) if clause.options.state.is_some() => {
            let handler = clause.handler.clone().unwrap_or_else(|| method(clause));
            listed(body, args, clause, planned, &handler)
        }
        // The bounds of the named pipeline's method check a field.
        None if is_field(body, clause) => quote!(__disruptor::unlisted(#ring, #value)),
        None if !clause.is_factory() && !handler.is_closure() => {
            unlisted::checked(planned, bind_by_method(ring, &handler, "disruptor_by_ref"), handler.span)
        }
        None => {
            let bind = match clause.is_factory() {
                true if handler.last_closure().is_some() => "by_ref_fn_made",
                true => "by_ref_made",
                false => "by_ref_fn",
            };
            let bind = Ident::new(bind, call_site_at(handler.span));
            quote_spanned!(call_site_at(handler.span)=> __disruptor::#bind(#ring, #value))
        }
        Some([arg])
            if arg.writes_event()
                && if clause.is_factory() {
                    handler.last_closure().is_none()
                } else {
                    !handler.is_closure()
                } =>
        {
            if !clause.is_factory() {
                return bind_by_method(ring, &handler, "disruptor_by_mut");
            }
            quote_spanned!(call_site_at(handler.span)=> __disruptor::by_mut_made(#ring, #value))
        }
        Some(args) => listed(body, args, clause, planned, &handler),
    }
}

/// Returns the closure that calls the state's method with the stage's name.
fn method(clause: &StageClause) -> Expr {
    let (name, place) = (&clause.name, Span::mixed_site().located_at(clause.name.span()));
    let arguments: Vec<_> = (1..clause.arity()).map(|at| picked_name(at, place)).collect();
    let tokens = quote_spanned!(place=> |__state, #(#arguments),*| __state.#name(#(#arguments),*));
    Expr { tokens, span: name.span() }
}

/// Returns true if the stage has a field in a named pipeline, for its handler or for its state.
pub(super) fn is_field(body: &Body, clause: &StageClause) -> bool {
    body.named.as_ref().is_some_and(|named| named.handler_fields.contains(&clause.name))
}

/// Returns the name of the trait that binds a stage's handler, if the stage has one.
pub(super) fn binding_trait(body: &Body, clause: &StageClause) -> Option<Ident> {
    let fields = &body.named.as_ref()?.handler_fields;
    let at = fields.iter().position(|field| *field == clause.name)?;
    let args = clause.args.as_deref()?;
    // A stage declared with `(&mut *)` also accepts a `HandlerMut`. The runtime already has a trait for that
    // case, so none is generated.
    let changes_events = matches!(args, [arg] if arg.writes_event());
    let has_trait = !changes_events && clause.options.state.is_none() && !is_broken(body, clause);
    has_trait.then(|| format_ident!("DisruptorFunction{at}"))
}

/// Binds a value that may be a handler, a pointer to a handler, or a function. The runtime defines the method
/// `method` once for each of these cases, and rustc picks the one that fits the value's type.
fn bind_by_method(ring: TokenStream, handler: &Expr, method: &str) -> TokenStream {
    let (value, method) = (&handler.tokens, Ident::new(method, call_site_at(handler.span)));
    quote_spanned!(call_site_at(handler.span)=> __disruptor::handler(#ring, #value).#method())
}

/// Returns true if the frontend has reported an error that makes it impossible to bind the handler. Such
/// errors are an invalid clause, closure parameters with the wrong count or mutability, invalid field types,
/// and a field that is listed twice.
pub(super) fn is_broken(body: &Body, clause: &StageClause) -> bool {
    let args = clause.args();
    let names_fields = args.iter().any(|arg| matches!(arg, Arg::Access { field: Some(_), .. }));
    // If a handler is a field of a named pipeline, its argument list must give the argument types.
    let needs_types = is_field(body, clause) && clause.options.state.is_none();
    clause.has_error
        || !clause.arity_fits()
        || clause.has_mut_mismatch()
        || clause.options.state.is_some() && clause.is_factory()
        || takes_twice(args)
        || names_fields && (!body.may_have_fields() || clause.takes_batch())
        || needs_types && args.iter().any(|arg| matches!(arg, Arg::Access { field: Some(_), kind: None, .. }))
}

/// Generates statements that contain an unused expression, so that rustc reports any errors inside it. A
/// compile error has already been reported. If the expression is a closure, its parameters get the type of
/// the `compile_error!` variable, for which rustc reports no follow-on errors.
pub(super) fn unused(expr: &Expr) -> TokenStream {
    let value = &expr.tokens;
    let Some(parameters) = expr.parameters() else { return quote_mixed!(let _ = #value;) };
    let kinds: Vec<_> = (0..parameters).map(|at| format_ident!("A{at}")).collect();
    let errors = vec![local("error"); parameters];
    quote_mixed! {
        fn disruptor_broken<#(#kinds,)* R>(#(_: #kinds,)* _: impl __disruptor::FnMut(#(#kinds),*) -> R) {}
        disruptor_broken(#(#errors,)* #value);
    }
}

/// Returns true if a list contains a field twice.
fn takes_twice(args: &[Arg]) -> bool {
    let mut fields = vec![];
    for arg in args {
        if let Arg::Access { access, field: Some(_), .. } = arg {
            if fields.contains(&&access.target) {
                return true;
            }
            fields.push(&access.target);
        }
    }
    false
}
