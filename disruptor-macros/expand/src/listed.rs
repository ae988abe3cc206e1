//! Binds the handler of a stage that has an argument list.

use disruptor_syntax::{Arg, Body, Expr, PlannedStage, StageClause};
use proc_macro2::{Delimiter, Group, Ident, Span, TokenStream, TokenTree};
use quote::{ToTokens, quote, quote_spanned};

use super::error_type::with_error_type;
use super::pick::{Field, Picked, numbered, part, projection};
use super::{call_site_at, hygienic, local, local_at};

/// What the stage keeps, gives to its hooks, and returns at the end: its state, or else its handler.
#[derive(Default)]
struct Slot {
    /// The expression that creates the slot, and its type.
    keep: TokenStream,
    kept: TokenStream,
    /// The beginning of the closure that gets the slot's content, and calls the handler.
    holds: TokenStream,
    /// The type of the state.
    marker: Option<TokenStream>,
    /// What `disruptor_bind` needs for a state, and what it is called with.
    generics: Option<TokenStream>,
    parameter: Option<TokenStream>,
    bound: Option<TokenStream>,
    arguments: Option<TokenStream>,
}

impl Slot {
    fn of(
        body: &Body,
        clause: &StageClause,
        keep: TokenStream,
        kept: TokenStream,
        clone: &Option<TokenStream>,
    ) -> Self {
        let Some(Expr { tokens: kind, .. }) = &clause.options.state else {
            return Self { keep, kept, holds: quote_mixed!(|__handler), ..Self::default() };
        };
        let name = &clause.name;
        let value = if body.named.is_some() { quote!(self.#name) } else { quote!(#name) };
        let place = call_site_at(name.span());
        let mut state = quote_spanned!(place=> __disruptor::state(__disruptor::kind::<#kind>(), #value));
        if clone.is_some() {
            state = quote_spanned!(place=> __disruptor::for_each_worker(#state));
        }
        Self {
            keep: quote_mixed!(__slot),
            kept: quote_mixed!(K),
            holds: quote_mixed!(move |__state),
            marker: Some(kind.clone()),
            generics: Some(quote_mixed!(, S, K)),
            parameter: Some(quote_mixed!(__slot: K)),
            bound: Some(quote_mixed! {
                K: __disruptor::HandlerSlot<Handler = S, Back: __disruptor::Send> + __disruptor::Send #clone
            }),
            arguments: Some(quote!(, #state)),
        }
    }
}

/// Generates two functions, and the calls that bind the handler. `disruptor_check` compares the handler with
/// the argument list, and lets rustc infer a closure's parameter types. `disruptor_bind` creates the stage.
/// If one function did both, rustc would report each mismatch more than once.
pub(super) fn listed(
    body: &Body,
    args: &[Arg],
    clause: &StageClause,
    planned: &PlannedStage,
    handler: &Expr,
) -> TokenStream {
    let (mut kinds, mut listed_types, mut passes, mut picked) = (vec![], vec![], vec![], vec![]);
    for (at, arg) in args.iter().enumerate() {
        let part = part(at, arg, planned);
        kinds.push(part.kind);
        listed_types.push(part.listed_type);
        passes.push(part.pass);
        picked.extend(part.picked);
    }
    // The field of `-> field` is no argument: it gets the handler's result.
    let (mut output, mut listed_output, mut store) = (hygienic("R"), hygienic("R"), None);
    if let Some(Picked { name, field: Some(field), .. }) = clause.returned().and(picked.last()) {
        let at = clause.arity();
        output = field.parameter.clone();
        listed_output = if field.written.is_some() { numbered("T", at) } else { output.clone() };
        store = Some(quote_mixed!(*#name =));
        for list in [&mut kinds, &mut listed_types, &mut passes] {
            list.truncate(at);
        }
    }
    // If the handler doesn't match its argument list, rustc points at the unsatisfied trait bound. Give the
    // bound the span of the argument list, so that the error points there.
    let list = Span::mixed_site().located_at(clause.list.unwrap_or(handler.span));
    listed_output.set_span(list);
    let (declared, listed) = (
        Ident::new("disruptor_check", list),
        quote_spanned!(list=> __disruptor::FnMut(#(#listed_types),*) -> #listed_output),
    );
    let (mut names, mut pointers, mut parameters, mut bounded) = (vec![], vec![], vec![], vec![]);
    for Picked { name, pointer, field, .. } in &picked {
        names.push(name);
        pointers.push(pointer);
        if let Some(Field { parameter, bounded: with_bounds, written, .. }) = field {
            bounded.push(with_bounds);
            // The user may have written an unsized type in the argument list. Allow it here, so that the
            // later comparison with the field's type reports it, with a clearer error.
            let unsized_too = written
                .as_ref()
                .filter(|_| *parameter != output)
                .map(|_| quote_mixed!(: ?__disruptor::Sized));
            parameters.push(quote_mixed!(#parameter #unsized_too));
        }
    }
    // Each worker of a shard gets a copy of the handler.
    let clone = planned.workers.as_ref().map(|_| quote_mixed!(+ __disruptor::Clone));
    // `given` is the type parameter for the user's expression, and `movable` requires it to be `Send`. `keep`
    // stores the value until the stage's thread starts.
    let factory = clause.is_factory().then(|| quote_mixed!(, F: __disruptor::FnOnce() -> H));
    let (given, movable, keep, kept) = match factory {
        Some(_) => (
            hygienic("F"),
            hygienic("MovableFactory"),
            quote_mixed!(__disruptor::made(__handler)),
            quote_mixed!(__disruptor::Lazy<F, H>),
        ),
        None => (
            hygienic("H"),
            hygienic("Movable"),
            quote_mixed!(__disruptor::given(__handler)),
            quote_mixed!(__disruptor::Ready<H>),
        ),
    };
    let Slot {
        keep,
        kept,
        holds,
        generics: state,
        marker,
        parameter,
        bound: slot_bound,
        arguments: given_state,
    } = Slot::of(body, clause, keep, kept, &clone);
    let (ring, project) = (ring(planned), local("project"));
    let value = if store.is_some() { handler.tokens.clone() } else { with_error_type(handler) };
    let (projects, projected, call) = if clause.takes_batch() {
        let call = quote_mixed!(slices(__events, #keep, #holds, __batch, __sequence, __end_of_batch|));
        (quote_mixed!(__disruptor::Send), quote_mixed!((#ring.events(), ())), call)
    } else {
        let each =
            if clause.takes_end_of_batch() { quote_mixed!(each_committing) } else { quote_mixed!(each) };
        let call = quote_mixed! {
            #each(__events, #project, #keep, #holds, (#(#names,)*), __sequence, __end_of_batch|)
        };
        let projects = quote_mixed!(__disruptor::Fn(*mut E) -> (#(#pointers,)*) + __disruptor::Send #clone);
        let projection = projection(body, &picked);
        (projects, quote_mixed!(__disruptor::project(#ring, #projection)), call)
    };
    let call = with_body(call, &quote_mixed!(#store __handler(#(#passes),*)));
    // If the argument list gives a field's type, generate a check that compares it with the field's actual
    // type. If the types differ, rustc can't infer the check's result, and so reports no follow-on errors.
    // The check must be outside the closure that selects the fields, because inside that closure rustc would
    // coerce the field to the listed type.
    let mut picks = hygienic("P");
    let (mut more, mut marker_parameters, mut marker_arguments) =
        (TokenStream::new(), TokenStream::new(), TokenStream::new());
    let (mut checks, mut passed) = (TokenStream::new(), quote_mixed!(#project.1));
    for Picked { name, field, .. } in &picked {
        let Some(Field { parameter, written: Some((written, at)), .. }) = field else { continue };
        let (kind, next, passes) = (numbered("T", *at), numbered("P", *at), numbered("X", *at));
        let unsized_too = (kind != listed_output).then(|| quote_mixed!(: ?__disruptor::Sized));
        more.extend(quote_mixed!(, #kind #unsized_too, #next, #passes));
        marker_parameters.extend(quote_mixed!(_: __disruptor::Kind<#kind>,));
        marker_arguments.extend(quote_spanned!(call_site_at(name.span())=> __disruptor::kind::<#written>(),));
        checks.extend(quote_mixed!(#kind: __disruptor::Listed<#parameter, #picks, #next, #passes>,));
        passed = quote_mixed!(#kind::pass(#passed));
        picks = next;
    }
    if let Some(kind) = marker {
        more.extend(quote_mixed!(, S));
        marker_parameters.extend(quote_mixed!(_: __disruptor::Kind<S>,));
        marker_arguments.extend(quote_mixed!(__disruptor::kind::<#kind>(),));
    }
    // Any value can be stored in a field, so `-> field` needs no check of the result.
    let (outcome, checked) = match store {
        Some(_) => (quote_mixed!(()), None),
        None => (quote_mixed!(R), Some(quote_mixed!(R,))),
    };
    // The last check requires that the handler can be cloned for each worker of a shard.
    let (last, copy) = match &clone {
        None => (quote_mixed!(B), None),
        Some(_) => {
            more.extend(quote_mixed!(, C, Z));
            checks.extend(quote_mixed!(#given: __disruptor::Copied<B, C, Z>,));
            (
                quote_mixed!(C),
                Some(
                    quote_mixed!(let __handler = <#given as __disruptor::Copied<_, _, _>>::pass(__handler);),
                ),
            )
        }
    };
    let check = Ident::new("disruptor_check", call_site_at(handler.span));
    let arguments = quote_spanned!(call_site_at(handler.span)=> (#project, #marker_arguments #value));
    // SAFETY of what is emitted: `each` and `slices` require that the handler receives only the parts in its
    // argument list. Both the projection and the call are generated from that list. The user's handler is
    // outside the `unsafe` block.
    let mutable = state.as_ref().map(|_| quote_mixed!(let mut __handler = __handler;));
    let bound = quote_mixed!(#mutable unsafe { __disruptor::#call });
    quote_mixed! {
        {
            fn #declared<E, #(#bounded,)* P, H, #checked A, B, X, Y #more #factory>(
                #project: (__disruptor::Events<E>, P),
                #marker_parameters
                __handler: #given,
            ) -> (__disruptor::Events<E>, #picks, #last)
            where
                P: #projects,
                H: #listed,
                #given: __disruptor::#movable<#given, A, X>,
                #outcome: __disruptor::Returned<A, B, Y>,
                #checks
            {
                let __handler = <#given as __disruptor::#movable<_, _, _>>::pass(__handler);
                let __handler = <#outcome as __disruptor::Returned<A, B, Y>>::pass(__handler);
                #copy
                (#project.0, #passed, __handler)
            }
            fn disruptor_bind<E, #(#parameters,)* P, #checked H #factory #state>(
                (__events, #project, __handler): (__disruptor::Events<E>, P, #given),
                #parameter
            ) -> __disruptor::Stage<impl __disruptor::Apply<E, HandlerSlot = #kept> #clone>
            where
                P: #projects,
                H: __disruptor::FnMut(#(#kinds),*) -> #output,
                #given: __disruptor::Send #clone,
                #outcome: __disruptor::Outcome,
                #slot_bound
            {
                #bound
            }
            let #project = #projected;
            disruptor_bind(#check #arguments #given_state)
        }
    }
}

/// Appends a body to the closure that is the last argument of a call.
fn with_body(call: TokenStream, body: &TokenStream) -> TokenStream {
    let mut tokens: Vec<TokenTree> = call.into_iter().collect();
    if let Some(TokenTree::Group(arguments)) = tokens.pop() {
        let arguments = arguments.stream();
        let mut group = Group::new(Delimiter::Parenthesis, quote_mixed!(#arguments { #body }));
        group.set_span(Span::mixed_site());
        tokens.push(group.into());
    }
    tokens.into_iter().collect()
}

/// Generates the `ring` argument of the call that binds this stage's handler. If another stage may read the
/// event at the same time, the argument is wrapped in `shared(…)`, which compiles only if the event is
/// `Sync`.
pub(super) fn ring(planned: &PlannedStage) -> TokenStream {
    if planned.event_shared {
        let ring = local_at("ring", planned.name.span());
        quote_spanned!(call_site_at(planned.name.span())=> __disruptor::shared(#ring))
    } else {
        local("ring").to_token_stream()
    }
}
