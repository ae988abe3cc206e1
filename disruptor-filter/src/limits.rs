//! The resources that a filter may use for one event. Limits count work rather than time, so that an event
//! gives the same result on every machine and on every read.

use std::cell::Cell;

/// The maximum length of a filter.
pub(crate) const MAX_FILTER_BYTES: usize = 16 << 10;

/// How deeply JSON text may be nested.
pub(crate) const MAX_JSON_DEPTH: usize = 512;

/// The maximum number of nulls with which an assignment may pad an array. The index can come from an event.
pub(crate) const MAX_PADDING: usize = 1_000_000;

/// The maximum number of loop iterations and recursive calls.
const MAX_STEPS: u64 = if cfg!(test) { 100_000 } else { 10_000_000 };

/// The maximum depth of nested evaluation. This depth fits on the large stack, even in a debug build.
const MAX_DEPTH: u32 = 50_000;

/// The depth that fits on the caller's stack.
const SHALLOW_DEPTH: u32 = if cfg!(debug_assertions) { 64 } else { 192 };

/// The OS only commits the pages that are used.
const LARGE_STACK_BYTES: usize = 512 << 20;

/// A limit that a filter has reached. `try` can't catch it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exceeded {
    Steps,
    Depth,
}

impl std::fmt::Display for Exceeded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Steps => write!(f, "the filter took more than {MAX_STEPS} steps"),
            Self::Depth => write!(f, "the filter recursed more than {MAX_DEPTH} expressions deep"),
        }
    }
}

/// The remaining budget for the current event.
pub(crate) struct Budget {
    steps: Cell<u64>,
    depth: Cell<u32>,
    ran_out_of_depth: Cell<bool>,
}

impl Budget {
    fn new(depth: u32) -> Self {
        Self { steps: Cell::new(MAX_STEPS), depth: Cell::new(depth), ran_out_of_depth: Cell::new(false) }
    }

    /// Runs a filter on the caller's stack. If the filter recurses too deeply for that stack, it is rerun on
    /// a large stack.
    pub(crate) fn with<T>(mut run: impl FnMut(&Self) -> T) -> T {
        let shallow = Self::new(SHALLOW_DEPTH);
        let result = run(&shallow);
        if !shallow.ran_out_of_depth.get() {
            return result;
        }
        on_large_stack(|| run(&Self::new(MAX_DEPTH)))
    }

    pub(crate) fn step(&self) -> Result<(), Exceeded> {
        self.steps.set(self.steps.get().checked_sub(1).ok_or(Exceeded::Steps)?);
        Ok(())
    }

    /// Begins an expression. If this succeeds, [`leave`](Self::leave) must follow.
    #[inline]
    pub(crate) fn enter(&self) -> Result<(), Exceeded> {
        let Some(left) = self.depth.get().checked_sub(1) else {
            self.ran_out_of_depth.set(true);
            return Err(Exceeded::Depth);
        };
        self.depth.set(left);
        Ok(())
    }

    #[inline]
    pub(crate) fn leave(&self) {
        self.depth.set(self.depth.get() + 1);
    }
}

pub(crate) fn on_large_stack<T>(run: impl FnOnce() -> T) -> T {
    stacker::grow(LARGE_STACK_BYTES, run)
}

/// Wraps each level of a recursion over values or text, and extends the stack when it runs low. A filter can
/// build values of any depth.
#[inline]
pub(crate) fn deeper<T>(run: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(64 << 10, 2 << 20, run)
}
