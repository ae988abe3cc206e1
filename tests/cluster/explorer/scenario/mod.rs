//! A scenario is text: a line that describes the cluster and its load, and then a line for each step.
//!
//! ```text
//! cluster --seed 7 --routes --pace 100ms
//! pause leader --for 2s
//! backup b | 30ms kill a --for 1s
//! ```
//!
//! After `|` come a delay and a fault, which interrupts the action.

mod generate;
mod language;
mod shrink;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use clap::Parser;

pub(crate) use generate::generate;
pub(crate) use language::{
    Action, BackupOptions, Checkpoint, Damage, Fault, Habit, Harm, MAX_BATCH_EVENTS, MAX_PADDING_BYTES,
    MissedChange, Names, RecoverOptions, Seeds, Setup, Span, Who,
};
pub(crate) use shrink::shrink;

/// Its lines are valid, and have no comments.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Scenario {
    cluster: String,
    steps: Vec<String>,
}

pub(crate) struct Step {
    pub(crate) text: String,
    pub(crate) action: Action,
    pub(crate) interruption: Option<Interruption>,
}

pub(crate) struct Interruption {
    pub(crate) delay: Duration,
    pub(crate) fault: Fault,
}

fn parse_words<T: Parser>(text: &str) -> Result<T, String> {
    T::try_parse_from(text.split_whitespace()).map_err(|error| error.to_string())
}

fn parse_step(text: &str) -> Result<Step, String> {
    let Some((action, interruption)) = text.split_once('|') else {
        return Ok(Step { text: text.to_owned(), action: parse_words(text)?, interruption: None });
    };
    let (delay, fault) = interruption.trim().split_once(' ').ok_or("write a delay and a fault after `|`")?;
    let delay = humantime::parse_duration(delay).map_err(|error| format!("the delay `{delay}`: {error}"))?;
    let Action::Fault(fault) = parse_words(fault)? else { return Err(format!("`{fault}` can't interrupt")) };
    let interruption = Some(Interruption { delay, fault });
    Ok(Step { text: text.to_owned(), action: parse_words(action)?, interruption })
}

impl Scenario {
    /// An error names the line.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut lines = Vec::new();
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
            let line = line.split('#').next().unwrap_or_default();
            let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
            let checked = match line.split(' ').next() {
                Some("") => continue,
                Some("cluster") if lines.is_empty() => parse_words::<Setup>(&line).map(drop),
                _ if lines.is_empty() => {
                    Err("a scenario begins with a line such as `cluster --seed 1`".into())
                }
                _ => parse_step(&line).map(drop),
            };
            checked.map_err(|error| format!("line {number}: {error}"))?;
            lines.push(line);
        }
        if lines.is_empty() {
            return Err("it is empty: begin with a line such as `cluster --seed 1`".to_owned());
        }
        Ok(Self { cluster: lines.remove(0), steps: lines })
    }

    pub(crate) fn setup(&self) -> Setup {
        parse_words(&self.cluster).expect("the line is valid")
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = Step> {
        self.steps.iter().map(|line| parse_step(line).expect("the line is valid"))
    }

    /// Returns the options of the first line, each with its value and without its dashes.
    fn options(&self) -> Vec<&str> {
        self.cluster.split(" --").skip(1).collect()
    }

    fn with_options(&self, options: &[&str]) -> Self {
        Self { cluster: [&["cluster"], options].concat().join(" --"), steps: self.steps.clone() }
    }

    /// Returns the same steps with another seed, and so with another order of threads and requests.
    pub(crate) fn with_seed_added(&self, addend: u64) -> Self {
        let seed = format!("seed {}", self.setup().seed.wrapping_add(addend));
        let mut options = self.options();
        options.retain(|option| !option.starts_with("seed"));
        options.insert(0, &seed);
        self.with_options(&options)
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.cluster)?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}
