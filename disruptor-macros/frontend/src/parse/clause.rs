//! Reads clauses: settings and stages.

use disruptor_syntax::service::{Service, ServiceStage, split_returned};
use disruptor_syntax::settings::{self, Key, SETTINGS};
use disruptor_syntax::{
    Arg, Body, Expr, Location, Report, Settings, StageClause, is_colon, is_punct, position, split_list,
    suggest,
};
use proc_macro2::{Delimiter, Ident, TokenTree};

use super::punctuation::is_path;
use super::values::{finished, known, once, twice, written};
use super::{args, chain, event, named, next, options};

/// Reads a clause, without its `;`, into the body. `written_names` has the names of all settings in the body.
pub(super) fn parse(
    tokens: &[TokenTree],
    written_names: &[String],
    body: &mut Body,
    service: &mut Service,
    report: &mut Report,
) {
    // If a `;` is missing, these tokens contain several clauses. Split them, and parse them from last to
    // first. This uses a loop instead of recursion, because there may be thousands of clauses.
    let (mut clauses, mut rest) = (vec![], tokens);
    while let Some((end, next)) = next::clause(rest, report) {
        clauses.push(&rest[..end]);
        rest = &rest[next..];
    }
    one(rest, written_names, body, service, report);
    while let Some(clause) = clauses.pop() {
        one(clause, written_names, body, service, report);
    }
}

fn one(
    tokens: &[TokenTree],
    written_names: &[String],
    body: &mut Body,
    service: &mut Service,
    report: &mut Report,
) {
    match tokens {
        // An extra `;` does no harm.
        [] => {}
        _ if chain::is_outside(tokens) => body.unordered_stages.extend(chain::outside(tokens, report)),
        tokens if named::begins(tokens) => named::parse(tokens, body, report),
        [TokenTree::Ident(name), colon, value @ ..] if is_colon(colon) => {
            setting(name, value, written_names, body, service, report);
        }
        [TokenTree::Ident(name), rest @ ..] => stage(name, rest, body, service, report),
        [other, ..] => {
            let help = "write a setting (`ring: 1024;`), a stage (`risk(&order) = check;`) or a chain \
                        (`< a -> b >`)";
            report.error(
                other.span(),
                format!("expected a setting, a stage or a chain, found `{other}`"),
                help,
            );
        }
    }
}

/// Reads `name: value`.
pub(crate) fn setting(
    name: &Ident,
    value: &[TokenTree],
    written_names: &[String],
    body: &mut Body,
    service: &mut Service,
    report: &mut Report,
) {
    let Some(row) = known(SETTINGS, "setting", name, written_names, report) else {
        return;
    };
    let value = written(name, row, value, report);
    if matches!(row.key, Key::Producers | Key::Overflow | Key::OnError) {
        service.unsupported.push(Ident::new(row.name, name.span()));
    }
    let settings = &mut body.settings;
    let place = match row.key {
        Key::Event => {
            let event = value.as_ref().and_then(|value| event::parse(value, report));
            settings.event_has_error |= event.is_none();
            if settings.event.is_some() {
                twice(name, report);
                body.unused_exprs.extend(event.and_then(|event| event.value));
            } else {
                settings.event = event;
            }
            return;
        }
        Key::Input if row.name == "reply" => return reply(name, value.as_ref(), service, report),
        Key::Input => {
            if let Some(value) = value {
                let input = match typed_field(&value) {
                    Some((field, kind)) => {
                        settings.input_type = Some(kind);
                        vec![field]
                    }
                    None => input(&value, report),
                };
                if settings.input.is_some() {
                    twice(name, report);
                }
                settings.input.get_or_insert_default().extend(input);
            }
            return;
        }
        Key::Producers => {
            if settings.producers_given {
                twice(name, report);
            } else if let Some(value) = value {
                producers(&value, settings, report);
            }
            settings.producers_given = true;
            return;
        }
        Key::Overflow => {
            if settings.overflow_given {
                twice(name, report);
            } else if let Some(value) = value {
                settings.overflow = overflow(&value, report);
            }
            settings.overflow_given = true;
            return;
        }
        Key::Ring => &mut settings.ring,
        Key::Wait => &mut settings.wait,
        Key::ProducerWait => &mut settings.producer_wait,
        Key::OnError => &mut settings.on_error,
        Key::Name => &mut settings.name,
        Key::Cores => &mut settings.cores,
        Key::Threads => &mut settings.threads,
        Key::Priority => &mut settings.priority,
        Key::HugePages => &mut settings.huge_pages,
        Key::StackSize => &mut settings.stack_size,
        Key::Latency => &mut settings.latency,
        Key::Partition => &mut service.partition,
        Key::Clear => {
            if settings.clear.is_some() {
                twice(name, report);
                body.unused_exprs.extend(value);
            } else {
                settings.clear = value.map(|value| (name.clone(), value));
            }
            return;
        }
        Key::Core | Key::Batch | Key::Shard | Key::Start | Key::Stop | Key::Timeout | Key::Poll => return,
    };
    once(place, value, name, &mut body.unused_exprs, report);
}

