//! Code that must not compile, with the expected errors. `tests/declarations/accepted` has unusual code that
//! must compile.
//!
//! The errors are in files beside the cases and are those of the pinned toolchain.
//! `TRYBUILD=overwrite cargo test -p ui -- --include-ignored` writes them again.
#![cfg(any(test, doctest))]

/// `cargo test` checks that these cases don't compile, and the gate compares their errors.
#[cfg(doctest)]
#[doc = concat!("```compile_fail\n", include_str!("../built/ring_constant.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../built/users_own_compile_error.rs"), "```")]
#[doc = concat!("```\n", include_str!("../built/accepted/ring_of_a_generic_size.rs"), "```")]
mod built {}

/// Type checking finds these errors, so one run of cargo checks all cases.
#[test]
fn refused_code_has_the_expected_errors() {
    let cases = trybuild::TestCases::new();
    let plain =
        ["access", "parse", "processes", "services", "soundness", "topology", "types", "without_async"];
    for kind in if cfg!(feature = "async") { &["tasks"][..] } else { &plain } {
        cases.compile_fail(format!("{kind}/*.rs"));
    }
}

/// Only code generation finds these errors. trybuild generates code only if there is also a case that
/// compiles.
#[test]
#[ignore = "builds all dependencies a third time"]
#[cfg(not(feature = "async"))]
fn refused_code_has_the_expected_errors_when_built() {
    let cases = trybuild::TestCases::new();
    cases.compile_fail("built/*.rs");
    cases.pass("built/accepted/*.rs");
}
