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

/// Returns the position of the first such punctuation character.
#[must_use]
pub fn find_punct(tokens: &[TokenTree], character: char) -> Option<usize> {
    position(tokens, &|token| is_punct(token, character))
}

/// Returns true if the token is a group with this delimiter.
#[must_use]
pub fn is_group(token: &TokenTree, delimiter: Delimiter) -> bool {
    matches!(token, TokenTree::Group(group) if group.delimiter() == delimiter)
}

/// Returns true for a `:` that isn't the first half of `::`.
#[must_use]
pub fn is_colon(token: &TokenTree) -> bool {
    is_punct(token, ':') && !is_joint(token, ":")
}

/// Returns a copy of the tokens as a stream.
#[must_use]
pub fn to_stream(tokens: &[TokenTree]) -> TokenStream {
    tokens.iter().cloned().collect()
}

/// Returns the first position for which `is` returns true.
pub fn find(mut places: Range<usize>, is: &dyn Fn(usize) -> bool) -> Option<usize> {
    places.find(|at| is(*at))
}

/// Returns how the token at this position changes the depth of angle brackets. The `>` of `->` closes none.
#[must_use]
pub fn angle_step(tokens: &[TokenTree], at: usize) -> i32 {
    let is_arrow = at > 0 && is_punct(&tokens[at - 1], '-');
    i32::from(is_punct(&tokens[at], '<')) - i32::from(is_punct(&tokens[at], '>') && !is_arrow)
}

/// Splits at the commas outside of angle brackets.
#[must_use]
pub fn split_list(tokens: &[TokenTree]) -> Vec<&[TokenTree]> {
    let (mut depth, mut parts, mut start) = (0, vec![], 0);
    for (at, token) in tokens.iter().enumerate() {
        depth += angle_step(tokens, at);
        if depth <= 0 && is_punct(token, ',') {
            parts.push(&tokens[start..at]);
            start = at + 1;
        }
    }
    parts.push(&tokens[start..]);
    parts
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
