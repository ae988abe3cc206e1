//! The latencies of events.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use hdrhistogram::Histogram;

/// The time from when a message is published until an agent receives it, measured on a sample of messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct Latency {
    /// The median latency.
    pub p50: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The 99.9th percentile.
    pub p999: Duration,
    /// The maximum latency.
    pub max: Duration,
    /// The number of sampled messages.
    pub samples: u64,
}

/// Longer latencies are clamped to this value.
const MAX_LATENCY: Duration = Duration::from_secs(3600);

/// The distribution of latencies, accurate to 1 %.
#[derive(Clone, PartialEq)]
pub struct LatencyHistogram {
    /// Copy-on-write, so that an idle stage's status and history share one histogram.
    nanos: Arc<Histogram<u64>>,
    sum: Duration,
}

impl Eq for LatencyHistogram {}

impl Default for LatencyHistogram {
    fn default() -> Self {
        let significant_digits = 2;
        // The histogram starts at 2 KiB, and grows with the highest recorded latency.
        let nanos = Histogram::new(significant_digits).expect("two digits are valid");
        Self { nanos: Arc::new(nanos), sum: Duration::ZERO }
    }
}

impl fmt::Debug for LatencyHistogram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LatencyHistogram").field("count", &self.count()).finish_non_exhaustive()
    }
}

impl LatencyHistogram {
    /// Records that `events` events have each had this latency.
    pub(crate) fn record(&mut self, latency: Duration, events: u64) {
        let latency = latency.min(MAX_LATENCY);
        Arc::make_mut(&mut self.nanos)
            .record_n(latency.as_nanos() as u64, events)
            .expect("the histogram grows");
        let capped_events = u32::try_from(events).unwrap_or(u32::MAX);
        self.sum = self.sum.saturating_add(latency.saturating_mul(capped_events));
    }

    /// Returns the number of measured events.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.nanos.len()
    }

    /// Returns the sum of the latencies of all measured events.
    #[must_use]
    pub fn sum(&self) -> Duration {
        self.sum
    }

    /// Returns the cumulative buckets for Prometheus, with upper bounds from 10 µs to 50 s. Each bucket has
    /// the number of events whose latency was within its bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        // The bounds are 10, 25 and 50 µs, then 100, 250 and 500 µs, and so on.
        let units_in_nanos = (3..=9).map(|power| 10_u64.pow(power));
        let bounds = units_in_nanos.flat_map(|unit| [10 * unit, 25 * unit, 50 * unit]);
        bounds.map(|nanos| (Duration::from_nanos(nanos), self.nanos.count_between(0, nanos)))
    }

    /// Returns what was measured after `earlier`, or everything if the measurements have restarted since.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut nanos = Histogram::clone(&self.nanos);
        // The subtraction fails if `earlier` has more samples in some bucket.
        if nanos.subtract(&*earlier.nanos).is_err() || self.sum < earlier.sum {
            return self.clone();
        }
        Self { nanos: Arc::new(nanos), sum: self.sum - earlier.sum }
    }

    /// Returns the percentiles, or `None` if nothing was measured.
    #[must_use]
    pub fn summary(&self) -> Option<Latency> {
        let at = |quantile| Duration::from_nanos(self.nanos.value_at_quantile(quantile));
        if self.nanos.is_empty() {
            return None;
        }
        Some(Latency {
            p50: at(0.5),
            p99: at(0.99),
            p999: at(0.999),
            max: Duration::from_nanos(self.nanos.max()),
            samples: self.count(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_right_to_a_hundredth() {
        let mut latencies = LatencyHistogram::default();
        assert_eq!(latencies.summary(), None);
        (1..=1_000).for_each(|number| latencies.record(Duration::from_micros(number), 1));
        latencies.record(Duration::from_secs(100_000), 1);
        let found = latencies.summary().expect("there are samples");
        for (found, expected) in
            [(found.p50, 501), (found.p99, 991), (found.p999, 1_000), (found.max, 3_600_000_000)]
        {
            let ratio = found.as_secs_f64() / Duration::from_micros(expected).as_secs_f64();
            assert!((0.99..1.01).contains(&ratio), "{found:?} instead of {expected} µs");
        }
    }

    #[test]
    fn buckets_are_cumulative_and_a_difference_has_only_later_events() {
        let mut latencies = LatencyHistogram::default();
        latencies.record(Duration::from_micros(30), 2);
        let earlier = latencies.clone();
        latencies.record(Duration::from_millis(3), 5);
        let buckets: Vec<_> = latencies.buckets().map(|(bound, count)| (bound.as_micros(), count)).collect();
        assert_eq!(buckets[1..3], [(25, 0), (50, 2)]);
        assert_eq!([buckets[7], buckets[8], buckets[20]], [(2_500, 2), (5_000, 7), (50_000_000, 7)]);
        let later = latencies.since(&earlier);
        assert_eq!((later.count(), later.sum()), (5, Duration::from_millis(15)));
        assert_eq!(earlier.since(&latencies), earlier, "the measurements have restarted");
    }
}
