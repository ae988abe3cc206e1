//! The number of random cases for each property.

use proptest::test_runner::Config;

/// Runs `cases` cases, unless `PROPTEST_CASES` overrides the number. Failing cases aren't persisted, so add a
/// regression test for each failure.
pub(crate) fn config(cases: u32) -> Config {
    let said = std::env::var("PROPTEST_CASES").ok().and_then(|said| said.parse().ok());
    Config {
        cases: said.unwrap_or(testkit::scaled(cases)),
        failure_persistence: None,
        max_shrink_time: 30_000,
        ..Config::default()
    }
}
