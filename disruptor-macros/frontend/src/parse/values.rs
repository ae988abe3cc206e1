//! Checks the names and values of settings and options, which share the form `name: value`.

use disruptor_syntax::settings::{self, Row};
use disruptor_syntax::{Expr, Report, bars, is_colon, is_punct, suggest};
use proc_macro2::{Ident, TokenTree};

use super::punctuation::is_operator;

/// Returns the names in a list of `name: value`.
pub(super) fn written_names(tokens: &[TokenTree]) -> Vec<String> {
    let mut written_names = vec![];
    for pair in tokens.windows(2) {
        if let [TokenTree::Ident(name), colon] = pair
            && is_colon(colon)
        {
            written_names.push(name.to_string());
        }
    }
    written_names
}

/// Returns the table row for a name. For an unknown name, reports an error and returns the row of the closest
/// name that isn't used elsewhere.
pub(super) fn known(
    table: &'static [Row],
    what: &str,
    name: &Ident,
    written_names: &[String],
    report: &mut Report,
) -> Option<&'static Row> {
    let written = name.to_string();
    if let Some(row) = settings::find(table, &written) {
        return Some(row);
    }
    let mut free: Vec<_> = table.iter().map(|row| row.name).collect();
    free.retain(|name| !written_names.iter().any(|other| other == name));
    let guess = suggest::closest(&written, &free);
    let suggestion = guess.map_or(String::new(), |guess| format!("did you mean `{guess}`? "));
    let help = format!("{suggestion}the {what}s are {}", settings::names(table));
    report.error(name.span(), format!("there is no {what} `{written}`"), help);
    settings::find(table, guess?)
}

/// Returns the value of a setting or option, or reports an error that shows how to write it.
pub(super) fn written(name: &Ident, row: &Row, value: &[TokenTree], report: &mut Report) -> Option<Expr> {
    let value = Expr::of(value);
    if value.is_none() {
        let Row { doc, example, default, .. } = row;
        let help = format!("write `{example}` ({doc}), or leave it out: the default is {default}");
        report.error(name.span(), format!("`{name}` has no value"), help);
    }
    value.filter(|value| finished(value, report))
}

/// Reports an error and returns false if an expression ends with an operator. Without this check, rustc would
/// report the error at the end of the expansion, not at the operator.
pub(super) fn finished(value: &Expr, report: &mut Report) -> bool {
    let tokens = value.trees();
    let [before @ .., last] = &tokens[..] else { return true };
    let range = is_punct(last, '.') && before.last().is_some_and(|before| is_punct(before, '.'));
    let text = match () {
        () if is_punct(last, '|') && bars(before).is_none() => "this closure has no body",
        () if is_operator(last) && !range => "this expression ends with an operator",
        () => return true,
    };
    report.error(last.span(), text, "write the missing part after it");
    false
}

/// Stores a value, or reports a duplicate.
pub(super) fn once(
    place: &mut Option<Expr>,
    value: Option<Expr>,
    name: &Ident,
    unused_exprs: &mut Vec<Expr>,
    report: &mut Report,
) {
    if place.is_some() {
        twice(name, report);
        unused_exprs.extend(value);
    } else {
        *place = value;
    }
}

pub(super) fn twice(name: &Ident, report: &mut Report) {
    report.error(name.span(), format!("`{name}` is given twice"), "leave one of them out");
}
