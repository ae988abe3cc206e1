//! Stages that a poller drives, and the part of an event that the poller sees.

use disruptor_syntax::{Arg, Body, PlannedStage, StageClause, Subject};
use disruptor_topology::{Mode, Target};
use proc_macro2::{Ident, Span, TokenStream, TokenTree};
use quote::{format_ident, quote_spanned};

use super::pick::{part, pattern_path, picked_name, projection};
use super::{bind, call_site_at, hygienic, hygienic_at, listed, local, options};

/// Returns the field that a poller sees, or `None` if it sees the whole event.
fn field<'a>(body: &Body, clause: &'a StageClause) -> Option<(&'a Arg, &'a TokenTree)> {
    match clause.args() {
        [arg @ Arg::Access { access, field: Some(field), .. }]
            if body.may_have_fields()
                && access.mode == Mode::Read
                && matches!(access.target, Target::Field(_)) =>
        {
            Some((arg, field))
        }
        _ => None,
    }
}

/// Generates the field of a polled stage: `name: polled(…).wait(…)`.
pub(super) fn stage(
    body: &Body,
    clause: &StageClause,
    planned: &PlannedStage,
    on_drop: &'static str,
) -> TokenStream {
    let (name, polled) = (&planned.name, config(body, clause, planned, on_drop));

    let wait = options::stage_wait(body, clause).map(|wait| quote_mixed!(.wait(#wait)));
    // A polled stage can't have a handler or these options, and the frontend has already reported them. Emit
    // the expressions anyway, so that rustc also reports any errors inside them.
    let mut unused: Vec<_> = clause.handler.iter().map(bind::unused).collect();
    for option in clause.options.written() {
        match option.value {
            Some(policy) if option.name == "on_error" => unused.push(options::unused_value(policy)),
            Some(value) if option.subject != Subject::Wait => unused.push(bind::unused(value)),
            _ => {}
        }
    }
    let polled = if unused.is_empty() { polled } else { quote_mixed!({ #({ #unused })* #polled }) };
    quote_mixed!(#name: #polled #wait)
}

/// Generates `polled(…)`: what the poller sees, and what happens when it is dropped.
pub(super) fn config(
    body: &Body,
    clause: &StageClause,
    planned: &PlannedStage,
    on_drop: &'static str,
) -> TokenStream {
    let rule = Ident::new(on_drop, Span::call_site());
    let rule = quote_mixed!(__disruptor::OnDrop::#rule);
    match field(body, clause) {
        Some(_) if body.named.is_some() && view_kind(body, clause).is_some() => {
            let by = if is_shared(planned) { "polled_shared_by" } else { "polled_by" };
            let (by, ring, view) = (hygienic(by), local("ring"), view_name(planned));
            // SAFETY of what is emitted: the view returns the field that the argument list names. If another
            // stage may read the field at the same time, the called function requires `Sync`.
            quote_mixed!(unsafe { __disruptor::#by(#ring, #view, #rule) })
        }
        Some((arg, field)) => {
            let of = if is_shared(planned) { "polled_shared_field" } else { "polled_field" };
            let (of, ring, project) = (hygienic_at(of, field.span()), local("ring"), local("project"));
            let kind = view_kind(body, clause).map_or_else(|| quote_mixed!(_), Clone::clone);
            let projection = projection(body, part(0, arg, planned).picked.as_slice());
            // SAFETY of what is emitted: the projection returns the field that the argument list names. If
            // another stage may read the field at the same time, the called function requires `Sync`.
            let place = call_site_at(field.span());
            let call = quote_spanned! {place=>
                unsafe { __disruptor::#of::<_, #kind, _>(#project, #rule) }
            };
            quote_mixed!({ let #project = __disruptor::project(#ring, #projection); #call })
        }
        None => {
            let ring = listed::ring(planned);
            quote_mixed!(__disruptor::polled(#ring, #rule))
        }
    }
}

/// Returns true if the generated code must require the field to be `Sync`. That is the case if another stage
/// may read the field at the same time, and no upstream stage already checks for `Sync`.
fn is_shared(planned: &PlannedStage) -> bool {
    !planned.shared_fields.is_empty()
}

fn view_name(planned: &PlannedStage) -> Ident {
    format_ident!("DisruptorView_{}", planned.name.to_string().trim_start_matches("r#"))
}

/// Returns the type of the field in a poller's list.
fn view_kind<'a>(body: &Body, clause: &'a StageClause) -> Option<&'a TokenStream> {
    let (Arg::Access { kind, .. }, _) = field(body, clause)? else { return None };
    kind.as_ref()
}

/// Returns a poller's view type in a named pipeline.
pub(super) fn view(body: &Body, clause: &StageClause, planned: &PlannedStage) -> TokenStream {
    match view_kind(body, clause) {
        Some(_) => {
            let view = view_name(planned);
            quote_mixed!(#view)
        }
        None => quote_mixed!(__disruptor::WholeEvent),
    }
}

/// Generates the view type of a named pipeline's poller, if the poller sees a field.
pub(super) fn view_item(body: &Body, clause: &StageClause, planned: &PlannedStage) -> Option<TokenStream> {
    let (kind, (_, field)) = (view_kind(body, clause)?, field(body, clause)?);
    let event = &body.settings.event.as_ref()?.kind.tokens;
    let (view, path, name) = (view_name(planned), pattern_path(body), picked_name(0, field.span()));
    let pattern = quote_spanned!(name.span()=> #field: ref #name);
    // SAFETY of what is emitted: the pattern creates a reference to the listed field only. `__part` gets the
    // field's own type before the function returns it, so no coercion can make it point elsewhere.
    Some(quote_mixed! {
        pub struct #view;
        unsafe impl __disruptor::View<#event> for #view {
            type Part = #kind;
            #[inline(always)]
            unsafe fn part(&self, __event: *mut #event) -> *const Self::Part {
                let __part = unsafe {
                    let #path { #pattern, .. } = *__event;
                    __disruptor::from_ref(#name)
                };
                __part
            }
        }
    })
}
