//! Gives an error type to closures that end with `Ok(())` and never name one.

use disruptor_syntax::{Expr, is_group, is_punct, to_stream, with_whole_fragments};
use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};
use quote::quote_spanned;

use super::call_site_at;

/// Macros of the standard library that are known not to expand to a `return`, and the keywords that look like
/// macros before a negation, as in `if !(a || b)`.
const HARMLESS: &str = " assert assert_eq assert_ne dbg debug_assert debug_assert_eq debug_assert_ne \
                        eprint eprintln format matches panic print println todo \
                        unimplemented unreachable vec write writeln break if in match while ";

/// Returns the handler's tokens. If the handler is a closure that ends in `Ok(…)`, rustc may be unable to
/// infer its error type. That `Ok(…)` is then wrapped in the runtime's `answer`, which makes the error type
/// default to `BoxError`.
pub(super) fn with_error_type(handler: &Expr) -> TokenStream {
    let unchanged = || handler.tokens.clone();
    let Some(closure) = handler.closure() else { return unchanged() };
    let [TokenTree::Group(body)] = &closure.body[..] else { return unchanged() };
    let inside = with_whole_fragments(body.stream());
    let [before @ .., TokenTree::Ident(ok), TokenTree::Group(value)] = &inside[..] else {
        return unchanged();
    };
    let begins = before.last().is_none_or(|last| is_group(last, Delimiter::Brace) || is_punct(last, ';'));
    if body.delimiter() != Delimiter::Brace || *ok != "Ok" || !begins || returns(before) {
        return unchanged();
    }
    let answer = quote_spanned!(call_site_at(ok.span())=> __disruptor::answer(#ok #value).disruptor_answer());
    let before = to_stream(before);
    let mut body_left = Group::new(Delimiter::Brace, quote::quote!(#before #answer));
    body_left.set_span(body.span());
    let mut tokens: Vec<_> = unchanged().into_iter().collect();
    tokens.pop();
    tokens.push(body_left.into());
    tokens.into_iter().collect()
}

/// Returns true if the tokens may contain a `return`, which can determine the error type. Any unknown macro
/// may expand to a `return`.
fn returns(tokens: &[TokenTree]) -> bool {
    tokens.iter().enumerate().any(|(at, token)| match token {
        TokenTree::Ident(word) if *word == "return" => true,
        TokenTree::Ident(word) => {
            let called = matches!(&tokens[at + 1..], [sign, TokenTree::Group(_), ..] if is_punct(sign, '!'));
            called && !HARMLESS.contains(&format!(" {word} "))
        }
        TokenTree::Group(group) => returns(&Vec::from_iter(group.stream())),
        _ => false,
    })
}
