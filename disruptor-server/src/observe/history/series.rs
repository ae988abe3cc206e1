//! Points at regular intervals. They are run-length encoded, so idle pipelines take almost no memory.

use std::collections::VecDeque;
use std::iter::repeat_n;
use std::ops::RangeInclusive;

/// The metrics for one step: an interval of time. Steps are numbered from 1970 on.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Point {
    /// Events per second.
    pub(super) rate: f32,
    /// The number of events that were waiting at the end of the step.
    pub(super) backlog: f32,
    /// The median latency in seconds, or 0 if there were no events.
    pub(super) p50: f32,
    /// The p99 latency in seconds, or 0 if there were no events.
    pub(super) p99: f32,
    /// The events that failed.
    pub(super) failed: f32,
}

impl Point {
    /// Merges consecutive points into one, with their mean rate, maximum backlog and latencies, and total
    /// failures. Returns `None` if there is no data for the whole period.
    pub(super) fn merge(points: impl Iterator<Item = Option<Self>>) -> Option<Self> {
        let mut merged = Self::default();
        let mut count = 0.0;
        for point in points.flatten() {
            merged.rate += point.rate;
            merged.backlog = merged.backlog.max(point.backlog);
            merged.p50 = merged.p50.max(point.p50);
            merged.p99 = merged.p99.max(point.p99);
            merged.failed += point.failed;
            count += 1.0;
        }
        if count == 0.0 {
            return None;
        }
        merged.rate = rounded(f64::from(merged.rate / count));
        Some(merged)
    }
}

/// Rounds a number to four significant digits, so that it serializes compactly.
pub(super) fn rounded(number: f64) -> f32 {
    if number == 0.0 || !number.is_finite() {
        return 0.0;
    }
    let power_of_first_digit = number.abs().log10().floor() as i32;
    // This factor moves exactly four digits in front of the decimal point.
    let factor = 10_f64.powi(3 - power_of_first_digit);
    ((number * factor).round() / factor) as f32
}

/// A run of equal points. A run without a point is a period with no data.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Run {
    pub(super) point: Option<Point>,
    pub(super) length: u64,
}

/// The points up to a step.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Series {
    runs: VecDeque<Run>,
    /// The number of the last step.
    end: u64,
    /// The number of all points.
    length: u64,
}

impl Series {
    /// Returns the number of the last step.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn runs(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter()
    }

    /// Adds the point for a step, and keeps only the last `max_points`. `None` means that the step has no
    /// data.
    ///
    /// If the series has already reached `step`, as after the clock was set back, the points from `step`
    /// onward are removed first.
    pub(super) fn put(&mut self, step: u64, point: Option<Point>, max_points: u64) {
        if step <= self.end {
            self.cut_end(self.end + 1 - step);
        } else if self.length > 0 {
            self.append(Run { point: None, length: step - self.end - 1 });
        }
        self.append(Run { point, length: 1 });
        self.end = step;
        self.cut_start(self.length.saturating_sub(max_points));
    }

    /// Removes the first `count` points.
    fn cut_start(&mut self, mut count: u64) {
        while count > 0
            && let Some(first) = self.runs.front_mut()
        {
            let cut = count.min(first.length);
            first.length -= cut;
            self.length -= cut;
            count -= cut;
            if first.length == 0 {
                self.runs.pop_front();
            }
        }
    }

    /// Appends points without changing the number of the last step.
    fn append(&mut self, run: Run) {
        if run.length == 0 {
            return;
        }
        self.length += run.length;
        match self.runs.back_mut() {
            Some(last) if last.point == run.point => last.length += run.length,
            _ => self.runs.push_back(run),
        }
    }

    /// Removes the last `count` points, without changing the number of the last step.
    fn cut_end(&mut self, mut count: u64) {
        while count > 0
            && let Some(last) = self.runs.back_mut()
        {
            let cut = count.min(last.length);
            last.length -= cut;
            self.length -= cut;
            count -= cut;
            if last.length == 0 {
                self.runs.pop_back();
            }
        }
    }

    /// Returns the points of these steps, with `None` for each step outside the series.
    pub(super) fn window(&self, steps: RangeInclusive<u64>) -> impl Iterator<Item = Option<Point>> {
        let start = *steps.start();
        let count = (steps.end() + 1).saturating_sub(start);
        let first_stored = self.end + 1 - self.length;
        let stored = self.runs.iter().flat_map(|run| repeat_n(run.point, run.length as usize));
        // At most one of these two is above 0, depending on whether `start` is before the series or not.
        let missing_steps = first_stored.saturating_sub(start);
        let skipped_points = start.saturating_sub(first_stored);
        let padding = repeat_n(None, missing_steps as usize);
        let stored_from_start = stored.skip(skipped_points as usize);
        padding.chain(stored_from_start).chain(std::iter::repeat(None)).take(count as usize)
    }

    /// Rebuilds a series from what [`runs`](Self::runs) returned. `end` is the number of its last step.
    /// Returns an empty series if damaged runs add up to too many points.
    pub(super) fn restore(end: u64, runs: impl Iterator<Item = Run>, max_points: u64) -> Self {
        let mut series = Self::default();
        for run in runs {
            // Limit each run, so that damaged lengths can't overflow the total.
            series.append(Run { length: run.length.min(max_points), ..run });
        }
        // An intact series keeps to the limit, and has at most one point for each step up to `end`.
        if series.length <= max_points && series.length <= end {
            Self { end, ..series }
        } else {
            Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn point(rate: u8) -> Option<Point> {
        (rate > 0).then(|| Point { rate: rate.into(), ..Point::default() })
    }

    #[test]
    fn numbers_keep_four_digits() {
        assert_eq!([0.0, 123_456.0, 0.000_123_456, 1.0].map(rounded), [0.0, 123_500.0, 0.000_123_5, 1.0]);
        assert_eq!(rounded(f64::NAN), 0.0);
    }

    #[test]
    fn equal_points_take_the_room_of_one() {
        let mut series = Series::default();
        for step in 1..1_000 {
            series.put(step, point(7), 360);
        }
        assert_eq!((series.runs.len(), series.length), (1, 360));
    }

    proptest! {
        /// The series must equal a plain list of all points, while the clock advances, goes back and jumps
        /// ahead.
        #[test]
        fn a_series_is_the_same_as_a_plain_list(steps in prop::collection::vec((-3_i64..6, 0_u8..3), 1..60)) {
            let mut series = Series::default();
            let mut plain = vec![None; 1_000];
            let mut now = 500_usize;
            for (ahead, rate) in steps {
                now = now.saturating_add_signed(ahead as isize);
                series.put(now as u64, point(rate), 20);
                plain[now] = point(rate);
                plain[now + 1..].fill(None);
                plain[..now + 1 - 20].fill(None);
            }
            let window = series.window(now as u64 - 25..=now as u64 + 2).collect::<Vec<_>>();
            prop_assert_eq!(&window, &plain[now - 25..=now + 2]);
            let restored = Series::restore(series.end(), series.runs().copied(), 20);
            prop_assert_eq!(restored, series);
        }
    }
}
