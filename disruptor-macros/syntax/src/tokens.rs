//! Helpers for tokens. They take closures as `&dyn`, so each search is compiled only once.

use std::ops::Range;

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

/// Returns true if the token is this punctuation character.
#[must_use]
pub fn is_punct(token: &TokenTree, character: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == character)
}

/// Returns true if the token is one of these characters and the next punctuation follows without a space.
#[must_use]
pub fn is_joint(token: &TokenTree, characters: &str) -> bool {
    matches!(token, TokenTree::Punct(punct)
        if characters.contains(punct.as_char()) && punct.spacing() == Spacing::Joint)
}

/// Returns the position of the first token for which `is` returns true.
pub fn position(tokens: &[TokenTree], is: &dyn Fn(&TokenTree) -> bool) -> Option<usize> {
    tokens.iter().position(is)
}

/// Returns the first position for which `is` returns true.
pub fn find(mut places: Range<usize>, is: &dyn Fn(usize) -> bool) -> Option<usize> {
    places.find(|at| is(*at))
}

/// Returns the positions of the first two `|`, which enclose the parameters of a closure.
pub fn bars(tokens: &[TokenTree]) -> Option<(usize, usize)> {
    let is_bar = |at: usize| is_punct(&tokens[at], '|');
    let open = find(0..tokens.len(), &is_bar)?;
    Some((open, find(open + 1..tokens.len(), &is_bar)?))
}

/// Returns where the first of some options ends: at a comma that isn't between a closure's parameters or
/// between generic arguments.
#[must_use]
pub fn option_end(tokens: &[TokenTree]) -> usize {
    let value = tokens.get(2..).unwrap_or_default();
    let first = position(value, &|token| !matches!(token, TokenTree::Ident(word) if *word == "move"));
    let from = match (first, bars(value)) {
        (Some(first), Some((open, close))) if first == open => 2 + close,
        _ => 0,
    };
    // The value of `state` is a type. In an expression, only `::<` opens generic arguments.
    let (is_type, mut depth) = (matches!(&tokens[0], TokenTree::Ident(name) if *name == "state"), 0);
    for (at, token) in tokens.iter().enumerate().skip(from) {
        if is_punct(token, ';') || depth == 0 && is_punct(token, ',') {
            return at;
        }
        if is_punct(token, '<') && (is_type || depth > 0 || at > 1 && is_joint(&tokens[at - 2], ":")) {
            depth += 1;
        } else if is_punct(token, '>') && depth > 0 && !is_punct(&tokens[at - 1], '-') {
            depth -= 1;
        }
    }
    tokens.len()
}

/// Returns a field's name without `r#`.
#[must_use]
pub fn field_name(field: &TokenTree) -> String {
    let name = field.to_string();
    name.strip_prefix("r#").unwrap_or(&name).to_owned()
}

/// Returns the tokens as text without whitespace. It joins them one by one, because the way in which a whole
/// stream is printed depends on the compiler.
#[must_use]
pub fn without_whitespace(tokens: TokenStream) -> String {
    let mut text = String::new();
    for token in tokens {
        let TokenTree::Group(group) = token else {
            text.extend(token.to_string().split_whitespace());
            continue;
        };
        let (open, close) = match group.delimiter() {
            Delimiter::Parenthesis => ("(", ")"),
            Delimiter::Bracket => ("[", "]"),
            Delimiter::Brace => ("{", "}"),
            Delimiter::None => ("", ""),
        };
        text.extend([open, &without_whitespace(group.stream()), close]);
    }
    text
}
