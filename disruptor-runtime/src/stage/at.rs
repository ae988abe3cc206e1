//! Identifies a stage to its loop, and in its failures.

/// A stage's name, and the index of its progress word.
#[derive(Clone, Copy, Debug)]
pub(crate) struct At {
    pub(crate) name: &'static str,
    pub(crate) word: usize,
}
