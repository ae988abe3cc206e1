//! Removes the steps that aren't needed to reproduce a fault.

use super::network::Run;
use super::{Case, Counterexample, Fault, Report};

/// How many times a shortened case runs before it counts as passing. A nondeterministic fault may not appear
/// in every run.
const RUNS_PER_FAST_CASE: usize = 4;

/// The maximum number of runs, which bounds the time of shrinking.
const MAX_TOTAL_RUNS: usize = 20_000;

/// A case with a slow check runs only once, but counts as this many runs.
const SLOW_CASE_COST_IN_RUNS: usize = MAX_TOTAL_RUNS / 12;

/// Shortens a counterexample by removing ranges of steps, from large to small. `run` runs each shorter case,
/// and the removal is kept if the same kind of fault still occurs.
pub(super) fn shrink(run: &Run<'_>, mut found: Counterexample) -> Counterexample {
    // Only the last step has failed, so the earlier slow checks have passed.
    let Case(steps) = &mut found.case;
    let last = steps.pop();
    steps.retain(|step| !step.is_slow_check());
    steps.extend(last);
    let mut runs_spent = 0;
    let mut length = found.case.steps().div_ceil(2);
    while length > 1 {
        found = remove_ranges(run, found, length, &mut runs_spent);
        length /= 2;
    }
    // Single steps are tried again for as long as that shortens the case.
    loop {
        let steps_before = found.case.steps();
        found = remove_ranges(run, found, 1, &mut runs_spent);
        if found.case.steps() >= steps_before {
            return found;
        }
    }
}

/// Tries to remove each range of `length` steps, from the last to the first. Stops early once `runs_spent`
/// reaches `MAX_TOTAL_RUNS`.
fn remove_ranges(
    run: &Run<'_>,
    mut found: Counterexample,
    length: usize,
    runs_spent: &mut usize,
) -> Counterexample {
    let mut end = found.case.steps();
    if found.case.has_slow_check() {
        // `shrink` has left a slow check only as the last step. That step shows the fault,
        // so it must stay.
        end -= 1;
    }
    while end > 0 && *runs_spent < MAX_TOTAL_RUNS {
        let start = end.saturating_sub(length);
        let Case(steps) = &found.case;
        let shorter = Case([&steps[..start], &steps[end..]].concat());
        *runs_spent += if shorter.has_slow_check() { SLOW_CASE_COST_IN_RUNS } else { RUNS_PER_FAST_CASE };
        if let Some(smaller) = reproduce(run, &shorter, found.fault) {
            found = smaller;
        }
        // Go on with the preceding range. A counterexample ends at its fault, which may come before `start`.
        end = start.min(found.case.steps());
    }
    found
}

/// Runs a case until it shows this kind of fault: a few times at most, or once if it takes real time.
fn reproduce(run: &Run<'_>, case: &Case, fault: Fault) -> Option<Counterexample> {
    let runs = if case.has_slow_check() { 1 } else { RUNS_PER_FAST_CASE };
    (0..runs).filter_map(|_| run(case, &mut Report::default()).err()).find(|found| found.fault == fault)
}
