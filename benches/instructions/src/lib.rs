//! Instruction counts of the hot path: the measurements, their results and the baseline. The benches in
//! `hot_path` count the instructions, and `check` compares the counts with the baseline.

#![forbid(unsafe_code)]

mod baseline;
mod counts;
mod measures;

pub use baseline::{ACCEPT, Baseline, TOLERANCE, compiler, grown, written};
pub use counts::{Counts, Figure, figures};
pub use measures::{Counted, MEASURES, Measure};

/// The number of events or polls that each mean is taken over. It is a multiple of every batch size.
pub const EVENTS: u64 = 102_400;

/// The number of events in the smaller of two pipelines. The larger one has [`EVENTS`] more. Subtracting
/// their counts cancels the fixed costs.
pub const SMALL: u64 = 1_280;

/// The ring size. The ring has room for all events, so no producer waits.
pub const RING: usize = 1 << 17;

const _: () =
    assert!(EVENTS + SMALL < RING as u64 && EVENTS.is_multiple_of(640) && SMALL.is_multiple_of(640));
