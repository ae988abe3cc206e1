//! How a stage gets pointers to the parts of an event that its argument list names.
//!
//! The field pointers are obtained by pattern-matching on the raw event pointer. The code therefore never
//! creates a reference to the whole event, and rustc itself rejects unions, packed fields and fields behind a
//! `Deref`.

use disruptor_syntax::{Arg, Body, PlannedStage, is_punct};
use disruptor_topology::{Mode, Target};
use proc_macro2::{Ident, Span, TokenStream, TokenTree};
use quote::quote_spanned;

use super::{hygienic, local_at};

/// The generated code for one argument.
pub(super) struct Part {
    /// The parameter's type in the handler's trait bound.
    pub(super) kind: TokenStream,
    /// The type as written in the list, for comparison with the field's type.
    pub(super) listed_type: TokenStream,
    /// The expression that the handler is called with.
    pub(super) pass: TokenStream,
    /// How the code gets a pointer, if the argument is a part of the event.
    pub(super) picked: Option<Picked>,
}

pub(super) struct Picked {
    pub(super) name: Ident,
    /// The type of the pointer.
    pub(super) pointer: TokenStream,
    /// The expression that creates the pointer.
    pub(super) pick: TokenStream,
    pub(super) field: Option<Field>,
}

pub(super) struct Field {
    /// The type parameter for the field's type.
    pub(super) parameter: Ident,
    /// The same parameter with its bounds.
    pub(super) bounded: TokenStream,
    /// The field in the pattern.
    pub(super) pattern: TokenStream,
    /// The type and the position of the argument, if the argument list specifies the type.
    pub(super) written: Option<(TokenStream, usize)>,
}

/// Generates the closure that turns a pointer to an event into pointers to the listed parts.
pub(super) fn projection(body: &Body, picked: &[Picked]) -> TokenStream {
    let picks = picked.iter().map(|picked| &picked.pick);
    let patterns: Vec<_> = picked.iter().filter_map(|picked| Some(&picked.field.as_ref()?.pattern)).collect();
    if patterns.is_empty() {
        return quote_mixed!(|__event| (#(#picks,)*));
    }
    let path = pattern_path(body);
    // With this span, errors about the closure point at the argument list.
    let first = picked.first().map_or_else(Span::mixed_site, |picked| picked.name.span());
    let head = quote_spanned!(first=> |__event|);
    // SAFETY of what is emitted: the runtime calls the closure with a pointer to a valid event and only while
    // the stage may access the listed parts. The pattern creates references to those parts only. The only
    // user tokens inside are the path of the type and the names of the fields.
    quote_mixed! {
        #head unsafe {
            let #path { #(#patterns,)* .. } = *__event;
            (#(#picks,)*)
        }
    }
}

pub(super) fn part(at: usize, arg: &Arg, planned: &PlannedStage) -> Part {
    let simple = |kind: TokenStream, pass| Part { listed_type: kind.clone(), kind, pass, picked: None };
    match arg {
        Arg::Sequence => simple(quote_mixed!(__disruptor::Sequence), quote_mixed!(__sequence)),
        Arg::EndOfBatch => simple(quote_mixed!(bool), quote_mixed!(__end_of_batch)),
        Arg::Replayed => simple(quote_mixed!(bool), quote_mixed!(__disruptor::is_replayed(__sequence))),
        Arg::State => simple(quote_mixed!(&mut S), quote_mixed!(__state)),
        Arg::Access { access, field, kind, place } => match (&access.target, field) {
            (Target::Batch, _) if access.mode == Mode::Read => {
                simple(quote_mixed!(&[E]), quote_mixed!(&*__batch))
            }
            (Target::Batch, _) => simple(quote_mixed!(&mut [E]), quote_mixed!(&mut *__batch)),
            (Target::Field(name), Some(field)) => {
                let shared = planned.shared_fields.iter().any(|shared| shared == name);
                field_part(at, field, kind.as_ref(), access.mode, shared)
            }
            _ => picked_part(picked_name(at, place.first()), access.mode, &quote_mixed!(E), None),
        },
    }
}

fn field_part(at: usize, field: &TokenTree, written: Option<&TokenStream>, mode: Mode, shared: bool) -> Part {
    let kind = numbered("A", at);
    let name = picked_name(at, field.span());
    let bounded = if shared {
        quote_mixed!(#kind: __disruptor::Send + __disruptor::ReadTogether)
    } else {
        quote_mixed!(#kind: __disruptor::Send)
    };
    let pattern = match mode {
        Mode::Read => quote_spanned!(name.span()=> #field: ref #name),
        Mode::Write => quote_spanned!(name.span()=> #field: ref mut #name),
    };
    let parameter = quote_mixed!(#kind);
    let listed_type = numbered(if written.is_some() { "T" } else { "A" }, at);
    let written = written.map(|written| (written.clone(), at));
    let part =
        picked_part(name, mode, &parameter, Some(Field { parameter: kind, bounded, pattern, written }));
    Part { listed_type: reference(mode, &quote_mixed!(#listed_type)), ..part }
}

/// Returns the variable for an argument. The variable has the argument's span, so that rustc reports errors
/// (such as a reference to a packed field) at the argument.
pub(super) fn picked_name(at: usize, place: Span) -> Ident {
    local_at(&format!("a{at}"), place)
}

/// Generates the code for a part of the event with this type. Without a `field`, it is the whole event.
pub(super) fn picked_part(name: Ident, mode: Mode, kind: &TokenStream, field: Option<Field>) -> Part {
    let pick = match (mode, &field) {
        (Mode::Read, Some(_)) => quote_mixed!(__disruptor::from_ref(#name)),
        (Mode::Read, None) => quote_mixed!(__event as _),
        (Mode::Write, Some(_)) => quote_mixed!(__disruptor::from_mut(#name)),
        (Mode::Write, None) => quote_mixed!(__event),
    };
    let pointer = if mode == Mode::Read { quote_mixed!(*const #kind) } else { quote_mixed!(*mut #kind) };
    let pass = reference(mode, &quote_mixed!(*#name));
    let kind = reference(mode, kind);
    Part { listed_type: kind.clone(), kind, pass, picked: Some(Picked { name, pointer, pick, field }) }
}

fn reference(mode: Mode, kind: &TokenStream) -> TokenStream {
    if mode == Mode::Read { quote_mixed!(&#kind) } else { quote_mixed!(&mut #kind) }
}

/// Returns the type parameter with this letter for the argument at this position.
pub(super) fn numbered(name: &str, at: usize) -> Ident {
    hygienic(&format!("{name}{at}"))
}

/// Returns the event type as a path for patterns: `Trade::<T>` for `Trade<T>`.
pub(super) fn pattern_path(body: &Body) -> TokenStream {
    let Some(event) = &body.settings.event else { return quote_mixed!(_) };
    let mut path = TokenStream::new();
    let mut after_name = false;
    let mut done = false;
    for token in event.kind.tokens.clone() {
        if is_punct(&token, '<') && after_name && !done {
            path.extend(quote_mixed!(::));
            done = true;
        }
        after_name = matches!(token, TokenTree::Ident(_));
        path.extend([token]);
    }
    path
}
