//! Generates code from string templates. The templates are parsed only when an editor expands a declaration.
//! Using `quote!` would make the macro crate slower to compile.

use proc_macro2::{Group, Ident, Span, TokenStream, TokenTree};
use quote::ToTokens;

/// Returns the tokens of a template, with `$0` replaced by the first value, and so on.
pub(super) fn code(template: &str, values: &[&dyn ToTokens]) -> TokenStream {
    fill(template.parse().expect("a template is made of tokens"), values)
}

fn fill(template: TokenStream, values: &[&dyn ToTokens]) -> TokenStream {
    let (mut tokens, mut filled) = (template.into_iter(), TokenStream::new());
    while let Some(token) = tokens.next() {
        match token {
            TokenTree::Punct(sign) if sign.as_char() == '$' => {
                let number = tokens.next().and_then(|number| number.to_string().parse::<usize>().ok());
                values[number.expect("a number follows `$`")].to_tokens(&mut filled);
            }
            TokenTree::Group(group) => {
                let inside = fill(group.stream(), values);
                filled.extend([TokenTree::from(Group::new(group.delimiter(), inside))]);
            }
            other => filled.extend([other]),
        }
    }
    filled
}

/// Returns a numbered variable.
pub(super) fn variable(name: &str, number: usize) -> Ident {
    Ident::new(&format!("__{name}_{number}"), Span::call_site())
}
