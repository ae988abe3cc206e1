//! Histograms of durations.

use std::fmt;
use std::time::Duration;

use hdrhistogram::Histogram;

/// The latency of a stage since its start, estimated from samples. See
/// [`Pipeline::latency`](crate::Pipeline::latency).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct StageLatency {
    /// From the producer's claim of an event's slot until the stage calls its handler with the event. This
    /// includes the time in all upstream stages.
    pub waiting: Durations,
    /// How long that call takes.
    pub handling: Durations,
}

impl StageLatency {
    /// Adds the samples of another worker.
    pub(crate) fn add(&mut self, other: &Self) {
        for (own, other) in [(&mut self.waiting, &other.waiting), (&mut self.handling, &other.handling)] {
            own.0.add(&other.0).expect("all histograms have the same bounds");
        }
    }
}

/// A histogram of durations up to an hour, with an error below 1 %. Longer ones count as an hour.
#[derive(Clone, PartialEq)]
pub struct Durations(Histogram<u64>);

// The counts are integers.
impl Eq for Durations {}

const MAX_NANOS: u64 = 3600 * 1_000_000_000;

impl Default for Durations {
    fn default() -> Self {
        Self(Histogram::new_with_bounds(1, MAX_NANOS, 2).expect("the bounds are valid"))
    }
}

impl Durations {
    pub(super) fn record(&mut self, duration: Duration, events: u64) {
        self.0.saturating_record_n(duration.as_nanos().min(MAX_NANOS.into()) as u64, events);
    }

    /// The number of events that the samples stand for.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.0.len()
    }

    /// The duration that this share of the events doesn't exceed: 0.5 for the median, 1 for the longest
    /// sample. It is zero if there are no samples.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Duration {
        Duration::from_nanos(self.0.value_at_quantile(share))
    }

    /// The mean duration, or zero if there are no samples.
    #[must_use]
    pub fn mean(&self) -> Duration {
        Duration::from_nanos(self.0.mean() as u64)
    }

    /// Returns the sum and the buckets of a Prometheus histogram, in seconds. The bounds are 1, 2.5 and 5
    /// times each power of ten, from 100 ns to 50 s.
    #[cfg(feature = "prometheus")]
    pub(crate) fn sum_and_buckets(&self) -> (f64, Vec<(f64, u64)>) {
        let bounds =
            (1..10).flat_map(|power| [10, 25, 50].map(|step| (step * 10_u64.pow(power)) as f64 / 1e9));
        let mut buckets: Vec<_> = bounds.chain([f64::INFINITY]).map(|bound| (bound, 0)).collect();
        let mut sum = 0.0;
        for value in self.0.iter_recorded() {
            let seconds = self.0.median_equivalent(value.value_iterated_to()) as f64 / 1e9;
            let bucket = buckets.partition_point(|(bound, _)| *bound < seconds);
            buckets[bucket].1 += value.count_at_value();
            sum += seconds * value.count_at_value() as f64;
        }
        (sum, buckets)
    }
}

impl fmt::Debug for Durations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Durations")
            .field("events", &self.events())
            .field("p50", &self.quantile(0.5))
            .field("p99", &self.quantile(0.99))
            .field("max", &self.quantile(1.0))
            .finish()
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Durations {
    /// Writes `events`, `mean_ns`, `p50_ns`, `p99_ns`, `p999_ns` and `max_ns`.
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let quantiles = [("p50_ns", 0.5), ("p99_ns", 0.99), ("p999_ns", 0.999), ("max_ns", 1.0)];
        let quantiles = quantiles.map(|(name, share)| (name, self.0.value_at_quantile(share)));
        let totals = [("events", self.events()), ("mean_ns", self.0.mean() as u64)];
        serializer.collect_map(totals.into_iter().chain(quantiles))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_counts_for_all_its_events() {
        let mut durations = Durations::default();
        durations.record(Duration::from_nanos(100), 99);
        durations.record(Duration::MAX, 1);
        assert_eq!((durations.events(), durations.quantile(0.9).as_nanos()), (100, 100));
        assert!((3600..3636).contains(&durations.quantile(1.0).as_secs()));
        #[cfg(feature = "prometheus")]
        {
            let (_, buckets) = durations.sum_and_buckets();
            assert_eq!((buckets[0], buckets[26], buckets[27]), ((1e-7, 99), (50.0, 0), (f64::INFINITY, 1)));
        }
    }
}
