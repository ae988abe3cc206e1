//! The procedural macro of `disruptor-pipeline`. Import it from that crate: `use
//! disruptor_pipeline::disruptor;`.
//!
//! `disruptor-frontend` parses and checks declarations, and `disruptor-expand` turns them into code. Cargo
//! builds the two in parallel. Neither needs `syn`: a declaration isn't Rust, and the Rust code in it is kept
//! as tokens.

mod host;

use disruptor_expand::{expansion, for_editor, named_types, service};
use disruptor_frontend::{Conditional, clauses, conditional, is_named, read_any};
use proc_macro2::{Delimiter, Span, TokenStream, TokenTree, token_stream::IntoIter};
use quote::{quote, quote_spanned};

/// Declares a pipeline. The input is `unsafe [path of disruptor-pipeline] declaration`, and the expansion
/// trusts that this path leads to the runtime.
///
/// The `disruptor!` macro inserts the path of its own crate. This lets a program rename the crate, and lets
/// other macros contain declarations.
///
/// The generated code calls [`expand`] or, in an editor, [`expand_for_editor`].
#[proc_macro]
pub fn declare(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    with_crate_path(input, |crate_path, input| {
        let helper = helper_macro(crate_path);
        let expansion = quote!(#helper __disruptor_expand! { unsafe [#crate_path] #input });
        declared(crate_path, input, &quote!(declare), &expansion)
    })
}

/// Defines `__disruptor_expand!`, which passes a declaration to [`expand`] or [`expand_for_editor`].
///
/// The helper is in textual scope, not imported with `use`. rustc expands imported macros later, and would
/// then report the errors of several declarations in reverse order.
fn helper_macro(crate_path: &TokenStream) -> TokenStream {
    let calling = |expand: TokenStream| {
        quote! {
            macro_rules! __disruptor_expand {
                ($($input:tt)*) => { #crate_path::__private::#expand! { $($input)* } };
            }
        }
    };
    let for_compiler = calling(quote!(expand));
    // A compiler must not see the test below. It warns about `cfg(rust_analyzer)`, and the `allow` is an
    // error in a crate that forbids the warning.
    if host::is_compiler() {
        return for_compiler;
    }
    // rust-analyzer sets `cfg(rust_analyzer)` for the packages that the user is editing. The attributes
    // select one of two helpers, and the user's declaration is passed to that helper once. If they selected
    // one of two calls instead, an editor would grey out the declaration as inactive code. The `allow`
    // doesn't apply to any of the user's code.
    let for_editor = calling(quote!(expand_for_editor));
    quote! {
        #[allow(unexpected_cfgs)]
        #[macro_use]
        mod __disruptor_macro {
            #[cfg(not(rust_analyzer))]
            #for_compiler
            #[cfg(rust_analyzer)]
            #for_editor
        }
    }
}

/// Expands a declaration as for an editor, so that tests can have rustc type-check that expansion.
#[doc(hidden)]
#[proc_macro]
pub fn declare_for_editor(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    with_crate_path(input, |crate_path, input| {
        let expansion = quote!(#crate_path::__private::expand_for_editor! { unsafe [#crate_path] #input });
        declared(crate_path, input, &quote!(declare_for_editor), &expansion)
    })
}

/// Returns the expansion as an expression, or as items if the pipeline has a name. If the declaration has a
/// `#[cfg]`, returns a call of the macro `again` with the declaration that the condition selects.
fn declared(
    crate_path: &TokenStream,
    input: TokenStream,
    again: &TokenStream,
    expansion: &TokenStream,
) -> TokenStream {
    let is_named = is_named(&input);
    if let Some(Conditional { condition, with, without, is_required, .. }) = conditional(&input) {
        // The conditions select a helper macro for the same reason as in `helper_macro`.
        let otherwise = if is_required { quote!() } else { quote!(#crate_path::__private::#again! $without) };
        let chosen = quote! {
            #[cfg(#condition)]
            macro_rules! __disruptor_choose {
                ($with:tt $without:tt) => { #crate_path::__private::#again! $with };
            }
            #[cfg(not(#condition))]
            macro_rules! __disruptor_choose {
                ($with:tt $without:tt) => { #otherwise };
            }
            __disruptor_choose! { { unsafe [#crate_path] #with } { unsafe [#crate_path] #without } }
        };
        return if is_named { chosen } else { quote!({ #chosen }) };
    }
    if !is_named {
        return quote!({ #expansion });
    }
    let types = match read_any(input) {
        (declaration, None) => named_types(crate_path, declaration),
        (declaration, Some(_)) => service::types(crate_path, declaration),
    };
    quote!(const _: () = { #expansion }; #types)
}

/// Expands a declaration for rustc: to the pipeline or, for a named pipeline, to everything except its types.
#[doc(hidden)]
#[proc_macro]
pub fn expand(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    with_crate_path(input, |crate_path, input| match read_any(input) {
        (declaration, None) => expansion(crate_path, declaration),
        (declaration, Some(words)) => service::expansion(crate_path, declaration, &words),
    })
}

/// Expands a declaration for an editor.
#[doc(hidden)]
#[proc_macro]
pub fn expand_for_editor(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    with_crate_path(input, |crate_path, input| match (clauses(input.clone()), read_any(input)) {
        (written, (declaration, None)) => for_editor(crate_path, &written, declaration),
        (written, (declaration, Some(words))) => {
            service::for_editor(crate_path, &written, declaration, &words)
        }
    })
}

/// Calls `expand` with the path of `disruptor-pipeline` and the declaration.
fn with_crate_path(
    input: proc_macro::TokenStream,
    expand: impl FnOnce(&TokenStream, TokenStream) -> TokenStream,
) -> proc_macro::TokenStream {
    let mut input = TokenStream::from(input).into_iter();
    let code = match crate_path(&mut input) {
        Ok(crate_path) => expand(
            &crate_path,
            disruptor_frontend::with_whole_fragments(input.collect()).into_iter().collect(),
        ),
        Err((place, expected)) => quote_spanned!(place=> ::core::compile_error! { #expected }),
    };
    code.into()
}

/// Reads the part before the declaration and returns the path. On an error, returns the location and what is
/// expected there.
fn crate_path(input: &mut IntoIter) -> Result<TokenStream, (Span, &'static str)> {
    match input.next() {
        Some(TokenTree::Ident(word)) if word == "unsafe" => {}
        other => return Err((start_of(other), "expected `unsafe`")),
    }
    match input.next() {
        Some(TokenTree::Group(crate_path)) if crate_path.delimiter() == Delimiter::Bracket => {
            Ok(crate_path.stream())
        }
        other => Err((start_of(other), "expected square brackets")),
    }
}

/// Returns where a token begins.
fn start_of(token: Option<TokenTree>) -> Span {
    match token {
        Some(TokenTree::Group(group)) => group.span_open(),
        Some(other) => other.span(),
        None => Span::call_site(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(input: &str) -> (Result<String, &'static str>, String) {
        let mut tokens = input.parse::<TokenStream>().expect("tokens").into_iter();
        let crate_path =
            crate_path(&mut tokens).map(|path| path.to_string()).map_err(|(_, expected)| expected);
        (crate_path, tokens.collect::<TokenStream>().to_string())
    }

    /// The test program is no compiler, so it stands for an editor.
    #[test]
    fn a_program_that_is_no_compiler_can_choose_the_expansion_for_editors() {
        let helper = helper_macro(&quote!(crate_path)).to_string();
        assert!(helper.contains("rust_analyzer") && helper.contains("expand_for_editor"), "{helper}");
    }

    #[test]
    fn the_path_is_between_unsafe_and_the_declaration() {
        assert_eq!(read("unsafe [crate_path] < a >"), (Ok("crate_path".to_owned()), "< a >".to_owned()));
        assert_eq!(read("unsafe [crate_path]"), (Ok("crate_path".to_owned()), String::new()));
    }

    #[test]
    fn a_path_without_unsafe_is_an_error() {
        for input in ["", "[crate_path] < a >", "safe [crate_path] < a >", "(unsafe) [crate_path] < a >"] {
            assert_eq!(read(input).0, Err("expected `unsafe`"), "{input}");
        }
    }

    #[test]
    fn a_path_without_square_brackets_is_an_error() {
        for input in ["unsafe", "unsafe < a >", "unsafe (crate_path) < a >", "unsafe crate_path < a >"] {
            assert_eq!(read(input).0, Err("expected square brackets"), "{input}");
        }
    }
}
