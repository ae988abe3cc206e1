//! Latencies: how long an event takes from one thread to another.
//!
//! | file | content |
//! |---|---|
//! | `clock` | the clock, and the cost of reading it |
//! | `links` | for each contender, a ring that passes numbers from a thread to a stage |
//! | `ping_pong` | round trips over two rings |
//! | `load` | an open loop, with events at a fixed rate |
//! | `hand_over` | dense and sparse events, for the waits that spin |

mod clock;
pub mod hand_over;
mod links;
mod load;
mod ping_pong;

use std::str::FromStr;

use hdrhistogram::Histogram;

pub use clock::cost as clock_cost;

pub(crate) use links::{DisruptorRs, Limit, Link, Own, Queued};

/// The number of slots in each ring, as in LMAX's test.
const SLOTS: usize = 1024;

/// The kinds of latency that can be measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The time of a round trip over two rings.
    PingPong,
    /// The time from an event's scheduled send time until the stage receives it.
    Load,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 2] = [Self::PingPong, Self::Load];

    /// Returns the name on the command line and in tables.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::PingPong => "ping-pong",
            Self::Load => "load",
        }
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == name);
        found.ok_or_else(|| format!("there is no kind `{name}`: ping-pong | load"))
    }
}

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

    /// Returns the longest latency.
    #[must_use]
    pub fn max(&self) -> u64 {
        self.0.max()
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

/// Measures `rate` events a second, for this many seconds.
pub(crate) fn load(link: &impl Link, rate: i64, seconds: i64) -> Result<Latencies, String> {
    load::measured(link, rate, seconds)
}
