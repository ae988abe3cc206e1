//! Tells what a punctuation token is a part of.

use proc_macro2::{Delimiter, Spacing, TokenTree};

/// Returns true for the first colon of `::`.
pub(super) fn is_path(colon: &TokenTree) -> bool {
    matches!(colon, TokenTree::Punct(punct) if punct.spacing() == Spacing::Joint)
}

/// Removes the invisible group that surrounds a fragment that a `macro_rules!` macro passes, such as
/// `$event:ty`. The event's type is later used in patterns, which can't begin with such a group.
pub(super) fn without_group(mut tokens: Vec<TokenTree>) -> Vec<TokenTree> {
    while let [TokenTree::Group(group)] = &tokens[..]
        && group.delimiter() == Delimiter::None
    {
        tokens = group.stream().into_iter().collect();
    }
    tokens
}

/// Returns true for an operator that can't end an expression.
pub(super) fn is_operator(token: &TokenTree) -> bool {
    matches!(token, TokenTree::Punct(punct) if "+-*/%^&|=!<.:".contains(punct.as_char()))
}