fn producers(value: &Expr, settings: &mut Settings, report: &mut Report) {
    match value.tokens.to_string().as_str() {
        "single" => settings.multi = false,
        "multi" => settings.multi = true,
        other => {
            let text = format!("the setting `producers` must be `single` or `multi`, not `{other}`");
            report.error(value.span, text, "write `producers: single;` or `producers: multi;`");
        }
    }
}

/// Returns the name that the overflow rule has in the runtime.
fn overflow(value: &Expr, report: &mut Report) -> Option<&'static str> {
    let written = value.tokens.to_string();
    let mut words = vec![];
    for (word, rule) in settings::OVERFLOW_WORDS {
        if *word == written {
            return Some(rule);
        }
        words.push(*word);
    }
    let all = "write `overflow: block;`, `overflow: error;` or `overflow: drop_newest;`";
    let help = match suggest::closest(&written, &words) {
        // Don't suggest the most similar word, `drop_newest`, as a spelling fix, because it means the
        // opposite.
        _ if written == "drop_oldest" => {
            format!(
                "stages may already be reading the older events, so only the newest event can be \
                 dropped: {all}"
            )
        }
        Some(guess) => format!("did you mean `{guess}`? {all}"),
        None => format!("{all}; to choose the rule at run time, call `pipeline.overflow(rule)`"),
    };
    report.error(value.place(), format!("`{written}` is not an overflow rule"), help);
    None
}

/// Reads the value of `reply`.
fn reply(name: &Ident, value: Option<&Expr>, service: &mut Service, report: &mut Report) {
    let typed = value.and_then(typed_field);
    if let (Some(value), None) = (value, &typed) {
        let written = value.tokens.to_string();
        let is_field = !written.contains(' ') && written.starts_with(char::is_lowercase);
        let help = format!("write `reply: {}: YourType;`", if is_field { &written } else { "field" });
        report.error(value.place(), "`reply` needs one field and its type", help);
    }
    if service.reply_span.is_some() {
        twice(name, report);
    } else {
        (service.reply_span, service.reply) = (Some(name.span()), typed);
    }
}

/// Reads `field: Type`. Returns `None` for anything else, such as several fields.
fn typed_field(value: &Expr) -> Option<(TokenTree, Expr)> {
    let tokens = value.trees();
    match split_list(&tokens)[..] {
        [[field @ (TokenTree::Ident(_) | TokenTree::Literal(_)), colon, kind @ ..]] if is_colon(colon) => {
            Some((field.clone(), Expr::of(kind)?))
        }
        _ => None,
    }
}

/// Reads the fields of `input`: `raw, account`.
fn input(value: &Expr, report: &mut Report) -> Vec<TokenTree> {
    let tokens = value.trees();
    let mut fields = vec![];
    for written in split_list(&tokens) {
        match written {
            [] => {}
            [field @ TokenTree::Ident(_), colon, _, ..] if is_colon(colon) => {
                let help = "leave the types out, or name one field: `input: raw: Vec<u8>;`";
                report.error(colon.span(), "a list of several fields can't have types", help);
                fields.push(field.clone());
            }
            [field @ (TokenTree::Ident(_) | TokenTree::Literal(_))] => fields.push(field.clone()),
            _ => {
                let place = Location::of(written).unwrap_or_else(|| value.span.into());
                let help = "list the names of fields, separated by commas: `input: raw, account;`";
                report.error(place, "this is not a field's name", help);
                // Add the field that the user probably meant, so that later checks don't report it as missing
                // from `input`.
                if let Some(field) = written.iter().rfind(|token| matches!(token, TokenTree::Ident(_))) {
                    fields.push(field.clone());
                }
            }
        }
    }
    fields
}

