//! The kept scenarios, and the list of the faults that aren't mended yet.

use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use clap::ValueEnum;

use super::runner::Runner;
use super::{Result, about, names_in, read_scenario};
use crate::cluster::{Check, Finding, Report};
use crate::scenario::Scenario;

const EXTENSION: &str = ".scenario";
const LIST: &str = "unmended.txt";

/// Any change to the programs changes the order of their threads. So a fault counts as mended only if its
/// scenario passes with this many seeds.
const SEEDS_UNTIL_MENDED: u64 = 40;

/// A line of the list.
struct Fault {
    scenario: String,
    checks: Vec<Check>,
    /// A finding of one of the checks is this fault if its history has one text of each list.
    signs: Vec<Vec<String>>,
}

pub(super) struct Unmended(Vec<Fault>);

pub(super) fn path_of(runner: &Runner, name: &str) -> PathBuf {
    runner.scenarios.join(format!("{name}{EXTENSION}"))
}

impl Unmended {
    pub(super) fn read(runner: &Runner) -> Result<Self> {
        let path = runner.scenarios.join(LIST);
        let text = fs::read_to_string(&path).map_err(about(&path))?;
        let exists = |name: &str| path_of(runner, name).exists();
        Ok(Self::parse(&text, exists).map_err(about(&path))?)
    }

    fn parse(text: &str, exists: impl Fn(&str) -> bool) -> std::result::Result<Self, String> {
        let mut faults = Vec::new();
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
            let mut fields = line.split('#').next().unwrap_or_default().split(';').map(str::trim);
            let Some(scenario) = fields.next().filter(|name| !name.is_empty()) else { continue };
            if !exists(scenario) {
                return Err(format!("line {number}: there is no file {scenario}{EXTENSION} next to it"));
            }
            let names = fields.next().unwrap_or_default().split('|');
            let checks: Option<_> = names.map(|name| Check::from_str(name.trim(), false).ok()).collect();
            let checks =
                checks.ok_or(format!("line {number}: after `;`, name checks of `ci/explore language`"))?;
            let signs: Vec<Vec<_>> =
                fields.map(|it| it.split('|').map(|word| word.trim().to_owned()).collect()).collect();
            if signs.iter().flatten().any(String::is_empty) {
                return Err(format!("line {number}: an empty sign would match every finding, so remove it"));
            }
            faults.push(Fault { scenario: scenario.to_owned(), checks, signs });
        }
        Ok(Self(faults))
    }

    /// Returns the name of the listed fault that a finding looks like.
    pub(super) fn explain(&self, scenario: &Scenario, report: &Report, finding: &Finding) -> Option<&str> {
        self.0
            .iter()
            .find(|fault| fault.matches(scenario, report, finding))
            .map(|fault| fault.scenario.as_str())
    }
}

impl Fault {
    fn matches(&self, scenario: &Scenario, report: &Report, finding: &Finding) -> bool {
        // Later steps can't have caused it.
        let found = format!("FOUND {finding}");
        let earlier = report.history.iter().take_while(|line| !line.ends_with(&found));
        let cluster = scenario.to_string().lines().next().unwrap_or_default().to_owned();
        let lines: Vec<_> = earlier.chain([&cluster, &found]).collect();
        let occurs = |word: &String| lines.iter().any(|line| has_words(line, word));
        self.checks.contains(&finding.check) && self.signs.iter().all(|words| words.iter().any(occurs))
    }
}

/// Whether a line has this text, other than as a part of longer words.
fn has_words(line: &str, text: &str) -> bool {
    let is_in_word = |letter: char| letter.is_alphanumeric() || letter == '-';
    line.match_indices(text).any(|(start, _)| {
        let joins_before = text.starts_with(char::is_alphanumeric) && line[..start].ends_with(is_in_word);
        let joins_after =
            text.ends_with(char::is_alphanumeric) && line[start + text.len()..].starts_with(is_in_word);
        !joins_before && !joins_after
    })
}

