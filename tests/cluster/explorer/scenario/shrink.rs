//! Removes the steps and options that a failure doesn't need.

use super::Scenario;

/// Returns the smallest scenario that it finds for which `fails` is true, as it must be for this one.
pub(crate) fn shrink(mut scenario: Scenario, mut fails: impl FnMut(&Scenario) -> bool) -> Scenario {
    let mut adopt = |scenario: &mut Scenario, candidate: Scenario| {
        if candidate != *scenario && fails(&candidate) {
            *scenario = candidate;
        }
    };
    // Halves first, and single steps last. Going backwards keeps the places of the untried steps.
    let mut length = scenario.steps.len().next_power_of_two();
    while length > 0 {
        for start in (0..scenario.steps.len()).step_by(length).rev() {
            let mut candidate = scenario.clone();
            candidate.steps.drain(start..(start + length).min(scenario.steps.len()));
            adopt(&mut scenario, candidate);
        }
        length /= 2;
    }
    for index in 0..scenario.steps.len() {
        let mut candidate = scenario.clone();
        if let Some((action, _)) = scenario.steps[index].split_once(" |") {
            candidate.steps[index] = action.to_owned();
        }
        adopt(&mut scenario, candidate);
    }
    for index in (0..scenario.options().len()).rev() {
        let mut options = scenario.options();
        let removed = options.remove(index);
        let candidate = scenario.with_options(&options);
        if !removed.starts_with("seed") && Scenario::parse(&candidate.to_string()).is_ok() {
            adopt(&mut scenario, candidate);
        }
    }
    scenario
}
