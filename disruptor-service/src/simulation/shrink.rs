//! Removes the steps that aren't needed to reproduce a fault.

use super::network::Run;
use super::{Case, Counterexample, Report};

/// How many times a shortened case runs before it counts as passing. A nondeterministic fault may not appear
/// in every run.
const RUNS: usize = 4;

/// The maximum number of runs, which bounds the time of shrinking.
const MAX_RUNS: usize = 20_000;

/// A run that pauses in real time counts as this many runs.
const RUNS_PER_PAUSE: usize = MAX_RUNS / 12;

/// Tries to remove ranges of steps, from large to small. A removal is kept if the same kind of fault still
/// occurs.
pub(super) fn shrink(run: &Run<'_>, mut found: Counterexample) -> Counterexample {
    // The last step has shown the fault. Drop the slow checks before it, which have passed, and would slow
    // down every run.
    let last = found.case.0.pop();
    found.case.0.retain(|step| !step.is_slow());
    found.case.0.extend(last);
    let mut length = found.case.steps().div_ceil(2);
    let mut cost = 0;
    while length > 0 {
        let steps_before = found.case.steps();
        found = remove_ranges(run, found, length, &mut cost);
        // Single steps are tried again for as long as that shortens the case.
        let tries_again = length == 1 && found.case.steps() < steps_before;
        if !tries_again {
            length /= 2;
        }
    }
    found
}

/// Tries to remove each range of `length` steps, from the last to the first. Adds its runs to `cost`, and
/// stops once that reaches `MAX_RUNS`.
fn remove_ranges(
    run: &Run<'_>,
    mut found: Counterexample,
    length: usize,
    cost: &mut usize,
) -> Counterexample {
    // If the case ends with a slow check, never remove that step, because the fault depends on it.
    let mut end = found.case.steps().saturating_sub(usize::from(found.case.pauses()));
    while end > 0 && *cost < MAX_RUNS {
        let start = end.saturating_sub(length);
        let shorter = Case([&found.case.0[..start], &found.case.0[end..]].concat());
        let (runs, counted_runs) = if shorter.pauses() { (1, RUNS_PER_PAUSE) } else { (RUNS, RUNS) };
        *cost += counted_runs;
        let mut faults = (0..runs).filter_map(|_| run(&shorter, &mut Report::default()).err());
        if let Some(smaller) = faults.find(|smaller| smaller.fault == found.fault) {
            found = smaller;
        }
        // A counterexample ends at its fault, which may now come before `start`.
        end = start.min(found.case.steps());
    }
    found
}
