//! Measures how long a stage's handler takes. It times only a sample, so that most calls don't read the
//! clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use crate::base::slot::Header;

/// The least distance between two timed calls, by the log's time.
const SAMPLE_INTERVAL_NANOS: u64 = 10_000_000;

/// Each sample moves the average by this fraction of their difference.
const SAMPLE_WEIGHT_DIVISOR: i64 = 16;

/// The moving average of a stage's samples, in nanoseconds. It is 0 before the first one.
#[derive(Debug, Default)]
pub(crate) struct HandlerTime(AtomicI64);

impl HandlerTime {
    pub(crate) fn get(&self) -> Option<Duration> {
        // Relaxed: the average guards no other data.
        let nanos = self.0.load(Ordering::Relaxed).unsigned_abs();
        if nanos == 0 { None } else { Some(Duration::from_nanos(nanos)) }
    }

    /// Moves the average towards a sample. The workers of a shard may overwrite each other's update, but a
    /// lost sample hardly changes an average.
    fn add(&self, sample: Duration) {
        // A sample counts as at least 1 ns, because an average of 0 means that there is no sample yet.
        let sample_nanos = i64::try_from(sample.as_nanos()).unwrap_or(i64::MAX).max(1);
        // Relaxed: the average guards no other data.
        let average = match self.0.load(Ordering::Relaxed) {
            0 => sample_nanos,
            average => average + (sample_nanos - average) / SAMPLE_WEIGHT_DIVISOR,
        };
        // Relaxed: as for the load above.
        self.0.store(average, Ordering::Relaxed);
    }
}

#[derive(Clone)]
pub(crate) struct Stopwatch {
    average: Arc<HandlerTime>,
    /// The first call whose time in the log is at least this is timed.
    next_sample_nanos: u64,
}

impl Stopwatch {
    pub(crate) fn new(average: &Arc<HandlerTime>) -> Self {
        Self { average: Arc::clone(average), next_sample_nanos: 0 }
    }

    /// Runs the handler for a call, and times it if a sample is due.
    #[inline(always)]
    pub(crate) fn time<T>(&mut self, header: &Header, handler: impl FnOnce() -> T) -> T {
        // Use the call's time in the log to decide whether a sample is due, which avoids reading the clock.
        let started = (header.time >= self.next_sample_nanos).then(Instant::now);
        let result = handler();
        if let Some(started) = started {
            self.record(started, header.time);
        }
        result
    }

    #[cold]
    fn record(&mut self, started: Instant, log_time_nanos: u64) {
        self.average.add(started.elapsed());
        self.next_sample_nanos = log_time_nanos.saturating_add(SAMPLE_INTERVAL_NANOS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_average_begins_at_the_first_sample_and_follows_the_later_ones() {
        let average = HandlerTime::default();
        assert_eq!(average.get(), None);
        average.add(Duration::from_micros(16));
        assert_eq!(average.get(), Some(Duration::from_micros(16)));
        average.add(Duration::from_micros(32));
        assert_eq!(average.get(), Some(Duration::from_micros(17)));
    }
}
