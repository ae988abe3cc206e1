//! Seeded random numbers for generating calls.

use std::ops::Range;

/// Generates the choices of one case. The same seed gives the same choices.
#[derive(Clone, Debug)]
pub struct Random(fastrand::Rng);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }

    /// Returns a number in this range.
    ///
    /// # Panics
    /// Panics if the range is empty.
    pub fn number(&mut self, range: Range<u64>) -> u64 {
        self.0.u64(range)
    }

    /// Returns true with this probability, from 0 to 1.
    pub fn chance(&mut self, probability: f64) -> bool {
        self.0.f64() < probability
    }

    /// Returns one of these values.
    ///
    /// # Panics
    /// Panics if there are no values.
    pub fn choose<T: Clone>(&mut self, values: &[T]) -> T {
        values[self.0.usize(..values.len())].clone()
    }
}
