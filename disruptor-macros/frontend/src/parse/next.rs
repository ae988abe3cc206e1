//! Finds where the next clause begins when a clause ends with a `,` or lacks its `;`.

use disruptor_syntax::service::split_returned;
use disruptor_syntax::settings::{self, SETTINGS};
use disruptor_syntax::{Report, find, is_colon, is_group, is_joint, is_punct, is_type, position};
use disruptor_topology::parse::is_reserved;
use proc_macro2::{Delimiter, Ident, TokenTree};

use super::expression::is_expression;
use super::punctuation::{is_operator, is_path};

/// Checks whether this clause runs into the next clause, and reports the missing `;`. Returns where this
/// clause ends and where the next clause begins.
pub(super) fn clause(clause: &[TokenTree], report: &mut Report) -> Option<(usize, usize)> {
    let [TokenTree::Ident(name), sign, ..] = clause else { return None };
    // If a lone word is followed by another clause, the user is probably still typing it. Report it as
    // incomplete.
    if settings::find(SETTINGS, &name.to_string()).is_none()
        && !is_keyword(name)
        && (matches!(sign, TokenTree::Ident(_)) && clause.len() > 2 && is_lone(clause, 2, ':')
            || is_stage(clause, 1, false))
    {
        let written = name.to_string();
        let setting = SETTINGS.iter().find(|row| row.name.starts_with(&written));
        let help = match setting {
            Some(row) => format!("write a whole setting or stage, such as `{}`", row.example),
            None => format!("write a whole setting or stage, such as `{name} = handler;`"),
        };
        report.error(name.span(), format!("`{name}` is incomplete"), help);
        return Some((0, 1));
    }
    // The `:` in `name(list) -> field: Type` begins no value.
    let returned = split_returned(&clause[2..]).filter(|_| matches!(sign, TokenTree::Group(_)));
    let from = returned.map_or(1, |(_, rest)| clause.len() - rest.len());
    // The clause's value begins after the first `:` or `=`. Search it for the start of another clause, but
    // skip closure parameters, because a parameter may have the name of a setting.
    let value = find(from..clause.len(), &|at| is_lone(clause, at, ':') || is_lone(clause, at, '='))? + 1;
    if is_expression(&clause[value..], is_punct(sign, ':') && has_type(name)) {
        return None;
    }
    let is_event = is_punct(sign, ':') && *name == "event";
    // In `input: name: String`, `name` is a field of the event. Don't mistake it for the start of the setting
    // `name`.
    let is_field = |at: usize| at == value && is_punct(sign, ':') && (*name == "input" || *name == "reply");
    let is_next = |at: usize| {
        is_setting(clause, at) && !is_field(at)
            || at > value && begins(clause, at, is_event)
            || is_stage(clause, at, true)
    };
    let (next, behind_bars) = first(clause, value, &is_next);
    let next = match next {
        // Search for the `=` of another clause only if the value isn't a closure, because a closure's body
        // may contain assignments.
        None if behind_bars.is_none() => {
            // A named pipeline can have `wait: Type = value`.
            let is_typed = is_punct(sign, ':')
                && name.to_string().ends_with("wait")
                && find(value..clause.len(), &|at| is_lone(clause, at, '='))
                    .is_some_and(|at| is_type(&clause[value..at]));
            stage(clause, value, is_event || is_typed)
        }
        // Valid code never contains `x = y.field = z`. The user must have stopped typing after `y.`, so
        // `field = z` is the next clause.
        None => behind_bars.and_then(|from| {
            let first = find(from..clause.len(), &|at| is_lone(clause, at, '='))?;
            find(first + 2..clause.len(), &|at| is_punct(&clause[at - 1], '.') && is_stage(clause, at, false))
        }),
        next => next,
    }?;
    let before = &clause[next - 1];
    if is_punct(before, ',') {
        let text = format!("`{name}` must end with `;`, not `,`");
        report.error(before.span(), text, "write `;` instead of `,`");
        return Some((next - 1, next));
    }
    // An unfinished value is reported separately.
    if is_operator(before) {
        return Some((next, next));
    }
    let help = format!("put `;` before `{}`", clause[next]);
    report.error(clause[next].span(), format!("`{name}` must end with `;`"), help);
    Some((next, next))
}

