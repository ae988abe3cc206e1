//! The expansion for editors, which rustc never sees. Each word of a declaration becomes a reference to the
//! item that it names, so that an editor can complete, document, highlight and rename the word.
//!
//! To compute completions, rust-analyzer expands the declaration twice: once as written, and once with a
//! marker at the cursor. It uses the marker's offset in the second expansion to locate the cursor in the
//! first. The tokens generated before a word must therefore not depend on anything after that word:
//!
//! - The clauses are in source order. The structs, the errors and the value follow them.
//! - Every entry of a list begins with the same tokens, including an empty entry at the end of the list.
//! - An unrecognized word generates as many tokens as a recognized word. `#[cfg(any())]` hides an
//!   unrecognized word, and `#[cfg(all())]` shows a recognized word.

mod code;
mod stage;
mod tail;

use disruptor_syntax::service::{GENERATED_EVENT, Service, is_log_stage};
use disruptor_syntax::settings::{self, SETTINGS};
use disruptor_syntax::{
    Body, Declaration, ExpansionPlan, Expr, Report, find_punct, is_colon, is_joint, is_punct, position,
    to_stream,
};
use proc_macro2::{Ident, Span, TokenStream, TokenTree};

use code::code;

use super::{errors, named};

/// Generates the code of a declaration for an editor. `written` contains each clause without its `;`, and
/// each chain.
#[must_use]
pub fn for_editor(
    crate_path: &TokenStream,
    written: &[Vec<TokenTree>],
    declaration: Declaration,
) -> TokenStream {
    let Declaration { mut body, mut plan, report } = declaration;
    named::take_handlers_from_fields(&mut body, &plan);
    let words = words(crate_path, written, &body, None, &mut plan, &report);
    match &body.named {
        Some(named) => named::for_editor(named, &body, &plan, &words),
        None => words,
    }
}

/// Generates the code that lets an editor resolve each word of the declaration. For a named pipeline, the
/// code consists of items. Otherwise it is a block whose value has the pipeline's type.
pub(super) fn words(
    crate_path: &TokenStream,
    written: &[Vec<TokenTree>],
    body: &Body,
    service: Option<&Service>,
    plan: &mut ExpansionPlan,
    report: &Report,
) -> TokenStream {
    let errors = errors(report);
    let mut context = Context { body, service, chains: vec![], stages: vec![], handlers: vec![] };
    let clauses = context.clauses(written);
    for stage in &mut plan.stages {
        // If the stage is a plain function, give its struct field a span that isn't in the user's source. An
        // editor can't rename a function that shares its span with a field.
        if context.handler_source(&stage.name) == HandlerSource::Function {
            stage.name = without_source(&stage.name);
        } else if let Some(clause) = body.clause(&stage.name) {
            stage.name = clause.name.clone();
        }
    }
    let (uses, names) = (tail::uses(&context, plan), tail::names(&context, plan));
    let imports = code(
        "use $0::__private::{self as __disruptor, Known as _, words as __words}; \
         use __words::HalfTyped as _;",
        &[crate_path],
    );
    if body.named.is_some() {
        return code(
            "$0 fn disruptor_words() { $1 $2 $3 } $4",
            &[&imports, &clauses, &uses, &errors, &names],
        );
    }
    let value = tail::value(&context, plan);
    code("{ $0 $1 $2 $3 $4 $5 }", &[&imports, &clauses, &names, &uses, &errors, &value])
}

/// The declaration, and the names and handlers that were found in it so far.
struct Context<'a> {
    body: &'a Body,
    service: Option<&'a Service>,
    /// The identifiers of all chains.
    chains: Vec<Ident>,
    /// The names in the clauses of stages, as they are written.
    stages: Vec<Ident>,
    /// The handlers in the generated code, in order. The generated code stores them in one variable of nested
    /// pairs, `(((), first), second)`. If each handler had its own variable, an editor would offer those
    /// variables as completions.
    handlers: Vec<Handler>,
}

struct Handler {
    stage: String,
    /// True if a clause contains the handler, false if a chain names a function.
    is_declared: bool,
}

