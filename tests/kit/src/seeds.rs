//! Lets one variable give every random test other cases. `ci/slow` sets it to a fresh number.

use std::ops::Range;

/// Returns a test's usual seed plus the variable `SEED`, if that is set.
///
/// # Panics
/// If `SEED` isn't a number.
#[must_use]
pub fn seed(usual: u64) -> u64 {
    let Ok(text) = std::env::var("SEED") else { return usual };
    let offset: u32 = text.parse().expect("SEED must be a whole number below 2^32");
    usual + u64::from(offset)
}

/// The same as [`seed`], for a test that tries several.
#[must_use]
pub fn seeds(usual: Range<u64>) -> Range<u64> {
    seed(usual.start)..seed(usual.end)
}
