//! Reads the options of a stage: `{ core: 2, batch: 512 }`.

use disruptor_syntax::settings::{Key, OPTIONS, POLL_WORDS};
use disruptor_syntax::{
    Expr, KeyField, Location, Options, Report, ShardKey, field_name, find_punct, is_punct, normalize_spacing,
    option_end, split_list, suggest, to_stream,
};
use proc_macro2::{Delimiter, Group, Ident, TokenTree};

use super::args;
use super::values::{known, once, twice, written, written_names};

/// Reads the list in braces.
pub(super) fn parse(list: &Group, options: &mut Options, unused_exprs: &mut Vec<Expr>, report: &mut Report) {
    let tokens = normalize_spacing(list.stream());
    let written_names = written_names(&tokens);
    if let Some(semicolon) = find_punct(&tokens, ';') {
        report.error(
            tokens[semicolon].span(),
            "options must be separated by `,`, not `;`",
            "write `,` between them: `{ core: 2, batch: 512 }`",
        );
    }
    let mut rest = &tokens[..];
    while !rest.is_empty() {
        let (written_option, after) = rest.split_at(option_end(rest));
        rest = after.get(1..).unwrap_or_default();
        if !written_option.is_empty() {
            option(written_option, &written_names, options, unused_exprs, report);
        }
    }
}

/// Reads an option: `name: value`.
fn option(
    tokens: &[TokenTree],
    written_names: &[String],
    options: &mut Options,
    unused_exprs: &mut Vec<Expr>,
    report: &mut Report,
) {
    if let [TokenTree::Ident(name), rest @ ..] = tokens
        && kind(name, rest, options, report)
    {
        return;
    }
    let [TokenTree::Ident(name), colon, value @ ..] = tokens else {
        let guess = suggest::closest(&tokens[0].to_string(), &["effect", "state"]);
        let help = match guess {
            Some("effect") => "did you mean `effect`?",
            Some(_) => "did you mean `state: YourType`?",
            None => "write options as `name: value`, separated by commas",
        };
        report.error(tokens[0].span(), "this is not an option of a stage", help);
        return;
    };
    if !is_punct(colon, ':') {
        report.error(
            colon.span(),
            format!("`:` is missing after `{name}`"),
            "write options as `name: value`",
        );
        return;
    }
    let Some(row) = known(OPTIONS, "option", name, written_names, report) else {
        return;
    };
    let Some(value) = written(name, row, value, report) else { return };
    let place = match row.key {
        Key::Core => &mut options.core,
        Key::Wait => &mut options.wait,
        Key::Batch => &mut options.batch,
        Key::OnError => &mut options.on_error,
        Key::Name => &mut options.name,
        Key::Start => &mut options.start,
        Key::Stop => &mut options.stop,
        Key::Timeout => &mut options.timeout,
        Key::Poll if row.name == "state" => &mut options.state,
        // Only a misspelling of `effect` gets here, and it has already been reported.
        Key::Poll if row.name == "effect" => return options.effect = Some(name.span()),
        Key::Poll => {
            if options.poll.is_some() {
                twice(name, report);
            } else {
                options.poll = Some(on_drop(&value, report));
            }
            return;
        }
        Key::Shard => {
            if options.shard.is_some() {
                twice(name, report);
                unused_exprs.push(value);
            } else {
                options.shard = key(value, report);
            }
            return;
        }
        // These keys are pipeline settings. They never occur here, because they aren't in the table of stage
        // options.
        Key::Event
        | Key::Ring
        | Key::Producers
        | Key::ProducerWait
        | Key::Overflow
        | Key::Input
        | Key::Cores
        | Key::Threads
        | Key::Priority
        | Key::HugePages
        | Key::StackSize
        | Key::Latency
        | Key::Clear
        | Key::Partition => return,
    };
    once(place, Some(value), name, unused_exprs, report);
}

/// Reads `effect`, which has no value, and reports a `state` without a type. Returns false for any other
/// option.
fn kind(name: &Ident, rest: &[TokenTree], options: &mut Options, report: &mut Report) -> bool {
    if *name == "effect" {
        if let Some(value) = Location::of(rest) {
            report.error(value, "the option `effect` has no value", "write `{ effect }`");
        }
        if options.effect.replace(name.span()).is_some() {
            twice(name, report);
        }
        return true;
    }
    let lacks_type = *name == "state" && rest.iter().all(|token| is_punct(token, ':'));
    if lacks_type {
        report.error(name.span(), "`state` needs the type of the state", "write `{ state: YourType }`");
        // The stage still counts as a stateful stage, which avoids follow-on errors.
        options.state = Expr::of(&[Ident::new("_", name.span()).into()]);
    }
    lacks_type
}

/// Parses the value of the option `poll`, and returns the name of the matching `OnDrop` variant. After an
/// error, returns `Release`, so that later checks still treat the stage as polled.
fn on_drop(value: &Expr, report: &mut Report) -> &'static str {
    let written = value.tokens.to_string();
    let mut words = vec![];
    for (word, rule) in POLL_WORDS {
        if *word == written {
            return rule;
        }
        words.push(*word);
    }
    let guess = suggest::closest(&written, &words).map(|guess| format!("did you mean `{guess}`? "));
    let help = format!(
        "{}write `poll: release` (when its poller is dropped, the pipeline continues without it) or \
         `poll: end` (it ends)",
        guess.unwrap_or_default()
    );
    report.error(
        value.place(),
        format!("the option `poll` must be `release` or `end`, not `{written}`"),
        help,
    );
    POLL_WORDS[0].1
}

/// Reads the key of a shard: `&field`, a tuple of those, or a function of the event. Returns `None` if a
/// field isn't valid.
fn key(value: Expr, report: &mut Report) -> Option<ShardKey> {
    let mut tokens = value.trees();
    if let [TokenTree::Group(tuple)] = &tokens[..]
        && tuple.delimiter() == Delimiter::Parenthesis
    {
        tokens = normalize_spacing(tuple.stream());
    }
    if !tokens.first().is_some_and(|first| is_punct(first, '&')) {
        return Some(ShardKey::Event(value));
    }
    let mut fields = vec![];
    for written in split_list(&tokens).into_iter().filter(|written| !written.is_empty()) {
        fields.push(key_field(written, report)?);
    }
    Some(ShardKey::Fields(fields))
}

/// Reads `&field` or `&field.inner`.
fn key_field(written: &[TokenTree], report: &mut Report) -> Option<KeyField> {
    let is_name = |token: &TokenTree| matches!(token, TokenTree::Ident(_) | TokenTree::Literal(_));
    let is_step = |step: &[TokenTree]| matches!(step, [dot, name] if is_punct(dot, '.') && is_name(name));
    let help = "write `&field`, `&field.inner`, a tuple of those, or a function of the event";
    let (field, inner) = match written {
        [and, field, inner @ ..] if is_punct(and, '&') && is_name(field) && inner.chunks(2).all(is_step) => {
            (field, inner)
        }
        _ => {
            report.error(Location::of(written)?, "this key is not a field", help);
            return None;
        }
    };
    let name = match field {
        TokenTree::Literal(literal) => args::field_number(literal, help, report)?,
        field => field_name(field),
    };
    Some(KeyField { field: field.clone(), name, inner: to_stream(inner) })
}
