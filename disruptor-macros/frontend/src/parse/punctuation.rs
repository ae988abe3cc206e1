//! Tells what a punctuation token is a part of.

use proc_macro2::{Spacing, TokenTree};

/// Returns true for the first colon of `::`.
pub(super) fn is_path(colon: &TokenTree) -> bool {
    matches!(colon, TokenTree::Punct(punct) if punct.spacing() == Spacing::Joint)
}

/// Returns true for an operator that can't end an expression.
pub(super) fn is_operator(token: &TokenTree) -> bool {
    matches!(token, TokenTree::Punct(punct) if "+-*/%^&|=!<.:".contains(punct.as_char()))
}
