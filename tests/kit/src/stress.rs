//! Lets `cargo test` run a tenth of each stress test, and the gate all of it.

use std::ops::Div;

/// Returns the number of events, cases or kills for a stress test: `full` if `STRESS` is set, as it is in the
/// gate, and otherwise a tenth of it, but at least 1.
#[must_use]
pub fn scaled<T: From<u8> + Div<Output = T> + Ord>(full: T) -> T {
    if std::env::var_os("STRESS").is_some() { full } else { (full / T::from(10)).max(T::from(1)) }
}
