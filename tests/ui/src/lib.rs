//! Code that must not compile, with the expected errors. `tests/accepted` has unusual code that must compile.
//!
//! The errors are in files beside the cases and are those of the pinned toolchain.
//! `TRYBUILD=overwrite cargo test -p ui` writes them again.
#![cfg(test)]

use trybuild::TestCases;

/// Type checking finds these errors, so one run of cargo checks all cases.
#[test]
fn refused_code_has_the_expected_errors() {
    let cases = TestCases::new();
    let plain =
        ["access", "parse", "processes", "services", "soundness", "topology", "types", "without_async"];
    for kind in if cfg!(feature = "async") { &["tasks"][..] } else { &plain } {
        cases.compile_fail(format!("{kind}/*.rs"));
    }
}

/// Only code generation finds these errors. trybuild generates code only if there is also a case that
/// compiles.
#[test]
#[cfg(not(feature = "async"))]
fn refused_code_has_the_expected_errors_when_built() {
    let cases = TestCases::new();
    cases.compile_fail("built/*.rs");
    cases.pass("built/accepted/*.rs");
}
