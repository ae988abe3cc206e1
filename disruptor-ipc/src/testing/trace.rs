//! Traces, which record what the processes of a run did. A trace can be saved, compared and replayed.

use std::fmt;
use std::fs;
use std::io;
use std::path::Path;

use disruptor_runtime::{Sequence, StateSnapshot};
use serde::{Deserialize, Serialize};

use super::schedule::{Mode, Schedule, Step};

/// The record of a run. It is written as JSON, and [`FaultTest::replay`](super::FaultTest::replay) runs it
/// again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The schedule that was run.
    #[serde(flatten)]
    pub schedule: Schedule,
    /// The number of slots in the ring.
    pub slots: usize,
    /// What has happened, in this order.
    pub entries: Vec<Entry>,
}

/// Something that a process has done, or that has happened to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The index of the step that was under way.
    pub step: usize,
    /// The producer or the stage.
    pub process: String,
    /// How many times the process has been started, counting from 1.
    pub life: u32,
    /// What has happened.
    #[serde(flatten)]
    pub event: Event,
}

/// What can happen in a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Event {
    /// The process has taken its part of the ring.
    Attached {
        /// For the producer: the sequence of its first event.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next: Option<Sequence>,
    },
    /// The process failed to take its part of the ring.
    Refused {
        /// The name of the [`Error`](crate::Error).
        error: String,
    },
    /// There was no room for events, and none was published.
    Full,
    /// Events are claimed and written, and not published.
    Written {
        /// The sequence of the first event.
        first: Sequence,
        /// The number of events.
        events: usize,
    },
    /// Events are published.
    Published {
        /// The sequence of the first event.
        first: Sequence,
        /// The number of events.
        events: usize,
    },
    /// A handler has taken events.
    Handled {
        /// The sequence of the first event.
        first: Sequence,
        /// The text that the handler reported for each event.
        said: Vec<String>,
    },
    /// The process's view of the ring.
    Sees {
        /// How many events are published.
        published: Sequence,
        /// The state of the pipeline.
        state: RingState,
    },
    /// A signal has stopped the process.
    Stopped,
    /// The process continues.
    Continued,
    /// The process was killed.
    Killed,
    /// The process has handled everything, and has ended.
    Ended,
    /// The process has ended with a failure of the pipeline.
    Failed {
        /// The failed stage and its error.
        cause: String,
    },
    /// The process made no progress for too long.
    Hung,
}

/// The state of a ring. It only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RingState {
    /// The ring accepts events.
    Running,
    /// It accepts no more events.
    Draining,
    /// Its stages are about to end.
    Halting,
    /// All stages have ended.
    Ended,
}

impl From<StateSnapshot> for RingState {
    fn from(state: StateSnapshot) -> Self {
        match state {
            StateSnapshot::Running => Self::Running,
            StateSnapshot::Draining => Self::Draining,
            StateSnapshot::Halting => Self::Halting,
            _ => Self::Ended,
        }
    }
}

/// The first difference between two traces.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Difference {
    /// The traces come from different schedules. This step differs, or, if both values are `None`, the mode
    /// differs.
    #[error("the runs differ: expected {expected:?}, found {found:?}")]
    Run {
        /// The step of the first trace.
        expected: Option<Box<Step>>,
        /// The step of the second trace.
        found: Option<Box<Step>>,
    },
    /// One trace has more entries than the other. Their common entries are equal.
    #[error("one trace is a prefix of the other: expected {expected} entries, found {found}")]
    Count {
        /// The number of entries in the first trace.
        expected: usize,
        /// The number of entries in the second trace.
        found: usize,
    },
    /// An entry differs.
    #[error("entry {at} was {expected:?}, and is {found:?}")]
    Content {
        /// Its index.
        at: usize,
        /// The entry of the first trace.
        expected: Box<Entry>,
        /// The entry of the second trace.
        found: Box<Entry>,
    },
}

impl Trace {
    /// Compares another run of the same schedule with this one, event by event.
    ///
    /// # Errors
    /// The first difference. Free runs always differ.
    pub fn compare(&self, other: &Self) -> Result<(), Difference> {
        let (ours, theirs) = (&self.schedule, &other.schedule);
        if ours != theirs {
            let count = ours.steps.len().max(theirs.steps.len());
            let at = (0..count).find(|at| ours.steps.get(*at) != theirs.steps.get(*at));
            let step = |schedule: &Schedule| at.and_then(|at| schedule.steps.get(at).cloned()).map(Box::new);
            return Err(Difference::Run { expected: step(ours), found: step(theirs) });
        }
        for (at, (expected, found)) in self.entries.iter().zip(&other.entries).enumerate() {
            if expected != found {
                let (expected, found) = (Box::new(expected.clone()), Box::new(found.clone()));
                return Err(Difference::Content { at, expected, found });
            }
        }
        let (expected, found) = (self.entries.len(), other.entries.len());
        if expected == found { Ok(()) } else { Err(Difference::Count { expected, found }) }
    }

    /// Writes the trace to a file, as JSON.
    ///
    /// # Errors
    /// The OS error.
    pub fn write(&self, file: impl AsRef<Path>) -> io::Result<()> {
        fs::write(file, serde_json::to_string_pretty(self)?)
    }

    /// Reads a trace from a file.
    ///
    /// # Errors
    /// The OS error, or a parse error with its position in the file. Both name the file.
    pub fn read(file: impl AsRef<Path>) -> io::Result<Self> {
        let file = file.as_ref();
        // An editor may have added a byte order mark.
        let read = fs::read_to_string(file)
            .and_then(|text| Ok(serde_json::from_str(text.trim_start_matches('\u{feff}'))?));
        read.map_err(|error| {
            io::Error::new(error.kind(), format!("{} is not a trace in UTF-8 JSON: {error}", file.display()))
        })
    }

    /// Returns the entries of each ring that the run has used. [`Step::Finish`] ends a ring.
    pub fn rings(&self) -> impl Iterator<Item = &[Entry]> {
        let steps = &self.schedule.steps;
        self.entries.chunk_by(|one, next| {
            let between = one.step..next.step;
            !steps.get(between).is_some_and(|steps| steps.contains(&Step::Finish))
        })
    }

    /// Adds an entry. In a free run, entries for consecutive events are merged.
    pub(super) fn add(&mut self, entry: Entry) {
        if self.schedule.mode == Mode::Free
            && let Some(last) = self.entries.last_mut()
            && (&last.process, last.life) == (&entry.process, entry.life)
        {
            match (&mut last.event, &entry.event) {
                (Event::Handled { first, said }, Event::Handled { first: next, said: more })
                    if *first + said.len() as i64 == *next =>
                {
                    return said.extend_from_slice(more);
                }
                (Event::Published { first, events }, Event::Published { first: next, events: more })
                    if *first + *events as i64 == *next =>
                {
                    return *events += more;
                }
                _ => {}
            }
        }
        self.entries.push(entry);
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`, life {}, in step {}: ", self.process, self.life, self.step)?;
        match &self.event {
            Event::Handled { first, said } => write!(f, "handled {} events from {first} on", said.len()),
            event => write!(f, "{event:?}"),
        }
    }
}
