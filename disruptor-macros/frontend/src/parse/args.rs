//! Parses argument lists, which declare what a stage accesses and how its handler is called.

use disruptor_syntax::service::{Channel, ServiceStage};
use disruptor_syntax::{
    Arg, Expr, Location, Report, angle_step, field_name, integer, is_colon, is_group, is_punct,
    normalize_spacing, split_list, suggest, to_stream,
};
use disruptor_topology::{Access, Mode, Target};
use proc_macro2::{Delimiter, Group, Ident, Literal, Span, TokenTree};

const HELP: &str = "an argument is `&field`, `&mut field`, `&*` or `&mut *` (the whole event), \
                    `&[*]` or `&mut [*]` (the batch), `sequence`, `end_of_batch` or `replayed`";

/// Reads the list in parentheses. Returns `None` if it has an error.
pub(super) fn parse(list: &Group, stage: &mut ServiceStage, report: &mut Report) -> Option<Vec<Arg>> {
    let tokens = normalize_spacing(list.stream());
    let mut written = split_list(&tokens);
    // The list may end with a comma.
    written.pop_if(|last| last.is_empty());
    let (mut args, mut whole) = (vec![], true);
    for written in written {
        let Some(place) = Location::of(written) else {
            let text = "this argument list has an extra comma";
            report.error(list.span(), text, "leave out the comma");
            whole = false;
            continue;
        };
        if let ([TokenTree::Ident(target), ..], Some(kind)) = (written, Channel::type_in(written)) {
            whole &= channel(target, kind, args.len(), stage, report);
            args.push(Arg::Sequence);
            continue;
        }
        if let [TokenTree::Ident(word)] = written
            && let Some(position) = service_word(word, stage)
            && position.replace((args.len(), word.span())).is_some()
        {
            report.error(place, format!("`{word}` is in this list twice"), "leave one of them out");
            whole = false;
        }
        match arg(written, place, report) {
            Some(arg) => args.push(arg),
            None => whole = false,
        }
    }
    (whole && alone(&args, report) && once(&args, report)).then_some(args)
}

/// Adds `target: To<Service>` to the stage's channels. Returns false if it has an error.
fn channel(
    target: &Ident,
    kind: &[TokenTree],
    position: usize,
    stage: &mut ServiceStage,
    report: &mut Report,
) -> bool {
    let is_complete = is_whole(kind) && kind.last().is_some_and(|last| is_punct(last, '>'));
    let Some(kind) = Expr::of(kind).filter(|_| is_complete) else {
        let help = format!("write `{target}: To<WalletService>` for the declaration `struct Wallet;`");
        report.error(target.span(), format!("`{target}` needs the type of its service"), help);
        return false;
    };
    if stage.channels.iter().any(|known| known.target == *target) {
        report.error(target.span(), format!("`{target}` is in this list twice"), "leave one of them out");
        return false;
    }
    stage.channels.push(Channel { position, target: target.clone(), kind });
    true
}

/// Reads the `field` or `field: Type` after `->`.
pub(super) fn returned(written: &[TokenTree], arrow: Span, report: &mut Report) -> Option<Arg> {
    let place = Location::of(written).unwrap_or_else(|| arrow.into());
    let is_field = match written {
        [TokenTree::Ident(name)] => !name.to_string().starts_with(char::is_uppercase),
        [TokenTree::Literal(_)] => true,
        [TokenTree::Ident(_) | TokenTree::Literal(_), colon, ..] => is_colon(colon),
        _ => false,
    };
    if !is_field {
        let help = "name the field that gets the handler's value: `-> result`, or `-> field: Type`";
        report.error(place, "expected a field's name after `->`", help);
        return None;
    }
    access(written, Mode::Write, place, report)
}

/// Returns where the stage records the position of this word, if only a service has it.
fn service_word<'a>(word: &Ident, stage: &'a mut ServiceStage) -> Option<&'a mut Option<(usize, Span)>> {
    match word.to_string().as_str() {
        "context" => Some(&mut stage.context),
        "follow_up" => Some(&mut stage.follow_up),
        "effect_key" => Some(&mut stage.effect_key),
        _ => None,
    }
}

/// Reports a field that the list reads twice. If one of the two entries writes, the topology's check reports
/// it instead.
fn once(args: &[Arg], report: &mut Report) -> bool {
    let mut read = vec![];
    for arg in args {
        let Arg::Access { access, place, .. } = arg else { continue };
        let written = access.to_string();
        if access.writes() {
            continue;
        }
        if read.contains(&written) {
            report.error(*place, format!("`{written}` is in this list twice"), "leave one of them out");
            return false;
        }
        read.push(written);
    }
    true
}

fn arg(written: &[TokenTree], place: Location, report: &mut Report) -> Option<Arg> {
    match written {
        [ampersand, TokenTree::Ident(word), taken @ ..] if is_punct(ampersand, '&') && *word == "mut" => {
            access(taken, Mode::Write, place, report)
        }
        [ampersand, taken @ ..] if is_punct(ampersand, '&') => access(taken, Mode::Read, place, report),
        [TokenTree::Ident(word), rest @ ..] => match (word.to_string().as_str(), rest) {
            ("sequence" | "context" | "follow_up" | "effect_key", []) => Some(Arg::Sequence),
            ("end_of_batch", []) => Some(Arg::EndOfBatch),
            ("replayed", []) => Some(Arg::Replayed),
            (
                "sequence" | "end_of_batch" | "replayed" | "context" | "follow_up" | "effect_key",
                [next, ..],
            ) => next_argument(next, report),
            (other, _) => {
                if other == "mut" {
                    let field = rest.first().map_or("field".to_owned(), ToString::to_string);
                    let help = format!("write `&mut {field}`");
                    report.error(place, "`mut` needs an `&` before it", help);
                    return None;
                }
                let words = ["sequence", "end_of_batch", "replayed", "context", "follow_up", "effect_key"];
                let meant = match suggest::closest(other, &words) {
                    Some(guess) => format!("did you mean `{guess}`?"),
                    None => format!("write `&{other}` to read the field, or `&mut {other}` to write it;"),
                };
                let text = format!("expected an argument, found `{other}`");
                report.error(word.span(), text, format!("{meant} {HELP}"));
                None
            }
        },
        _ => {
            report.error(place, "this is not an argument of a handler", HELP);
            None
        }
    }
}

