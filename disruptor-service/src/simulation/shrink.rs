//! Removes the steps that aren't needed to reproduce a fault.
//!
//! A *slow check* is a step that takes real time: `pause`, `clock` or `process`. `Case::pauses` is true if a
//! case has any of them.

use super::network::Run;
use super::{Case, Counterexample, Fault, Report};

/// How many times a shortened case runs before it counts as passing. A nondeterministic fault may not appear
/// in every run.
const RUNS: usize = 4;

/// The maximum number of runs, which bounds the time of shrinking.
const MAX_RUNS: usize = 20_000;

/// A run that pauses in real time counts as this many runs.
const RUNS_PER_PAUSE: usize = MAX_RUNS / 12;

/// Shortens a counterexample by removing ranges of steps, from large to small. `run` runs each shorter case,
/// and the removal is kept if the same kind of fault still occurs.
pub(super) fn shrink(run: &Run<'_>, mut found: Counterexample) -> Counterexample {
    remove_passed_slow_checks(&mut found.case);
    // The number of runs so far. `remove_ranges` gives up once it reaches `MAX_RUNS`.
    let mut cost = 0;
    let mut length = found.case.steps().div_ceil(2);
    while length > 1 {
        found = remove_ranges(run, found, length, &mut cost);
        length /= 2;
    }
    // Single steps are tried again for as long as that shortens the case.
    loop {
        let steps_before = found.case.steps();
        found = remove_ranges(run, found, 1, &mut cost);
        if found.case.steps() >= steps_before {
            return found;
        }
    }
}

/// Removes the steps that take real time, except the last step, which has shown the fault. The others have
/// passed, and would slow down every run.
fn remove_passed_slow_checks(Case(steps): &mut Case) {
    let last = steps.pop();
    steps.retain(|step| !step.is_slow());
    steps.extend(last);
}

/// Tries to remove each range of `length` steps, from the last to the first. Adds its runs to `cost`, and
/// stops once that reaches `MAX_RUNS`.
fn remove_ranges(
    run: &Run<'_>,
    mut found: Counterexample,
    length: usize,
    cost: &mut usize,
) -> Counterexample {
    let mut end = found.case.steps();
    if found.case.pauses() {
        // The slow check is the last step, because `shrink` has removed the others. It must stay, because it
        // is the step that shows the fault.
        end -= 1;
    }
    while end > 0 && *cost < MAX_RUNS {
        let start = end.saturating_sub(length);
        let shorter = Case([&found.case.0[..start], &found.case.0[end..]].concat());
        *cost += if shorter.pauses() { RUNS_PER_PAUSE } else { RUNS };
        if let Some(smaller) = reproduce(run, &shorter, found.fault) {
            found = smaller;
        }
        // A counterexample ends at its fault, which may now come before `start`.
        end = start.min(found.case.steps());
    }
    found
}

/// Runs a case until it shows this kind of fault: at most `RUNS` times, or once if it takes real time.
fn reproduce(run: &Run<'_>, case: &Case, fault: Fault) -> Option<Counterexample> {
    let runs = if case.pauses() { 1 } else { RUNS };
    for _ in 0..runs {
        if let Err(found) = run(case, &mut Report::default())
            && found.fault == fault
        {
            return Some(found);
        }
    }
    None
}
