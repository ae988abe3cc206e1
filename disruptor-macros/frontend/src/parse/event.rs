//! Reads the setting `event`: `event: Type = expression;`.

use disruptor_syntax::{EventSetting, Expr, Report, angle_step, is_punct, is_type};
use proc_macro2::{Delimiter, TokenTree};

use super::punctuation::without_group;

/// Splits `Type = expression` at the `=` outside of angle brackets. Reports a value without a type.
pub(super) fn parse(value: &Expr, report: &mut Report) -> Option<EventSetting> {
    let tokens = value.trees();
    let mut depth = 0;
    let cut = (0..tokens.len()).find(|at| {
        depth += angle_step(&tokens, *at);
        depth == 0 && is_punct(&tokens[*at], '=')
    });
    if let Some(at) = cut {
        let first = Expr::of(&tokens[at + 1..]);
        return Some(EventSetting { kind: Expr::of(&without_group(tokens[..at].to_vec()))?, value: first });
    }
    let tokens = without_group(tokens);
    let Some(kind) = type_of_value(&tokens) else {
        return Some(EventSetting { kind: Expr::of(&tokens)?, value: None });
    };
    let kind = Expr::of(kind);
    let type_name = kind.as_ref().map_or("Type".to_owned(), |kind| kind.tokens.to_string());
    let help =
        format!("write the type before it: `event: {type_name} = {};`", value.tokens).replace(" :: ", "::");
    report.error(value.place(), "`event` needs a type before this value", help);
    Some(EventSetting { kind: kind?, value: Some(value.clone()) })
}

/// If the tokens can only be a value, returns the value's type, or an empty slice if the type can't be
/// determined. Returns `None` if the tokens could be a type.
fn type_of_value(tokens: &[TokenTree]) -> Option<&[TokenTree]> {
    // A type such as `fn(u8)` or `dyn Fn(u8)` also ends with parentheses. Don't mistake it for a call.
    let names_function = |token: &TokenTree| match token {
        TokenTree::Ident(word) => *word == "fn" || *word == "dyn" || *word == "impl",
        _ => false,
    };
    if tokens.iter().any(names_function) {
        return None;
    }
    let kind = match tokens {
        [TokenTree::Literal(_)] => &[],
        [sign, TokenTree::Literal(_)] if is_punct(sign, '-') => &[],
        // `(0, 0)`, `[0; 4]`
        [TokenTree::Group(group)] => {
            let first = group.stream().into_iter().next();
            return matches!(first, Some(TokenTree::Literal(_))).then_some(&[]);
        }
        // `Trade { price: 0 }`
        [kind @ .., TokenTree::Group(group)] if group.delimiter() == Delimiter::Brace => kind,
        // `Trade::new(0)`, `Trade(0)`
        [path @ .., TokenTree::Ident(_), TokenTree::Group(group)]
            if group.delimiter() == Delimiter::Parenthesis =>
        {
            match path {
                [kind @ .., first, second]
                    if is_punct(first, ':') && is_punct(second, ':') && is_type(kind) =>
                {
                    kind
                }
                _ => &tokens[..tokens.len() - 1],
            }
        }
        _ => return None,
    };
    // `name!(…)` may expand to a type, so it isn't treated as a value.
    match kind.last() {
        Some(last) if is_punct(last, '!') => None,
        Some(TokenTree::Ident(name)) if *name == "Default" => Some(&[]),
        _ if is_type(kind) => Some(kind),
        _ => Some(&[]),
    }
}
