//! The place at which a program is killed.

use std::fmt;

/// Where a program is killed: when it reaches the step for the `pass`-th time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kill {
    /// The name given to [`point`](crate::point).
    pub step: String,
    /// Counted from 1.
    pub pass: u64,
}

impl fmt::Display for Kill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a kill at `{}`, pass {}", self.step, self.pass)
    }
}