impl Context<'_> {
    fn clauses(&mut self, written: &[Vec<TokenTree>]) -> TokenStream {
        for clause in written.iter().filter(|clause| is_chain(clause)) {
            idents(clause, &mut self.chains);
        }
        // Every clause needs the event type, even clauses that come before the `event` setting. The variable
        // of that type is therefore generated right after the first word of the declaration.
        // While `reply` is being typed, the input's type shows that this is a service.
        let is_generated = self.service.is_some() || self.body.settings.input_type.is_some();
        let generated = is_generated.then(|| Ident::new(GENERATED_EVENT, Span::call_site()).into());
        let event = written.iter().find(|clause| match &clause[..] {
            [TokenTree::Ident(name), colon, ..] => *name == "event" && is_punct(colon, ':'),
            _ => false,
        });
        let mut slot = Some(slot(event.map_or(generated.as_slice(), |event| &event[2..])));
        let mut tokens = TokenStream::new();
        for clause in written {
            let (word, rest) = match &clause[..] {
                _ if is_chain(clause) => (code(HIDDEN, &[]), self.chain(clause)),
                [TokenTree::Ident(name), colon, value @ ..] if is_colon(colon) => {
                    let shown = visible_if(settings::find(SETTINGS, &name.to_string()).is_some());
                    (code("$0 $1;", &[&shown, name]), setting(name, value))
                }
                [TokenTree::Ident(name), rest @ ..] if !is_name_of_pipeline(clause) => {
                    self.stages.push(name.clone());
                    let is_placed = self.chains.contains(name);
                    let word = if is_placed { without_source(name) } else { name.clone() };
                    (code("$0 $1;", &[&visible_if(false), &word]), self.stage(name, rest))
                }
                _ => continue,
            };
            let (word, slot) = (entry("settings", &word), slot.take());
            tokens.extend([word, slot.unwrap_or_default(), rest]);
        }
        tokens.extend([entry("settings", &code(HIDDEN, &[])), slot.unwrap_or_default()]);
        tokens
    }

    /// Generates references to the stages in a chain, and to the functions that are stages without a clause.
    fn chain(&mut self, clause: &[TokenTree]) -> TokenStream {
        let (mut tokens, mut words) = (TokenStream::new(), vec![]);
        idents(clause, &mut words);
        if self.body.named.is_some() {
            for word in words {
                let is_given = self.handler_source(&word) == HandlerSource::Field;
                tokens.extend(word_if(is_given, &word, "$0 let _ = &disruptor_given().$1;"));
            }
            let end = "#[cfg(all())] let _ = &disruptor_given().disruptor_method::<()>();";
            tokens.extend(code(end, &[]));
            return tokens;
        }
        for word in words {
            self.handlers.push(Handler { stage: word.to_string(), is_declared: false });
            let is_function = self.handler_source(&word) == HandlerSource::Function;
            let template = "let __handlers = (__handlers, { use disruptor_names::*; $0 $1 });";
            tokens.extend(word_if(is_function, &word, template));
        }
        let end = "let __handlers = (__handlers, { use disruptor_names::*; #[cfg(any())] () }).0;";
        tokens.extend(code(end, &[]));
        tokens
    }

    fn is_log_stage(&self, name: &Ident) -> bool {
        self.service.is_some() && is_log_stage(name)
    }

    fn handler_source(&self, name: &Ident) -> HandlerSource {
        let clause = self.body.clause(name);
        match &self.body.named {
            Some(named) if named.handler_fields.contains(name) => HandlerSource::Field,
            _ if self.is_log_stage(name) => HandlerSource::Clause,
            _ if clause
                .is_some_and(|clause| clause.handler.is_some() || clause.has_error || clause.is_polled()) =>
            {
                HandlerSource::Clause
            }
            _ => HandlerSource::Function,
        }
    }
}

/// Where a stage's handler comes from.
#[derive(Clone, Copy, PartialEq)]
enum HandlerSource {
    /// The stage's clause.
    Clause,
    /// A field of a named pipeline.
    Field,
    /// A function or variable with the stage's name.
    Function,
}

/// Generates a variable of the event type. `value` holds the tokens after `event:`, which have the form
/// `Type` or `Type = expression`.
fn slot(value: &[TokenTree]) -> TokenStream {
    let equals = find_punct(value, '=').unwrap_or(value.len());
    let kind = completed_type(&value[..equals]);
    let first = value.get(equals + 1..).map(|value| code("let _ = || $0;", &[&completed(value)]));
    code("let __slot = __words::slot::<$0>(); let __handlers = (); $1", &[&kind, &first])
}

/// Generates the value of a setting: `name: value;`.
fn setting(name: &Ident, value: &[TokenTree]) -> TokenStream {
    match name.to_string().as_str() {
        "event" => TokenStream::new(),
        "input" | "reply" => {
            let colon = find_punct(value, ':').unwrap_or(value.len());
            let (value, kind) = (&value[..colon], value.get(colon + 1..).map(type_statement));
            let mut fields = TokenStream::new();
            for field in value.iter().filter(|token| !matches!(token, TokenTree::Punct(_))) {
                fields.extend(code("let _ = &__slot.$0;", &[field]));
            }
            code("$0 let _ = &__slot.disruptor_method::<()>(); $1", &[&fields, &kind])
        }
        "clear" => statement("__words::changes(&*__slot, $0);", value),
        name => value_statement(name, value),
    }
}

fn is_chain(clause: &[TokenTree]) -> bool {
    clause.first().is_some_and(|first| is_punct(first, '<'))
}

