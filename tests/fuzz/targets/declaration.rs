//! Any token stream, parsed as a declaration, gives a plan or an error, and always an expansion.
#![no_main]

use libfuzzer_sys::fuzz_target;
use proc_macro2::TokenStream;

fuzz_target!(|text: &str| {
    let Ok(tokens) = text.parse::<TokenStream>() else { return };
    let declaration = disruptor_frontend::read(tokens);
    assert!(
        declaration.plan.is_valid || !declaration.report.is_empty(),
        "no plan, and nothing that says why"
    );
    let home = "::disruptor_pipeline".parse().expect("a path");
    let _ = disruptor_expand::expansion(&home, declaration);
});
