//! Binds a stage's handler to the arguments with which the runtime calls it.

use disruptor_syntax::{Arg, Body, EventSetting, Expr, PlannedStage, StageClause};
use disruptor_topology::{Mode, Target};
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
        _ if is_broken(body, clause) => broken(clause.handler.as_ref()),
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
        Some([Arg::Access { access, .. }])
            if access.target == Target::Event
                && access.mode == Mode::Write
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
    let changes_events = matches!(args, [Arg::Access { access, .. }]
        if access.target == Target::Event && access.mode == Mode::Write);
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
    let without_type = |args: &Vec<Arg>| {
        let takes_batch =
            |arg: &Arg| matches!(arg, Arg::Access { access, .. } if access.target == Target::Batch);
        let may_have_fields = body.settings.event.as_ref().is_some_and(EventSetting::may_have_fields);
        names_fields(args) && (!may_have_fields || args.iter().any(takes_batch))
    };
    // If a handler is a field of a named pipeline, its argument list must give the argument types.
    let untyped = |args: &Vec<Arg>| {
        let open = is_field(body, clause) && clause.options.state.is_none();
        open && args.iter().any(|arg| matches!(arg, Arg::Access { field: Some(_), kind: None, .. }))
    };
    let misread = |args: &Vec<Arg>| takes_twice(args) || without_type(args) || untyped(args);
    clause.has_error
        || !clause.arity_fits()
        || clause.has_mut_mismatch()
        || clause.options.state.is_some() && clause.is_factory()
        || clause.args.as_ref().is_some_and(misread)
}

/// Generates a stage for a handler that can't be bound. A compile error has already been reported. The
/// handler is still emitted, so that rustc checks it.
fn broken(handler: Option<&Expr>) -> TokenStream {
    let handler = handler.map(unused);
    quote_mixed!({ #handler __disruptor::unknown() })
}

/// Generates statements that contain an unused expression, so that rustc reports any errors inside it. A
/// compile error has already been reported. If the expression is a closure, its parameters get the type of
/// the `compile_error!` variable, for which rustc reports no follow-on errors.
pub(super) fn unused(expr: &Expr) -> TokenStream {
    let value = &expr.tokens;
    let Some(parameters) = expr.parameters() else { return quote_mixed!(let _ = #value;) };
    let (mut kinds, mut errors) = (vec![], vec![]);
    for at in 0..parameters {
        kinds.push(format_ident!("A{at}"));
        errors.push(local("error"));
    }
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

/// Returns true if a list contains a field.
fn names_fields(args: &[Arg]) -> bool {
    args.iter().any(|arg| matches!(arg, Arg::Access { field: Some(_), .. }))
}