fn is_name_of_pipeline(clause: &[TokenTree]) -> bool {
    match clause {
        [TokenTree::Ident(word), TokenTree::Ident(_) | TokenTree::Group(_), ..] => {
            *word == "pub" || *word == "struct"
        }
        _ => false,
    }
}

/// Collects the identifiers of a chain, including those in groups.
fn idents(tokens: &[TokenTree], found: &mut Vec<Ident>) {
    for token in tokens {
        match token {
            TokenTree::Ident(word) => found.push(word.clone()),
            TokenTree::Group(group) => idents(&Vec::from_iter(group.stream()), found),
            _ => {}
        }
    }
}

/// A disabled statement. It takes the place of the word in a list entry that has no word.
const HIDDEN: &str = "#[cfg(any())] ();";

/// Generates a block that imports one kind of keyword, such as `settings` or `options`, so that an editor
/// offers those keywords as completions.
fn entry(kind: &str, inside: &TokenStream) -> TokenStream {
    code("{ use __words::$0::*; $1 }", &[&Ident::new(kind, Span::call_site()), inside])
}

/// Returns an attribute that shows a word to the editor, or hides the word if it isn't recognized. Both
/// attributes have the same number of tokens.
fn visible_if(shown: bool) -> TokenStream {
    code(if shown { "#[cfg(all())]" } else { "#[cfg(any())]" }, &[])
}

/// Fills a template with the attribute that shows or hides a word, and with the word. A hidden word isn't
/// linked to the source.
fn word_if(shown: bool, word: &Ident, template: &str) -> TokenStream {
    let word = if shown { word.clone() } else { without_source(word) };
    code(template, &[&visible_if(shown), &word])
}

/// Returns the same name with a span outside the user's source, so that an editor doesn't link it to the word
/// that the user wrote.
fn without_source(name: &Ident) -> Ident {
    let mut name = name.clone();
    name.set_span(Span::call_site());
    name
}

/// Generates a statement with the value of a setting or an option.
fn value_statement(name: &str, value: &[TokenTree]) -> TokenStream {
    let scope = match name {
        "wait" | "producer_wait" => "waits",
        "on_error" => "policies",
        "producers" | "overflow" | "poll" | "cores" => name,
        "state" => return type_statement(value),
        _ => return statement("let _ = $0;", value),
    };
    if scope == "waits"
        && let Some(equals) = position(value, &|token| is_punct(token, '=') || is_punct(token, '|'))
        && is_punct(&value[equals], '=')
    {
        // `wait: Type = value`
        let kind = to_stream(&value[..equals]);
        let inside = code("let _ = None::<$0>; let _ = $1;", &[&kind, &completed(&value[equals + 1..])]);
        return entry(scope, &inside);
    }
    let inside = match value {
        [TokenTree::Ident(word), ..] if ["producers", "overflow", "poll"].contains(&scope) => {
            code("$0 $1;", &[&visible_if(is_word(scope, &word.to_string())), word])
        }
        _ if Expr::of(value).is_some_and(|value| value.is_closure()) => {
            statement("let _ = __disruptor::on_error($0);", value)
        }
        _ => statement("let _ = $0;", value),
    };
    entry(scope, &inside)
}

fn is_word(scope: &str, word: &str) -> bool {
    let table = match scope {
        "overflow" => settings::OVERFLOW_WORDS,
        "poll" => settings::POLL_WORDS,
        _ => return word == "single" || word == "multi",
    };
    table.iter().any(|(known, _)| *known == word)
}

/// Generates a statement with a type, which may be half typed.
fn type_statement(kind: &[TokenTree]) -> TokenStream {
    code("let _ = None::<$0>;", &[&completed_type(kind)])
}

/// Completes a half-typed type.
fn completed_type(written: &[TokenTree]) -> TokenStream {
    let kind = to_stream(written);
    match written.last() {
        None => code("_", &[]),
        // Complete `path::` with the made-up name `Type`. Editors don't report unknown types, so the user
        // sees no error.
        Some(last) if is_punct(last, ':') => code("$0 Type", &[&kind]),
        Some(_) => kind,
    }
}

/// Generates a statement from a template with this value.
fn statement(template: &str, value: &[TokenTree]) -> TokenStream {
    code(template, &[&completed(value)])
}

/// Appends placeholder tokens to a half-typed expression such as `order.`, so that it parses.
fn completed(value: &[TokenTree]) -> TokenStream {
    let tokens = to_stream(value);
    let rest = match value {
        [] => "__words::any()",
        [before @ .., TokenTree::Punct(last)] => {
            let is_joined = before.last().is_some_and(|before| is_joint(before, ".:"));
            match last.as_char() {
                '.' if !is_joined => "disruptor_method()",
                ':' => "disruptor_function()",
                '.' | '?' | '>' | ';' => "",
                _ => "__words::any()",
            }
        }
        _ => "",
    };
    code("$0 $1", &[&tokens, &code(rest, &[])])
}