/// Returns true for the settings that can be written as `Type = value`.
fn has_type(setting: &Ident) -> bool {
    *setting == "event" || setting.to_string().ends_with("wait")
}

/// Finds the first position for which `is` returns true, skipping the parameters of a closure. Returns that
/// position, and the end of the parameters if any were skipped. Tokens after the match aren't examined,
/// because thousands of clauses may follow.
fn first(clause: &[TokenTree], from: usize, is: &dyn Fn(usize) -> bool) -> (Option<usize>, Option<usize>) {
    let is_bar = |at: usize| is_punct(&clause[at], '|');
    let found = find(from..clause.len(), &|at| is_bar(at) || is(at));
    match found.filter(|at| is_bar(*at)) {
        None => (found, None),
        Some(open) => {
            let behind = find(open + 1..clause.len(), &is_bar).unwrap_or(open) + 1;
            (find(behind..clause.len(), is), Some(behind))
        }
    }
}

/// Returns true for a character that isn't part of a longer operator.
fn is_lone(clause: &[TokenTree], at: usize, character: char) -> bool {
    is_punct(&clause[at], character) && !is_path(&clause[at]) && !is_path(&clause[at - 1])
}

/// Returns true at a setting, such as `ring:`.
fn is_setting(clause: &[TokenTree], at: usize) -> bool {
    let [TokenTree::Ident(name), colon, rest @ ..] = &clause[at..] else { return false };
    // `reply:` can also be a loop label or a closure parameter. Treat it as the setting only in the form
    // `reply: field: Type`.
    let has_field = matches!(rest, [_, second, ..] if is_colon(second));
    is_colon(colon)
        && settings::find(SETTINGS, &name.to_string()).is_some()
        && (*name != "reply" || has_field)
}

/// Returns true if the next tokens are `name(list) { options } =`.
fn is_stage(clause: &[TokenTree], at: usize, needs_list: bool) -> bool {
    let is_list = |token| is_group(token, Delimiter::Parenthesis);
    let [TokenTree::Ident(name), rest @ ..] = &clause[at..] else { return false };
    if is_keyword(name) || needs_list && !rest.first().is_some_and(is_list) {
        return false;
    }
    let behind = position(rest, &|token| !matches!(token, TokenTree::Group(_)));
    behind.is_some_and(|behind| is_lone(clause, at + 1 + behind, '=') && !is_joint(&rest[behind], "="))
}

/// Returns true if the name at `at` must begin a new clause. That is the case if the name can't continue the
/// preceding expression or type, or if it follows a comma and is itself followed by `=`.
fn begins(clause: &[TokenTree], at: usize, is_event: bool) -> bool {
    let TokenTree::Ident(name) = &clause[at] else { return false };
    if is_keyword(name) {
        return false;
    }
    match &clause[at - 1] {
        TokenTree::Group(_) | TokenTree::Literal(_) => true,
        // A name after another name begins a new clause, unless it follows a keyword or a label, as in `break
        // 'outer value`.
        TokenTree::Ident(before) => !is_keyword(before) && !is_punct(&clause[at - 2], '\''),
        TokenTree::Punct(before) if before.as_char() == '>' => is_event && !is_joint(&clause[at - 2], "-"),
        TokenTree::Punct(before) => {
            let behind = position(&clause[at + 1..], &|token| !matches!(token, TokenTree::Group(_)));
            before.as_char() == ',' && behind.is_some_and(|behind| is_lone(clause, at + 1 + behind, '='))
        }
    }
}

/// Finds an `=` that must belong to the next clause, and returns the position of the stage name before it.
fn stage(clause: &[TokenTree], value: usize, is_event: bool) -> Option<usize> {
    let is_equals = |at: usize| is_lone(clause, at, '=');
    let mut equals = find(value..clause.len(), &is_equals)?;
    if is_event {
        equals = find(equals + 1..clause.len(), &is_equals)?;
    }
    (value + 1..equals).rev().find(|at| matches!(clause[*at], TokenTree::Ident(_)))
}

pub(super) fn is_keyword(name: &Ident) -> bool {
    is_reserved(&name.to_string())
}