pub(super) fn run_all(runner: &Runner) -> Result<bool> {
    let unmended = Unmended::read(runner)?;
    let mut scenarios = Vec::new();
    for name in names_in(&runner.scenarios, EXTENSION)? {
        let scenario = read_scenario(&path_of(runner, &name))?;
        scenarios.push((name, scenario));
    }
    if scenarios.is_empty() {
        return Err(format!("{} has no scenario to run", runner.scenarios.display()).into());
    }
    let (queue, failures) = (Mutex::new(scenarios.iter()), AtomicUsize::new(0));
    let next = || queue.lock().expect("no job panics").next();
    runner.in_parallel(|lane| {
        while let Some((name, scenario)) = next() {
            match judge(runner, &unmended, name, scenario, lane)? {
                Ok(verdict) => println!("scenario {name} ... {verdict}"),
                Err(reason) => {
                    println!("scenario {name} ... FAILED\n{reason}");
                    // Relaxed: it is read only after the threads were joined.
                    failures.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
        Ok(())
    })?;
    let failures = failures.into_inner();
    println!("{} scenarios are as expected, and {failures} aren't", scenarios.len() - failures);
    Ok(failures == 0)
}

fn judge(
    runner: &Runner,
    unmended: &Unmended,
    name: &str,
    scenario: &Scenario,
    lane: usize,
) -> Result<std::result::Result<String, String>> {
    let mut unseen: Vec<_> = unmended.0.iter().filter(|fault| fault.scenario == name).collect();
    let is_listed = !unseen.is_empty();
    for addend in 0..SEEDS_UNTIL_MENDED {
        let scenario = scenario.with_seed_added(addend);
        let report = runner.run(&scenario, lane)?;
        let history = report.history.join("\n");
        // A scenario that should pass has no excuse, because it may be the test of a mend.
        let is_excused = |finding| is_listed && unmended.explain(&scenario, &report, finding).is_some();
        if !report.findings.iter().all(is_excused) {
            return Ok(Err(format!("{scenario}\n{history}")));
        }
        if !is_listed {
            return Ok(if report.skipped == 0 {
                Ok("ok".to_owned())
            } else {
                Err(format!("it skips steps:\n{history}"))
            });
        }
        unseen.retain(|fault| {
            !report.findings.iter().any(|finding| fault.matches(&scenario, &report, finding))
        });
        if unseen.is_empty() {
            return Ok(Ok(format!("unmended, with the seed {}", scenario.setup().seed)));
        }
    }
    Ok(Err(format!(
        "{SEEDS_UNTIL_MENDED} seeds don't find its fault: if that is mended, remove its line from {LIST}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_is_known_only_with_all_signs_before_it() {
        let unmended = Unmended::parse("old; lost|changed; add|copy; power\n", |_| true).expect("valid");
        let is_known = |check, earlier: &[&str]| {
            let finding = Finding { check, text: "an event is gone".to_owned() };
            let mut history: Vec<_> = earlier.iter().map(|line| (*line).to_owned()).collect();
            history.extend([format!("FOUND {finding}"), "add a".to_owned()]);
            let scenario = Scenario::parse("cluster --padding 1").expect("valid");
            unmended.explain(&scenario, &Report { history, ..Report::default() }, &finding).is_some()
        };
        assert!(is_known(Check::Changed, &["copy a b", "power all"]));
        assert!(!is_known(Check::Doubled, &["copy a b", "power all"]));
        assert!(!is_known(Check::Lost, &["copy a b"]));
        assert!(!is_known(Check::Lost, &["copy-all", "power all"]));
    }

    #[test]
    fn a_wrong_line_of_the_list_is_named() {
        for (text, expected) in [
            ("# why\ngone; lost", "line 2: there is no file gone.scenario"),
            ("old", "line 1: after `;`, name checks"),
            ("old; lost; add|", "line 1: an empty sign"),
        ] {
            let error = Unmended::parse(text, |name| name == "old").err().expect(text);
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
