//! Repeats runs during which the hypervisor has moved the machine's cores.
//!
//! A hypervisor moves virtual cores while they are idle. Two cores may share a cache at one moment and be on
//! different dies the next. Moving a cache line between dies takes six times as long. Core-to-core latency is
//! therefore measured before and after each run. A run waits for the usual placement, and is repeated if the
//! cores moved during the run. This applies to all contenders.

use std::thread;
use std::time::{Duration, Instant};

use crate::figures::Line;
use crate::line;
use crate::statistics::median;

/// Latencies that differ by less than this factor belong to the same placement.
const SAME_PLACEMENT_FACTOR: f64 = 1.5;
/// The number of samples used to find the usual placement. The samples span half a minute, because the cores
/// may keep one placement for ten seconds. A placement counts only if it appears in a tenth of the samples,
/// because some faster placements are too rare to wait for.
const MANY: usize = 60;
const OFTEN: usize = MANY / 10;
/// The pause between two of these measurements, as a multiple of `IDLE`.
const APART: u32 = 3;
/// The pause between two measurements. The hypervisor moves only cores that idle.
const IDLE: Duration = Duration::from_millis(150);
/// The maximum wait for the usual placement to return, unless an earlier wait has timed out.
const MAX_SETTLE_TIME: Duration = Duration::from_secs(20);
/// The maximum number of attempts for a run.
const MAX_ATTEMPTS: u32 = 4;

/// Measures the core-to-core latency in ns. Returns `None` if there is only one core.
type Measure = Box<dyn FnMut() -> Option<f64>>;

/// The usual placement of the two cores, and how often they were moved.
pub(crate) struct Placement {
    measure: Measure,
    idle: Duration,
    patience: Duration,
    /// The usual core-to-core latency, or `None` if any placement is accepted.
    usual: Option<f64>,
    /// The latencies measured before the accepted runs.
    lines: Vec<f64>,
    /// Runs that were repeated.
    again: usize,
    /// Runs that were accepted although the cores had been moved.
    elsewhere: usize,
}

impl Placement {
    /// Finds the usual placement, which takes half a minute.
    pub(crate) fn usual() -> Self {
        let mut placement = Self::any();
        placement.find();
        placement
    }

    /// Accepts any placement.
    pub(crate) fn any() -> Self {
        Self::measured_by(Box::new(line::latency), IDLE)
    }

    fn measured_by(measure: Measure, idle: Duration) -> Self {
        Self {
            measure,
            idle,
            patience: MAX_SETTLE_TIME,
            usual: None,
            lines: Vec::new(),
            again: 0,
            elsewhere: 0,
        }
    }

    fn find(&mut self) {
        let mut lines: Vec<f64> = Vec::new();
        while lines.len() < MANY {
            let Some(line) = (self.measure)() else { return };
            lines.push(line);
            thread::sleep(self.idle * APART);
        }
        lines.sort_by(f64::total_cmp);
        // Find the lowest group of similar latencies that occurs often enough, and take its median.
        self.usual = lines.iter().find_map(|least| {
            let alike: Vec<f64> = lines
                .iter()
                .copied()
                .filter(|line| (*least..least * SAME_PLACEMENT_FACTOR).contains(line))
                .collect();
            if alike.len() >= OFTEN { median(alike) } else { None }
        });
    }

    /// The core-to-core latencies of the accepted runs. `None` if there were no such runs, or there is only
    /// one core.
    pub(crate) fn line(&self) -> Option<Line> {
        let Self { lines, again, elsewhere, .. } = self;
        Some(Line {
            least: lines.iter().copied().min_by(f64::total_cmp)?,
            median: median(lines.clone())?,
            most: lines.iter().copied().max_by(f64::total_cmp)?,
            again: *again,
            elsewhere: *elsewhere,
        })
    }

    /// Calls `run` with the cores in their usual placement, if possible. If `counts` returns true for a
    /// result, the run isn't repeated, even if the cores were moved.
    pub(crate) fn run<T>(&mut self, mut run: impl FnMut() -> T, counts: impl Fn(&T) -> bool) -> T {
        let mut tries = 1;
        loop {
            let before = self.settle();
            let result = run();
            let stayed = before.is_none_or(|line| self.is_usual(line))
                && (self.measure)().is_none_or(|line| self.is_usual(line));
            if stayed || tries == MAX_ATTEMPTS || counts(&result) {
                self.lines.extend(before);
                self.elsewhere += usize::from(!stayed);
                return result;
            }
            tries += 1;
            self.again += 1;
        }
    }