/// Reads a stage: `name(list) -> field { options } = handler`.
fn stage(name: &Ident, mut rest: &[TokenTree], body: &mut Body, service: &mut Service, report: &mut Report) {
    let (mut clause, mut stage) = (StageClause::new(name.clone()), ServiceStage::default());
    if let [TokenTree::Group(list), after @ ..] = rest
        && list.delimiter() == Delimiter::Parenthesis
    {
        rest = after;
        clause.list = Some(list.span());
        clause.args = args::parse(list, &mut stage, report);
        if let Some((field, after)) = split_returned(rest) {
            let arrow = rest[0].span();
            let listed = clause.args.take().zip(args::returned(field, arrow, report));
            clause.args = listed.map(|(args, returned)| args.into_iter().chain([returned]).collect());
            (clause.returns, rest) = (clause.args.as_ref().map(|_| arrow), after);
        }
        clause.has_error = clause.args.is_none();
    }
    if let [TokenTree::Group(list), after @ ..] = rest
        && list.delimiter() == Delimiter::Brace
    {
        rest = after;
        options::parse(list, &mut clause.options, &mut body.unused_exprs, report);
    }
    match rest {
        [] => {}
        [equals, value @ ..] if is_punct(equals, '=') && !is_path(equals) => {
            clause.handler = Expr::of(value);
            if clause.handler.is_none() {
                let help = format!("write `{name} = handler;`, or leave out the `=`");
                report.error(equals.span(), format!("stage `{name}` has no handler after its `=`"), help);
            }
            clause.handler = clause.handler.filter(|handler| finished(handler, report));
            clause.has_error |= clause.handler.is_none();
        }
        [arrow, ..] if split_returned(rest).is_some() => {
            let help = format!("write `{name}(&field) -> result {{ option: value }} = handler;`");
            report.error(
                arrow.span(),
                format!("the `->` of stage `{name}` must come right after its list"),
                help,
            );
            clause.has_error = true;
        }
        _ => {
            clause.has_error = true;
            clause.handler = misplaced(name, rest, report);
        }
    }
    let keyword = next::is_keyword(name);
    if keyword || body.clause(name).is_some() {
        if keyword {
            let text = format!("`{name}` is a keyword and can't be a stage's name");
            report.error(name.span(), text, format!("write another name, such as `{name}_stage`"));
        } else {
            let help = "give one of them another name; to use a stage in several places, repeat its name in \
                        the chains";
            report.error(name.span(), format!("stage `{name}` is defined twice"), help);
        }
        for option in clause.options.written() {
            body.unused_exprs.extend(option.value.cloned());
        }
        body.unused_exprs.extend(clause.handler);
    } else {
        if let (Some(args), Some(_)) = (&mut clause.args, &clause.options.state) {
            args.insert(0, Arg::State);
        }
        if stage.word().is_some() {
            service.stages.push((name.clone(), stage));
        }
        body.stages.push(clause);
    }
}

/// Reports tokens that can't follow the name, list and options of a stage. Returns the handler if it can be
/// found.
fn misplaced(name: &Ident, rest: &[TokenTree], report: &mut Report) -> Option<Expr> {
    let shape = "write a stage as `name(&field, &mut field) { option: value } = handler;`, where only the \
                 name is required";
    let is_sign =
        |token: &TokenTree| matches!(token, TokenTree::Punct(punct) if "=-:>~".contains(punct.as_char()));
    let (sign, value) = rest.split_at(position(rest, &|token| !is_sign(token)).unwrap_or(rest.len()));
    let spelt: String = sign.iter().map(ToString::to_string).collect();
    let (place, text, help) = match (Location::of(sign), value) {
        (Some(place), _) => {
            let text = format!("unexpected `{spelt}` in stage `{name}`");
            (place, text, "write `=` before the handler".to_owned())
        }
        (None, [TokenTree::Group(list), ..]) if list.delimiter() == Delimiter::Parenthesis => {
            let text = format!("the list of stage `{name}` must come right after its name");
            let help =
                format!("write one list, after the name: `{name}{list} {{ option: value }} = handler;`");
            (list.span().into(), text, help)
        }
        (None, [other, ..]) => {
            let text = format!("unexpected `{other}` in stage `{name}`");
            let help = match other {
                TokenTree::Ident(_) => format!("put `=` before the handler, `= {other}`: {shape}"),
                _ => shape.to_owned(),
            };
            (other.span().into(), text, help)
        }
        (None, []) => return None,
    };
    report.error(place, text, help);
    Expr::of(value).filter(|_| !sign.is_empty())
}
