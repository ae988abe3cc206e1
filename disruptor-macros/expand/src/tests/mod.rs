//! Tests of the macro as a function from tokens to tokens.

mod attributes;
mod bodies;
mod codes;
mod editor;
mod errors;
mod expansion;
mod expressions;
mod mistakes;
mod reference;
mod services;

use std::ops::Range;

use disruptor_frontend::read_any;
use proc_macro2::{TokenStream, TokenTree};

use crate::{expansion, named_types, service};

/// Returns the expansion of a declaration.
fn expand(declaration: &str) -> TokenStream {
    let crate_path = quote::quote!(::disruptor_pipeline);
    match read_any(declaration.parse().expect("a declaration is made of tokens")) {
        (declaration, None) => expansion(&crate_path, declaration),
        (declaration, Some(words)) => service::expansion(&crate_path, declaration, &words),
    }
}

/// Returns the types of a named pipeline.
fn types(declaration: &str) -> TokenStream {
    let crate_path = quote::quote!(::disruptor_pipeline);
    match read_any(declaration.parse().expect("a declaration is made of tokens")) {
        (declaration, None) => named_types(&crate_path, declaration),
        (declaration, Some(_)) => service::types(&crate_path, declaration),
    }
}

/// Returns the expansion, formatted.
fn pretty(declaration: &str) -> String {
    let tokens = expand(declaration);
    let file = syn::parse2(quote::quote! { fn expansion() { #tokens } }).expect("an expansion is Rust");
    prettyplease::unparse(&file)
}

/// Returns the formatted expansion of a named pipeline, which consists of items.
fn pretty_items(declaration: &str) -> String {
    let (types, others) = (types(declaration), expand(declaration));
    let items = quote::quote!(#types const _: () = { #others };);
    prettyplease::unparse(&syn::parse2(items).expect("an expansion is Rust"))
}

/// Returns the error messages in an expansion.
fn errors(declaration: &str) -> Vec<String> {
    found(declaration).into_iter().map(|(_, text)| text).collect()
}

/// Returns the source text that each error underlines.
fn places(declaration: &str) -> Vec<&str> {
    found(declaration).into_iter().map(|(place, _)| &declaration[place]).collect()
}

fn found(declaration: &str) -> Vec<(Range<usize>, String)> {
    let mut found = vec![];
    collect(expand(declaration), &mut found);
    found
}

/// Collects each `compile_error! { "…" }`, including those in groups.
fn collect(tokens: TokenStream, found: &mut Vec<(Range<usize>, String)>) {
    let mut error = None;
    for token in tokens {
        match token {
            TokenTree::Ident(word) => error = (word == "compile_error").then(|| word.span()),
            TokenTree::Punct(_) => {}
            TokenTree::Literal(_) => error = None,
            TokenTree::Group(group) => match error.take() {
                Some(start) => {
                    let place = start.byte_range().start..group.span().byte_range().end;
                    let text: syn::LitStr = syn::parse2(group.stream()).expect("an error has a text");
                    found.push((place, text.value()));
                }
                None => collect(group.stream(), found),
            },
        }
    }
}
