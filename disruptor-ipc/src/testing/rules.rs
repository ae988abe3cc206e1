//! The invariants that must hold in every run, regardless of the injected faults.

use std::collections::BTreeMap;

use disruptor_runtime::Sequence;

use super::schedule::{Mode, PRODUCER};
use super::trace::{Entry, Event, Trace};

/// An invariant of a ring and its processes, which is checked on the trace of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rule {
    /// The producer and each stage are owned by at most one live process.
    OneOwner,
    /// All processes see the same published events.
    SameCursor,
    /// The state of a ring only moves forward.
    StatesMoveForward,
    /// Sequences never decrease. This applies to published events, even across a restart of the producer, and
    /// to the events that a handler receives within one process.
    SequencesNeverFall,
    /// Every wait ends.
    NoEndlessWait,
    /// Each reporting handler receives every event in order. After a restart, up to a full ring of events may
    /// be redelivered. This doesn't hold for pipelines that withhold events, or that continue without a dead
    /// stage.
    NothingLost,
}

impl Rule {
    /// All rules.
    pub const ALL: [Self; 6] = [
        Self::OneOwner,
        Self::SameCursor,
        Self::StatesMoveForward,
        Self::SequencesNeverFall,
        Self::NoEndlessWait,
        Self::NothingLost,
    ];

    /// Checks the rule.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn check(self, trace: &Trace) -> Result<(), String> {
        for ring in trace.rings() {
            match self {
                Self::OneOwner => one_owner(ring),
                Self::SameCursor => same_cursor(ring, trace.schedule.mode),
                Self::StatesMoveForward => states_move_forward(ring),
                Self::SequencesNeverFall => sequences_never_fall(ring),
                Self::NoEndlessWait => no_endless_wait(ring),
                Self::NothingLost => nothing_lost(ring, trace.slots),
            }?;
        }
        Ok(())
    }
}

fn one_owner(ring: &[Entry]) -> Result<(), String> {
    let mut owners = BTreeMap::new();
    for Entry { process, life, event, .. } in ring {
        match event {
            Event::Attached { .. } => {
                if let Some(owner) = owners.insert(process, life) {
                    return Err(format!("`{process}` has two owners: its incarnations {owner} and {life}"));
                }
            }
            Event::Killed | Event::Ended | Event::Failed { .. } if owners.get(process) == Some(&life) => {
                owners.remove(process);
            }
            _ => {}
        }
    }
    Ok(())
}

fn same_cursor(ring: &[Entry], mode: Mode) -> Result<(), String> {
    // In an ordered run, all processes must report the same count within a step. In a free run, they are
    // queried one after the other while events flow, so the count only must not decrease.
    let (mut before, mut step) = (0, None);
    for entry in ring {
        let Event::Sees { published, .. } = entry.event else { continue };
        let is_same = mode == Mode::Free || step != Some(entry.step) || published == before;
        if !is_same || published < before {
            return Err(format!("{entry}, after another process had seen {before} events"));
        }
        (before, step) = (published, Some(entry.step));
    }
    Ok(())
}

fn states_move_forward(ring: &[Entry]) -> Result<(), String> {
    let mut states = BTreeMap::new();
    for entry in ring {
        let Event::Sees { state, .. } = entry.event else { continue };
        if let Some(before) = states.insert(&entry.process, state)
            && before > state
        {
            return Err(format!("{entry}, after it was {before:?}"));
        }
    }
    Ok(())
}

fn sequences_never_fall(ring: &[Entry]) -> Result<(), String> {
    let mut published = 0;
    let mut handled: BTreeMap<(&str, u32), Sequence> = BTreeMap::new();
    for entry in ring {
        let fell_from = match &entry.event {
            Event::Attached { next: Some(next) } => below(&mut published, *next, *next),
            Event::Published { first, events } => below(&mut published, *first, *first + *events as i64),
            Event::Handled { first, said } => {
                let next = handled.entry((&entry.process, entry.life)).or_default();
                below(next, *first, *first + said.len() as i64)
            }
            _ => None,
        };
        if let Some(before) = fell_from {
            return Err(format!("{entry}, after {before} events"));
        }
    }
    Ok(())
}

/// Advances `next` to the end of a range of events. Returns the old value of `next` if the range begins
/// before it.
fn below(next: &mut Sequence, first: Sequence, end: Sequence) -> Option<Sequence> {
    let before = std::mem::replace(next, end);
    (first < before).then_some(before)
}

fn no_endless_wait(ring: &[Entry]) -> Result<(), String> {
    ring.iter().find(|entry| entry.event == Event::Hung).map_or(Ok(()), |entry| Err(entry.to_string()))
}

fn nothing_lost(ring: &[Entry], slots: usize) -> Result<(), String> {
    // For each stage: which incarnation of its process received the last event, and the next expected
    // sequence.
    let mut handled: BTreeMap<&str, (u32, Sequence)> = BTreeMap::new();
    let mut published = 0;
    for entry in ring {
        match &entry.event {
            Event::Attached { next: Some(next) } => published = published.max(*next),
            Event::Published { first, events } => published = published.max(*first + *events as i64),
            Event::Handled { first, said } => {
                let (life, next) = handled.entry(&entry.process).or_default();
                let again = if *life == entry.life { 0 } else { slots as i64 };
                if !(*next - again..=*next).contains(first) {
                    return Err(format!("{entry}, but {next} is next"));
                }
                (*life, *next) = (entry.life, *first + said.len() as i64);
            }
            _ => {}
        }
    }
    // A stage that has ended must have received every event. Check this in a second pass, because the
    // producer's last reports may come after the stage's reports in the trace.
    for Entry { process, event, .. } in ring {
        let next = handled.get(process.as_str()).map(|(_, next)| *next);
        if *event == Event::Ended && process != PRODUCER && next.is_some_and(|next| next < published) {
            return Err(format!("`{process}` has ended without the last of {published} events: {next:?}"));
        }
    }
    Ok(())
}
