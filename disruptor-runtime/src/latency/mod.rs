//! Sampled latencies of stages.
//!
//! Producers note the time at which they claim certain sequences. They do that on their slow path, to which
//! a lowered limit sends them, so their fast path is the same with and without the setting. Each stage looks
//! for such a sequence once per batch, and times its handler for that event alone.

mod durations;
mod samples;

pub use durations::{Durations, StageLatency};
pub(crate) use samples::{Recorded, Sampler, Samples};
