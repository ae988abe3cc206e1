//! The clause of a stage, for an editor.

use disruptor_syntax::service::split_returned;
use disruptor_syntax::settings::{self, OPTIONS};
use disruptor_syntax::{
    Expr, find_punct, is_colon, is_punct, normalize_spacing, option_end, split_list, to_stream,
};
use proc_macro2::{Delimiter, Group, Ident, TokenStream, TokenTree};

use super::code::{code, variable};
use super::{
    Context, HIDDEN, Handler, HandlerSource, completed, entry, statement, value_statement, visible_if,
    word_if,
};

impl Context<'_> {
    /// Generates the code for `name(list) { options } = handler;`.
    pub(super) fn stage(&mut self, name: &Ident, mut rest: &[TokenTree]) -> TokenStream {
        let mut list = None;
        if let [TokenTree::Group(group), after @ ..] = rest
            && group.delimiter() == Delimiter::Parenthesis
        {
            (list, rest) = (Some(group), after);
        }
        let mut returned = None;
        if let Some((field, after)) = split_returned(rest) {
            let mut written: Vec<_> = code("&mut", &[]).into_iter().collect();
            written.extend_from_slice(field);
            (returned, rest) = (Some(argument(&written)), after);
        }
        let mut options = None;
        if let [TokenTree::Group(group), after @ ..] = rest
            && group.delimiter() == Delimiter::Brace
        {
            (options, rest) = (Some(group), after);
        }
        let (arguments, count) = arguments(list);
        let state = self.body.state(name);
        // In a service, generate the options before the handler. The handler's tokens depend on the option
        // `state`, and no word may be preceded by tokens that depend on it.
        let (early, options) = match options {
            Some(list) if self.service.is_some() => {
                (Some(self::options(list, "&__words::any::<()>()")), None)
            }
            options => (None, options.map(|list| self::options(list, "&__handlers.1"))),
        };
        let value = match rest {
            [equals, value @ ..] if is_punct(equals, '=') => typed(count, state, returned.is_some(), value),
            _ => {
                let is_function =
                    self.chains.contains(name) && self.handler_source(name) == HandlerSource::Function;
                word_if(is_function, name, "{ $0 $1 }")
            }
        };
        // The hooks and `join` get the state, and not the handler.
        let value = match state {
            Some(state) => code("let _ = { $0 }; __words::any::<$1>()", &[&value, &state.tokens]),
            None => value,
        };
        self.handlers.push(Handler { stage: name.to_string(), is_declared: true });
        code(
            "let __handlers = (__handlers, { let __parts = (); $0 $4 $3 $1 }); $2",
            &[&arguments, &value, &options, &early, &returned],
        )
    }
}

/// Generates the arguments, nested in pairs like the handlers, and returns their number.
fn arguments(list: Option<&Group>) -> (TokenStream, usize) {
    let Some(list) = list else {
        let event = "use __words::arguments as __known; \
                     let __parts = ((((), &*__slot), __known::sequence), __known::end_of_batch);";
        return (code(event, &[]), 3);
    };
    let tokens = normalize_spacing(list.stream());
    let (mut arguments, mut count, mut rest) = (TokenStream::new(), 0, &tokens[..]);
    while !rest.is_empty() {
        let written = split_list(rest)[0];
        rest = rest.get(written.len() + 1..).unwrap_or_default();
        arguments.extend(argument(written));
        count += 1;
    }
    let end = "let __parts = (__parts, { use __words::arguments::*; #[cfg(any())] () }).0;";
    arguments.extend(code(end, &[]));
    (arguments, count)
}

/// Generates the code for an argument: `&field`, `&mut field: Type`, `&*`, `&mut [*]` or `sequence`. The code
/// for the type and for `mut` comes after the field's name, because the tokens before a word must not depend
/// on what the user types after it.
fn argument(written: &[TokenTree]) -> TokenStream {
    let (word, is_mut, taken) = match written {
        [and, TokenTree::Ident(word), taken @ ..] if is_punct(and, '&') && *word == "mut" => {
            (None, true, taken)
        }
        [and, taken @ ..] if is_punct(and, '&') => (None, false, taken),
        [TokenTree::Ident(word), ..] => (Some(word), false, &[][..]),
        _ => (None, false, &[][..]),
    };
    if let Some(word) = word {
        let kind = match word.to_string().as_str() {
            "context" => Some(code("__disruptor::service::Context", &[])),
            "follow_up" => Some(code("__disruptor::service::FollowUp<DisruptorInput>", &[])),
            _ => None,
        };
        let shown = visible_if(
            ["sequence", "end_of_batch", "replayed", "effect_key"].iter().any(|known| word == known)
                || kind.is_some(),
        );
        // The type of a channel, however much of it is typed.
        let kind = kind.or_else(|| match written {
            [_, colon, kind @ ..] if is_punct(colon, ':') && !kind.is_empty() => Some(to_stream(kind)),
            _ => None,
        });
        let value = kind.map(|kind| code("let __parts = (__parts.0, __words::slot::<$0>());", &[&kind]));
        let template = "let __parts = (__parts, { use __words::arguments::*; $0 $1 }); $2";
        return code(template, &[&shown, word, &value]);
    }
    let colon = find_punct(taken, ':').unwrap_or(taken.len());
    let (taken, kind) = (&taken[..colon], taken.get(colon + 1..).filter(|kind| !kind.is_empty()));
    let is_field = matches!(taken, [TokenTree::Ident(_) | TokenTree::Literal(_), ..]);
    let given = match taken {
        _ if is_field && !is_mut => "__parts.1",
        _ if is_field => "__words::writes(__parts.1)",
        [] => "__words::any()",
        [TokenTree::Group(_), ..] if is_mut => "&mut *__words::batch(__slot)",
        [TokenTree::Group(_), ..] => "&*__words::batch(__slot)",
        _ if is_mut => "&mut *__slot",
        _ => "&*__slot",
    };
    let field = if is_field { to_stream(taken) } else { code("disruptor_method::<()>()", &[]) };
    let kind = kind.map(|kind| code("let _ = None::<$0>;", &[&to_stream(kind)]));
    let template = "let __parts = (__parts, { use __words::arguments::*; #[cfg(all())] &__slot.$0 }); \
                    let __parts = (__parts.0, $1); $2";
    code(template, &[&field, &code(given, &[]), &kind])
}

