//! Errors in the description of a pipeline, with messages that name the stages.

use std::error::Error;
use std::fmt;

use disruptor_topology::{Code, Concern, Finding, Graph};

use super::new_stage::NewStage;

/// An error in the description of a pipeline, or of a stage that is added to one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The kind of error, in kebab case: `cycle`, `conflict`, `unknown-stage` and so on.
    pub code: &'static str,
    /// What is wrong.
    pub text: String,
    /// How to correct it.
    pub help: String,
}

impl fmt::Display for Problem {
    /// Writes the text, and the help on the next line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\nhelp: {}", self.text, self.help)
    }
}

/// Why a pipeline couldn't be built, with every error in its description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildError {
    /// The errors; at least one.
    pub problems: Vec<Problem>,
}

impl fmt::Display for BuildError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the pipeline cannot be built")?;
        self.problems.iter().try_for_each(|problem| write!(f, "\n{problem}"))
    }
}

impl Error for BuildError {}

/// Finds an error in the description of a single stage.
pub(super) fn of_stage(new: &NewStage) -> Option<Problem> {
    let name = &new.name;
    if new.workers == 0 {
        let text = format!("the pool `{name}` has no workers, so it could never handle an event");
        let help = "give it at least one handler".to_owned();
        return Some(Problem { code: "no-worker", text, help });
    }
    if new.by_key && new.writes {
        let text = format!("the workers of `{name}` write to events, so they cannot use `by_key`");
        let help = format!(
            "remove `by_key`, so that the workers of `{name}` take turns, or let them only read \
             (`Stage::pool`): while one worker writes an event, the others read its key"
        );
        return Some(Problem { code: "key-beside-writer", text, help });
    }
    None
}

/// The error for a stage that refers to an unknown stage name.
pub(super) fn unknown(stage: &str, name: &str, known: &[String]) -> Problem {
    let known: Vec<_> =
        known.iter().filter(|known| *known != stage).map(|known| format!("`{known}`")).collect();
    let help = if known.is_empty() {
        "there are no other stages".to_owned()
    } else {
        format!("the other stages are {}", known.join(", "))
    };
    let text = format!("`{stage}` is ordered relative to `{name}`, but there is no such stage");
    Problem { code: "unknown-stage", text, help }
}

/// The error for a poller that is added through a method that can't return pollers.
pub(super) fn poller_as_stage(name: &str) -> Problem {
    let text = format!("`{name}` is a poller, which this call cannot return");
    let help = "add it with `stages.poller(…)` or `stages.poller_after(…)`".to_owned();
    Problem { code: "poller", text, help }
}

/// The pipeline has too few free words for the new stages and workers.
pub(super) fn no_room(needed: usize, left: usize) -> Problem {
    let text = format!("there is room for {left} more stages and workers, but {needed} are being added");
    let help = "make more room when you build the pipeline: `builder.room_for(128)`".to_owned();
    Problem { code: "no-room", text, help }
}

/// The size of the ring is invalid.
pub(super) fn ring(slots: usize) -> Problem {
    let near = slots.checked_next_power_of_two().map_or(MAX_SLOTS, |next| next.min(MAX_SLOTS));
    let text = format!("a ring cannot have {slots} slots");
    let help = format!("choose a power of two from 1 to {MAX_SLOTS}, such as {near}");
    Problem { code: "ring", text, help }
}

/// There isn't enough memory for the ring.
pub(super) fn memory(slots: usize, bytes: usize) -> Problem {
    let text = format!("there is not enough memory for a ring of {slots} slots with {bytes} bytes each");
    let help = "choose a smaller ring, or smaller events".to_owned();
    Problem { code: "memory", text, help }
}

/// The maximum ring size. Producers may claim sequences beyond the free slots, and even then the claim
/// counter must not overflow into the flag bits of a progress word.
pub(super) const MAX_SLOTS: usize = 1 << 40;

/// Converts a topology finding into a `Problem`. Replaces help texts that mention the macro's syntax.
pub(super) fn of_finding(finding: &Finding, graph: &Graph) -> Problem {
    let help = match finding.code {
        Code::Conflict => conflict(finding, graph),
        Code::EmptyTopology => Some("add a stage: `builder.handle_events_with([Stage::new(…)])`".to_owned()),
        Code::DuplicateStage => Some("rename one of the two stages".to_owned()),
        _ => None,
    };
    Problem {
        code: finding.code.as_str(),
        text: finding.text.clone(),
        help: help.unwrap_or_else(|| finding.help.clone()),
    }
}

/// Returns a help text with the two ways to resolve a conflict.
fn conflict(finding: &Finding, graph: &Graph) -> Option<String> {
    let concerned = |concern: &Concern| match concern {
        Concern::Access(id) => {
            graph.stages().find(|stage| graph.accesses(*stage).any(|(access, _)| access == *id))
        }
        _ => None,
    };
    let mut stages = finding.concerns.iter().filter_map(concerned);
    let (writer, other) = (stages.next()?, stages.next()?);
    let (writer, other) = (graph.name(writer), graph.name(other));
    Some(format!(
        "order them, as in `builder.after([\"{writer}\"]).then([{other}])`, or use `Stage::new` instead of \
         `Stage::writing` if `{writer}` only reads"
    ))
}

/// Converts a syntax finding into a `Problem` that includes its position in the chains string.
pub(super) fn in_text(finding: &Finding, chains: &str) -> Problem {
    let place = finding.concerns.iter().find_map(|concern| match concern {
        Concern::Text(range) => chains.get(range.clone()).map(|text| (range.start, text)),
        _ => None,
    });
    let place = place.map_or_default(|(at, text)| format!(" (at byte {at}: `{text}`)"));
    Problem {
        code: finding.code.as_str(),
        text: format!("{}{place}", finding.text),
        help: finding.help.clone(),
    }
}

/// The error for a stage that appears in the chains, but wasn't passed to the builder.
pub(super) fn not_given(name: &str) -> Problem {
    let text = format!("the chains name `{name}`, but no stage with this name is in the list");
    let help = format!("add the stage to the list: `Stage::new(\"{name}\", …)`");
    Problem { code: "unknown-stage", text, help }
}

/// The error for a stage that was passed to the builder, but doesn't appear in the chains.
pub(super) fn not_in_chains(name: &str) -> Problem {
    let text = format!("the stage `{name}` is in the list, but not in the chains");
    let help = format!("add `{name}` to a chain, or add the stage with `handle_events_with`");
    Problem { code: Code::Unreachable.as_str(), text, help }
}

/// The number of workers in the chains differs from the pool's actual number.
pub(super) fn other_count(name: &str, said: usize, given: usize) -> Problem {
    let text = format!("the chains say `[{name}; {said}]`, but the pool `{name}` has {given} workers");
    let help = format!(
        "write `[{name}; {given}]`, or create the pool with {said} workers: `Stage::pool(\"{name}\", …)`"
    );
    Problem { code: "worker-count", text, help }
}
