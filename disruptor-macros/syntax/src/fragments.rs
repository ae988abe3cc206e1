//! Keeps the meaning of the fragments that a `macro_rules!` macro passes into a declaration.
//!
//! A fragment such as `$rate:expr` arrives in a group without delimiters. rustc ignores that group once a
//! procedural macro has taken the stream around it apart, so `cents * $rate` would become `cents * 1 + 2`.
//! The groups inside a bracket that stays whole aren't affected.

use proc_macro2::{Delimiter, Group, Punct, Spacing, Span, TokenStream, TokenTree};

use crate::tokens::{is_joint, is_punct};

/// A fragment that begins with one of these words is a statement, an item or a visibility.
const NO_EXPRESSIONS: [&str; 13] = [
    "const", "enum", "extern", "fn", "impl", "let", "mod", "pub", "static", "struct", "trait", "type", "use",
];

/// Takes a stream apart, and puts parentheses around each fragment that its neighbours could split.
#[must_use]
pub fn with_whole_fragments(tokens: TokenStream) -> Vec<TokenTree> {
    let mut tokens: Vec<_> = tokens.into_iter().collect();
    for at in 0..tokens.len() {
        let TokenTree::Group(fragment) = &tokens[at] else { continue };
        if fragment.delimiter() != Delimiter::None {
            continue;
        }
        let (inside, mut span) = (with_whole_fragments(fragment.stream()), fragment.span());
        let mut delimiter = Delimiter::None;
        if needs_parentheses(&tokens[..at], &inside, &tokens[at + 1..]) {
            // With the macro's hygiene, lints don't call these parentheses unnecessary.
            (delimiter, span) = (Delimiter::Parenthesis, Span::mixed_site().located_at(span));
        }
        let mut whole = Group::new(delimiter, inside.into_iter().collect());
        whole.set_span(span);
        tokens[at] = whole.into();
    }
    tokens
}

/// Marks `=` and `:` as joined to the next character only in `==`, `=>` and `::`. The tokenizer also joins
/// them in `=|x| x`, `:&y` and `=-1`, and this function undoes that. It also keeps fragments whole.
#[must_use]
pub fn normalize_spacing(tokens: TokenStream) -> Vec<TokenTree> {
    let mut tokens = with_whole_fragments(tokens);
    for at in 1..tokens.len() {
        let TokenTree::Punct(sign) = &tokens[at - 1] else { continue };
        let continuations = match sign.as_char() {
            '=' => "=>",
            ':' => ":",
            _ => continue,
        };
        if sign.spacing() == Spacing::Joint
            && !matches!(&tokens[at], TokenTree::Punct(next) if continuations.contains(next.as_char()))
        {
            let mut separate = Punct::new(sign.as_char(), Spacing::Alone);
            separate.set_span(sign.span());
            tokens[at - 1] = separate.into();
        }
    }
    tokens
}

fn needs_parentheses(before: &[TokenTree], inside: &[TokenTree], after: &[TokenTree]) -> bool {
    let ends_value =
        after.first().is_none_or(|next| matches!(next, TokenTree::Punct(it) if ",;=".contains(it.as_char())))
            && !after.first().is_some_and(|next| is_joint(next, "="));
    let begins_value = match before {
        [] => true,
        [.., last] if is_punct(last, ',') || is_punct(last, ';') => true,
        [.., earlier, _] if is_joint(earlier, "=!<>:") => false,
        [.., last] => is_punct(last, '=') || is_punct(last, ':'),
    };
    match inside {
        // Nothing stands beside it, and the declaration's checks can look into it.
        _ if begins_value && ends_value => false,
        [TokenTree::Group(inner)] if inner.delimiter() == Delimiter::None => {
            needs_parentheses(before, &inner.stream().into_iter().collect::<Vec<_>>(), after)
        }
        [] | [_] => false,
        // A range pattern allows no parentheses. Only a method call binds tighter than the sign.
        [minus, TokenTree::Literal(_)] if is_punct(minus, '-') => {
            after.first().is_some_and(|next| is_punct(next, '.') && !is_joint(next, "."))
        }
        // A closure extends to the end of the value anyway.
        [first, ..] if ends_value && (is_punct(first, '|') || first.to_string() == "move") => false,
        [TokenTree::Ident(word), ..] if NO_EXPRESSIONS.iter().any(|known| word == known) => {
            // `const { 1 } + 2`
            matches!(inside[1], TokenTree::Group(_)) && word == "const"
        }
        [first, ..] if is_punct(first, '#') || is_punct(first, '\'') => false,
        _ => !is_path(inside),
    }
}

/// Returns true for `a::b::<T>` and `Vec<u8>`, and false for `a < b && c > d` and `a as u8`.
fn is_path(tokens: &[TokenTree]) -> bool {
    let (mut depth, mut takes_name) = (0_u32, true);
    for (at, token) in tokens.iter().enumerate() {
        let is_arrow = at > 0 && is_joint(&tokens[at - 1], "-");
        match token {
            _ if is_punct(token, '<') => depth += 1,
            _ if is_punct(token, '>') && !is_arrow && depth > 0 => depth -= 1,
            _ if depth > 0 || is_punct(token, ':') => {}
            TokenTree::Ident(_) if takes_name => {}
            _ => return false,
        }
        takes_name = is_punct(token, ':');
    }
    depth == 0
}
