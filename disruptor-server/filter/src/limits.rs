//! The limits on the resources that a filter may use for one event. The limits count operations and values
//! rather than time and allocations, so that an event gives the same result on every machine and on every
//! read.

use std::fmt;
use std::sync::Arc;

/// The maximum length of a filter.
pub(crate) const MAX_FILTER_BYTES: usize = 16 << 10;

/// How deeply JSON text may be nested.
pub(crate) const MAX_JSON_DEPTH: usize = 512;

/// The maximum number of nulls with which an assignment may pad an array. The index can come from an event.
pub(crate) const MAX_PADDING: usize = 1_000_000;

/// Error messages are truncated to this length.
pub(crate) const MAX_MESSAGE_BYTES: usize = 10_000;

/// The maximum number of loop iterations and recursive calls.
pub(crate) const MAX_STEPS: u64 = if cfg!(test) { 100_000 } else { 10_000_000 };

/// The maximum combined nesting depth of expressions and values.
pub(crate) const MAX_DEPTH: u32 = 50_000;

/// A limit that grows with the size of the event.
struct Scaled {
    base: usize,
    per_event_byte: usize,
}

impl Scaled {
    fn at(&self, event_bytes: usize) -> usize {
        self.base.saturating_add(event_bytes.saturating_mul(self.per_event_byte))
    }
}

/// An operation evaluates one expression, visits one value, or processes a few bytes of text.
const MAX_OPERATIONS: Scaled =
    Scaled { base: if cfg!(test) { 3_000_000 } else { 200_000_000 }, per_event_byte: 20 };

const MAX_MEMORY_BYTES: Scaled = Scaled { base: 64 << 20, per_event_byte: 32 };

/// The maximum size of the JSON that a map returns. This limit is lower than the memory limit, because the
/// caller keeps the JSON.
const MAX_RESULT_BYTES: Scaled = Scaled { base: 8 << 20, per_event_byte: 4 };

/// Returns true if a running filter must stop. A filter calls the function about once per millisecond.
pub type StopCheck = Arc<dyn Fn() -> bool + Send + Sync>;

/// Lets a caller share memory among concurrent filters, and stop a filter.
///
/// A filter that completes has the same result under any grant. A caller can therefore begin with a small
/// grant, and run the filter again with a larger grant after
/// [`ErrorKind::NeedsMemory`](crate::ErrorKind::NeedsMemory).
#[derive(Clone)]
#[non_exhaustive]
pub struct Allowance {
    /// The size of the event. The limits grow with this size. In a chain of maps, use the size of the
    /// original event, so that a map can't raise the limits of the next map.
    pub event_bytes: usize,
    /// The memory that the caller has set aside for the filter.
    pub granted_bytes: usize,
    /// Stops the filter.
    pub stop: Option<StopCheck>,
    /// Whether the filter fails if it orders a string and a number, or tests a number's digits against it. jq
    /// would order every string after every number.
    pub is_strict: bool,
}

impl Allowance {
    /// Grants all the memory that a filter may use for an event of this size.
    #[must_use]
    pub fn new(event_bytes: usize) -> Self {
        Self { event_bytes, granted_bytes: usize::MAX, stop: None, is_strict: false }
    }

    /// Returns the filter's memory limit. A larger grant has no effect.
    #[must_use]
    pub fn max_memory_bytes(&self) -> usize {
        MAX_MEMORY_BYTES.at(self.event_bytes)
    }

    pub(crate) fn max_operations(&self) -> usize {
        MAX_OPERATIONS.at(self.event_bytes)
    }

    pub(crate) fn max_result_bytes(&self) -> usize {
        MAX_RESULT_BYTES.at(self.event_bytes)
    }
}

impl fmt::Debug for Allowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Allowance");
        fields.field("event_bytes", &self.event_bytes).field("granted_bytes", &self.granted_bytes);
        fields.finish_non_exhaustive()
    }
}

/// Why a run ended early. `try` can't catch any of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    Steps,
    Depth,
    Operations,
    Memory,
    Result,
    /// See [`Allowance::is_strict`].
    Comparison,
    /// The caller has stopped the filter.
    Stop,
}

impl Limit {
    pub(crate) fn describe(self, allowance: &Allowance) -> String {
        match self {
            Self::Steps => format!("the filter took more than {MAX_STEPS} steps"),
            Self::Depth => format!("the filter recursed more than {MAX_DEPTH} expressions or values deep"),
            Self::Operations => {
                let millions = allowance.max_operations() / 1_000_000;
                format!("the filter exceeded its time limit of {millions} million operations")
            }
            Self::Memory => {
                let bytes = allowance.max_memory_bytes().min(allowance.granted_bytes);
                format!("the filter needs more than {} MiB of memory", bytes >> 20)
            }
            Self::Result => {
                format!("the map's result is larger than {} MiB", allowance.max_result_bytes() >> 20)
            }
            Self::Comparison => {
                "the filter compares a string with a number; use `tonumber` or `tostring`, or \
                                 declare the CSV column as a `number`"
                    .to_owned()
            }
            Self::Stop => "the filter was stopped".to_owned(),
        }
    }
}

/// Wraps each level of a recursion, and extends the stack when it runs low. The stack reserve is large enough
/// for the callbacks of the shallow levels, which don't check the stack.
#[inline]
pub(crate) fn deeper<T>(run: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(if cfg!(debug_assertions) { 384 << 10 } else { 192 << 10 }, 4 << 20, run)
}