    /// Waits, with a timeout, until the cores are in their usual placement. Returns the core-to-core latency.
    fn settle(&mut self) -> Option<f64> {
        let begun = Instant::now();
        loop {
            let line = (self.measure)()?;
            if self.is_usual(line) {
                self.patience = MAX_SETTLE_TIME;
                return Some(line);
            }
            if begun.elapsed() >= self.patience {
                // The cores may never return to their usual placement, so the next run waits less.
                self.patience /= 2;
                return Some(line);
            }
            thread::sleep(self.idle);
        }
    }

    fn is_usual(&self, line: f64) -> bool {
        self.usual.is_none_or(|usual| alike(line, usual))
    }
}

fn alike(a: f64, b: f64) -> bool {
    a < b * SAME_PLACEMENT_FACTOR && b < a * SAME_PLACEMENT_FACTOR
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A placement whose measurements return these latencies, and then keep repeating the last value.
    fn placement(lines: &[f64]) -> Placement {
        let mut lines = lines.to_vec();
        lines.reverse();
        let measure =
            move || Some(if lines.len() > 1 { lines.pop().expect("there are two") } else { lines[0] });
        Placement::measured_by(Box::new(measure), Duration::ZERO)
    }

    fn usual(lines: &[f64]) -> Option<f64> {
        let mut placement = placement(lines);
        placement.find();
        placement.usual
    }

    #[test]
    fn usual_placement_is_the_nearest_that_occurs_often() {
        assert_eq!(usual(&[22.0]), Some(22.0));
        // The cores are far apart for a dozen measurements, and then close together.
        assert_eq!(usual(&[[220.0; 12], [35.0; 12]].concat()), Some(35.0));
        // Two samples come from threads on the same core (15 ns), seven from nearby cores (about 36 ns), and
        // the rest from distant cores.
        let mut lines = vec![15.0, 210.0, 36.0, 215.0, 15.0, 34.0, 36.0, 36.0, 38.0, 36.0, 33.0];
        lines.resize(MANY, 220.0);
        assert_eq!(usual(&lines), Some(36.0));
        // The cores are close together too rarely to count.
        lines[3..].fill(220.0);
        assert_eq!(usual(&lines), Some(220.0));
    }

    #[test]
    fn run_waits_until_the_cores_are_back() {
        let mut placement = placement(&[220.0, 210.0, 33.0, 35.0]);
        placement.usual = Some(36.0);
        assert_eq!(placement.run(|| 7, |_| false), 7);
        assert_eq!((placement.lines, placement.again, placement.elsewhere), (vec![33.0], 0, 0));
    }

    #[test]
    fn run_is_repeated_if_the_cores_were_moved_unless_it_counts() {
        for (counts, runs, again, elsewhere) in [(false, 2, 1, 0), (true, 1, 0, 1)] {
            let mut placement = placement(&[36.0, 220.0, 36.0]);
            placement.usual = Some(36.0);
            let mut made = 0;
            placement.run(|| made += 1, |()| counts);
            assert_eq!(
                (made, placement.again, placement.elsewhere, placement.lines),
                (runs, again, elsewhere, vec![36.0])
            );
        }
    }

    #[test]
    fn cores_that_never_come_back_cost_less_and_less_time() {
        let mut placement = placement(&[220.0]);
        (placement.usual, placement.patience) = (Some(36.0), Duration::from_millis(4));
        let mut made = 0;
        placement.run(|| made += 1, |()| false);
        assert_eq!((made, placement.again, placement.elsewhere, placement.lines), (4, 3, 1, vec![220.0]));
        assert!(placement.patience < Duration::from_millis(1));
    }

    #[test]
    fn one_core_has_no_placement_to_wait_for() {
        let mut placement = Placement::measured_by(Box::new(|| None), IDLE);
        placement.find();
        assert_eq!(placement.run(|| 7, |_| false), 7);
        assert_eq!((placement.lines, placement.again, placement.elsewhere), (vec![], 0, 0));
    }
}
