//! Code that must not compile, with the expected errors. `tests/declarations/accepted` has unusual code that
//! must compile.
//!
//! The errors are in files beside the cases and are those of the pinned toolchain.
//! `TRYBUILD=overwrite cargo test -p ui -- --include-ignored` writes them again, and so does the same with
//! `--all-features` for the cases of tasks, journals, processes and services.
#![cfg(any(test, doctest))]

#[cfg(all(test, not(feature = "extras")))]
mod fragments;

/// `cargo test` checks that these cases don't compile, and the gate compares their errors.
#[cfg(doctest)]
#[doc = concat!("```compile_fail\n", include_str!("../built/ring_constant.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../built/users_own_compile_error.rs"), "```")]
#[doc = concat!("```\n", include_str!("../built/accepted/ring_of_a_generic_size.rs"), "```")]
mod built {}

/// Like [`built`]. The first test shows that the others don't fail for want of a crate.
#[cfg(doctest)]
#[doc = "```\nuse {disruptor_ipc as _, disruptor_service as _};\n```"]
#[doc = concat!("```compile_fail\n", include_str!("../processes/event_is_not_shareable.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../processes/layouts.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../processes/pointers.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/captured_state.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/channels.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/effects.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/fields.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/kept_reference.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/order.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/partition.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/settings.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/stages.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/timers.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/traits.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/types.rs"), "```")]
#[doc = concat!("```compile_fail\n", include_str!("../services/wrong_macro.rs"), "```")]
mod extras {}

/// Type checking finds these errors, so one run of cargo checks all cases.
#[test]
fn refused_code_has_the_expected_errors() {
    let cases = trybuild::TestCases::new();
    let plain = ["access", "parse", "soundness", "topology", "types", "without_async"];
    for kind in
        if cfg!(feature = "extras") { &["journal", "processes", "services", "tasks"][..] } else { &plain }
    {
        cases.compile_fail(format!("{kind}/*.rs"));
    }
}

/// Only code generation finds these errors. trybuild generates code only if there is also a case that
/// compiles.
#[test]
#[ignore = "builds all dependencies a third time"]
#[cfg(not(feature = "extras"))]
fn refused_code_has_the_expected_errors_when_built() {
    let cases = trybuild::TestCases::new();
    cases.compile_fail("built/*.rs");
    cases.pass("built/accepted/*.rs");
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("fragments.rs");
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("SEED is a number"));
    std::fs::write(&path, fragments::program(seed)).unwrap();
    cases.pass(path);
    // The cases run when they are dropped.
    drop(cases);
}