/// Returns true if the angle brackets are balanced, so that the tokens are just one type.
fn is_whole(kind: &[TokenTree]) -> bool {
    let mut depth = 0_i32;
    for at in 0..kind.len() {
        depth += angle_step(kind, at);
        if depth < 0 {
            return false;
        }
    }
    depth == 0
}

/// Returns the name of a tuple's field. It normalizes an index such as `0x1`, so that a shard's key and the
/// argument list use the same name for the field.
pub(super) fn field_number(literal: &Literal, help: &str, report: &mut Report) -> Option<String> {
    match integer(&literal.to_string()) {
        Some((number, "")) => return Some(number.to_string()),
        Some((number, _)) => {
            report.error(literal.span(), "a field's number can't have a suffix", format!("write `{number}`"))
        }
        None => report.error(literal.span(), format!("expected a field, found `{literal}`"), help),
    }
    None
}

/// Reads what follows `&` or `&mut`.
fn access(taken: &[TokenTree], mode: Mode, place: Location, report: &mut Report) -> Option<Arg> {
    let (target, field, rest) = match taken {
        [] => {
            report.error(place, "a field's name is missing", HELP);
            return None;
        }
        [star, rest @ ..] if is_punct(star, '*') => (Target::Event, None, rest),
        [TokenTree::Group(batch), rest @ ..] if batch.delimiter() == Delimiter::Bracket => {
            if batch.stream().to_string() != "*" {
                report.error(
                    batch.span(),
                    "this is not a field's name",
                    "write `&[*]` or `&mut [*]` for the whole batch, or a field without brackets",
                );
                return None;
            }
            (Target::Batch, None, rest)
        }
        // `r#x` and `x` are the same field.
        [field @ TokenTree::Ident(_), rest @ ..] => (Target::Field(field_name(field)), Some(field), rest),
        [field @ TokenTree::Literal(literal), rest @ ..] => {
            (Target::Field(field_number(literal, HELP, report)?), Some(field), rest)
        }
        [other, ..] if is_punct(other, '&') => {
            let field = taken.last().filter(|last| matches!(last, TokenTree::Ident(_)));
            let help = format!("write `&{}`", field.map_or("field".to_owned(), ToString::to_string));
            report.error(place, "one `&` is enough: the handler gets a reference", help);
            return None;
        }
        [other, ..] => {
            report.error(other.span(), format!("expected a field, found `{other}`"), HELP);
            return None;
        }
    };
    match rest {
        [] => Some(Arg::Access { access: Access { target, mode }, field: field.cloned(), kind: None, place }),
        [colon, kind @ ..] if is_punct(colon, ':') && field.is_some() => {
            if kind.is_empty() {
                report.error(
                    colon.span(),
                    "the field's type is missing",
                    "write it after the `:`, or leave the `:` out",
                );
                return None;
            }
            if !is_whole(kind) {
                let help = "write a `>` for each `<`, and nothing after the type";
                report.error(
                    Location::of(kind).unwrap_or(place),
                    "the angle brackets of this type don't match",
                    help,
                );
                return None;
            }
            let kind = to_stream(kind);
            Some(Arg::Access {
                access: Access { target, mode },
                field: field.cloned(),
                kind: Some(kind),
                place,
            })
        }
        [next, ..] if is_punct(next, '.') || is_group(next, Delimiter::Bracket) => {
            let whole = match field {
                Some(field) => format!("{}{field}", if mode == Mode::Read { "&" } else { "&mut " }),
                None => Access { target, mode }.to_string(),
            };
            let help = format!("list `{whole}`, and use its part in the handler");
            report.error(
                Location::of(rest).unwrap_or(place),
                "an argument list can't name part of a field",
                help,
            );
            None
        }
        [next, ..] => next_argument(next, report),
    }
}

fn next_argument(next: &TokenTree, report: &mut Report) -> Option<Arg> {
    report.error(next.span(), format!("expected `,` before `{next}`"), "separate arguments with `,`");
    None
}

/// If the argument list takes the whole batch (`&[*]`), reports any other access to the event in the same
/// list.
fn alone(args: &[Arg], report: &mut Report) -> bool {
    let is_batch = |arg: &Arg| arg.takes(&Target::Batch);
    let Some(batch) = args.iter().position(is_batch) else { return true };
    let is_single = |arg: &&Arg| matches!(arg, Arg::Access { .. }) && !is_batch(arg);
    let again = args[batch + 1..].iter().find(|arg| is_batch(arg));
    let extra = again.or_else(|| args.iter().find(is_single));
    let Some(Arg::Access { place, access, .. }) = extra else { return true };
    let text = format!("a stage that takes the whole batch can't also take `{access}`");
    report.error(
        *place,
        text,
        "read it from the events in the slice, or remove the batch from the argument list",
    );
    false
}
