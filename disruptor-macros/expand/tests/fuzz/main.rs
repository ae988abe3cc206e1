//! Feeds random tokens to `disruptor!`. The macro must not panic, hang or overflow the stack. It must always
//! return a plan or an error. If the user's Rust fragments are valid, the expansion must be valid Rust too.

mod declared;
mod large;
mod mutated;
mod soup;

use disruptor_frontend::read_any;
use proc_macro2::{TokenStream, TokenTree};
use proptest::test_runner::Config;

/// Returns a proptest configuration with this number of cases, unless `PROPTEST_CASES` overrides it. Failing
/// inputs aren't saved automatically: add them to the `regressions` directory.
fn config(cases: u32) -> Config {
    let from_environment = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok());
    Config {
        cases: from_environment.unwrap_or(testkit::scaled(cases)),
        failure_persistence: None,
        max_shrink_time: 30_000,
        ..Config::default()
    }
}

/// Expands these tokens and checks that the expansion contains every error. Returns whether the declaration
/// is free of errors, and the expansion.
fn expand(tokens: &TokenStream) -> (bool, TokenStream) {
    let (declaration, service) = read_any(tokens.clone());
    let errors = declaration.report.errors().count();
    assert!(declaration.plan.is_valid || errors > 0, "no plan and no error: {tokens}");
    for (_, text) in declaration.report.errors() {
        assert!(text.len() > 10, "an error without an explanation: {text:?} of {tokens}");
    }
    let path = "::disruptor_pipeline".parse().expect("a path");
    let expansion = match service {
        None => disruptor_expand::expansion(&path, declaration),
        Some(service) => disruptor_expand::service::expansion(&path, declaration, &service),
    };
    assert_eq!(compile_errors(&expansion), errors, "the expansion contains every error of {tokens}");
    (errors == 0, expansion)
}

/// Counts the `compile_error!` in an expansion.
fn compile_errors(tokens: &TokenStream) -> usize {
    let mut count = 0;
    // A recursive function would overflow the stack on deeply nested tokens.
    let mut open = vec![tokens.clone()];
    while let Some(tokens) = open.pop() {
        for token in tokens {
            match token {
                TokenTree::Ident(word) => count += usize::from(word == "compile_error"),
                TokenTree::Group(group) => open.push(group.stream()),
                _ => {}
            }
        }
    }
    count
}

/// Checks that an expansion is an expression or a list of items.
fn is_rust(expansion: &TokenStream) -> Result<(), String> {
    let Err(no_expression) = syn::parse2::<syn::Expr>(expansion.clone()) else { return Ok(()) };
    match syn::parse2::<syn::File>(expansion.clone()) {
        Ok(file) if !file.items.is_empty() => Ok(()),
        _ => Err(format!("{no_expression}\n{expansion}")),
    }
}

/// Each file contains a declaration that has failed before.
#[test]
fn former_failures_expand_without_a_panic() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fuzz/regressions");
    let mut files: Vec<_> =
        std::fs::read_dir(folder).expect("the folder").map(|file| file.expect("a file").path()).collect();
    files.sort();
    assert!(!files.is_empty(), "the folder has no files");
    for file in files {
        let text = std::fs::read_to_string(&file).expect("a text");
        let tokens: TokenStream = text.parse().unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let _ = expand(&tokens);
    }
}
