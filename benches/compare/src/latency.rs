//! Latencies: how long an event takes from one thread to another.
//!
//! | file | content |
//! |---|---|
//! | `clock` | the clock |
//! | `links` | for each contender, a ring that passes numbers from a thread to a stage |
//! | `ping_pong` | round trips over two rings |
//! | `hand_over` | dense and sparse events, for the waits that spin |

mod clock;
pub mod hand_over;
mod links;
mod ping_pong;

use hdrhistogram::Histogram;

pub(crate) use links::{DisruptorRs, Limit, Link, Own, Queued};

/// The number of slots in each ring, as in LMAX's test.
const SLOTS: usize = 1024;

/// The longest latency that is recorded exactly, in nanoseconds.
const HOUR: u64 = 3_600_000_000_000;

/// The measured latencies, in nanoseconds.
#[derive(Clone, Debug)]
pub struct Latencies(Histogram<u64>);

impl Latencies {
    /// Returns the latency at this quantile, to three significant digits.
    #[must_use]
    pub fn quantile(&self, part: f64) -> u64 {
        self.0.value_at_quantile(part)
    }

    /// Returns the number of samples.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// The histogram covers one nanosecond to one hour, with three significant digits.
    fn new() -> Self {
        Self(Histogram::new_with_bounds(1, HOUR, 3).expect("bounds in order"))
    }

    /// Records a latency, clamped to between one nanosecond and one hour.
    fn record(&mut self, latency: i64) {
        self.0.saturating_record(latency.max(1) as u64);
    }
}

/// Measures `events` round trips, with a pause of a microsecond before each.
pub(crate) fn ping_pong(link: &impl Link, events: i64) -> Result<Latencies, String> {
    ping_pong::measured(link, events, 1_000)
}