/// Generates the handler. It is passed to a generic function, so that a closure's parameter types are
/// inferred. If the handler `returns` a field, that field follows the `count` arguments.
fn typed(count: usize, state: Option<&Expr>, returns: bool, value: &[TokenTree]) -> TokenStream {
    let handler = completed(value);
    let Some(parameters) = Expr::of(value).and_then(|value| value.parameters()) else { return handler };
    let first = usize::from(state.is_some());
    let count = first + count;
    let is_factory = parameters == 0 && count > 0;
    let parameters = if is_factory { count } else { parameters };
    let (mut kinds, mut called_with, mut parts) = (TokenStream::new(), TokenStream::new(), code("()", &[]));
    for at in 0..parameters.max(count) {
        let kind = variable("A", at);
        kinds.extend(code("$0,", &[&kind]));
        if at < parameters {
            called_with.extend(code("$0,", &[&kind]));
        }
        if (first..count).contains(&at) {
            parts = code("($0, $1)", &[&parts, &kind]);
        }
    }
    if returns {
        parts = code("($0, &mut R)", &[&parts]);
    }
    let mut given = code("__parts", &[]);
    if let Some(state) = state {
        parts = code("($0, $1)", &[&parts, &variable("A", 0)]);
        given = code("(__parts, __words::slot::<$0>())", &[&state.tokens]);
    }
    let function = if is_factory {
        "fn typed<$0 R, H: __disruptor::FnMut($1) -> R, F: __disruptor::FnOnce() -> H>(_: $2, _: F) -> H \
         { __words::any() }"
    } else {
        "fn typed<$0 R, H: __disruptor::FnMut($1) -> R>(_: $2, handler: H) -> H { handler }"
    };
    code("$0 typed($1, $2)", &[&code(function, &[&kinds, &called_with, &parts]), &given, &handler])
}

/// Generates the options: `{ core: 2, start: |handler| … }`. `handler` is the code of a reference to
/// the handler.
fn options(list: &Group, handler: &str) -> TokenStream {
    let tokens = normalize_spacing(list.stream());
    let (mut entries, mut rest) = (TokenStream::new(), &tokens[..]);
    while !rest.is_empty() {
        let (option, after) = rest.split_at(option_end(rest));
        rest = after.get(1..).unwrap_or_default();
        entries.extend(self::option(option, handler));
    }
    entries.extend(entry("options", &code(HIDDEN, &[])));
    entries
}

fn option(written: &[TokenTree], handler: &str) -> TokenStream {
    let [TokenTree::Ident(name), rest @ ..] = written else { return TokenStream::new() };
    let shown = visible_if(settings::find(OPTIONS, &name.to_string()).is_some());
    let word = entry("options", &code("$0 $1;", &[&shown, name]));
    let value = match rest {
        [colon, value @ ..] if is_colon(colon) => value,
        _ => return word,
    };
    let value = match (name.to_string().as_str(), value) {
        ("start" | "stop" | "timeout", value) => {
            statement(&format!("__words::changes({handler}, $0);"), value)
        }
        ("shard", [and, ..]) if is_punct(and, '&') => key_fields(value),
        ("shard", [TokenTree::Group(tuple)]) if tuple.stream().to_string().starts_with('&') => {
            key_fields(&normalize_spacing(tuple.stream()))
        }
        ("shard", value) => statement("__words::reads(&*__slot, $0);", value),
        (name, value) => value_statement(name, value),
    };
    code("$0 $1", &[&word, &value])
}

/// Generates an access for each `&field` of a shard's key.
fn key_fields(written: &[TokenTree]) -> TokenStream {
    let mut accesses = TokenStream::new();
    for entry in written.split(|token| is_punct(token, ',')).filter(|entry| !entry.is_empty()) {
        let field =
            if entry.len() == 1 { code("disruptor_method::<()>()", &[]) } else { completed(&entry[1..]) };
        accesses.extend(code("__words::reads(&*__slot, |_| &__slot.$0);", &[&field]));
    }
    accesses
}
