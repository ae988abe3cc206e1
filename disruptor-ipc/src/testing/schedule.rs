//! What a test does with the processes of a pipeline, step by step.

use disruptor_crash::Random;
use serde::{Deserialize, Serialize};

use crate::Status;

/// The name of the process that creates the ring and publishes.
pub const PRODUCER: &str = "producer";

/// How the processes run between the steps of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Processes act only when a step tells them to, so two runs produce the same trace. Reporting handlers
    /// wait for [`Step::Handle`].
    Ordered,
    /// Events flow continuously, and faults are injected at arbitrary moments.
    Free,
}

/// The steps of a run. Processes are [`PRODUCER`] and the stages, each by its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// How the processes run between the steps.
    pub mode: Mode,
    /// What happens, in this order.
    pub steps: Vec<Step>,
}

/// One step of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Step {
    /// Starts a process, which doesn't touch the ring yet.
    Start {
        /// The process.
        process: String,
        /// Kills the process when it reaches this [`point`](disruptor_crash::point) for the first time. The
        /// crate's own points are `ring.allocated`, `ring.named`, `seat.locked` and `ring.unnamed`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        dies_at: Option<String>,
    },
    /// Lets a process create the ring, or attach to it. A stage waits for a ring that isn't there yet.
    Attach {
        /// The process.
        process: String,
    },
    /// Publishes this number of events together, or none if there is no room for them.
    Publish {
        /// The number of events.
        events: usize,
    },
    /// Publishes events until the ring is full.
    Fill,
    /// Claims and writes events, but doesn't publish them.
    Write {
        /// The number of events.
        events: usize,
    },
    /// Publishes what [`Write`](Self::Write) has written.
    Show,
    /// Lets a reporting handler handle this number of events, or as many as are available.
    Handle {
        /// The stage.
        process: String,
        /// The number of events.
        events: usize,
    },
    /// Asks each process which events it sees as published.
    Look,
    /// Starts a second process for a producer or stage that is already running. Lets that process try to
    /// attach, and then kills it.
    Rival {
        /// The producer or stage that the second process tries to take over.
        process: String,
    },
    /// Kills a process.
    Kill {
        /// The process.
        process: String,
    },
    /// Suspends a process without killing it. If the process is cleaning up after a dead process, it finishes
    /// that first.
    Stop {
        /// The process.
        process: String,
    },
    /// Resumes a stopped process.
    Continue {
        /// The process.
        process: String,
    },
    /// Waits for a while. In a free run, the processes keep running meanwhile.
    Pause {
        /// How long, in microseconds.
        micros: u64,
    },
    /// Checks a condition.
    Expect {
        /// Whether it is a precondition or a postcondition.
        when: When,
        /// The condition.
        condition: Condition,
    },
    /// Starts any missing processes, ends the stream, and waits until every process has handled all events.
    Finish,
}

/// Whether a condition is a precondition or a postcondition of the tested behavior.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum When {
    /// A precondition. If it doesn't hold, the schedule isn't testing what it should.
    Before,
    /// A postcondition. If it doesn't hold, the pipeline has failed the test.
    After,
}

/// A condition of a ring and its processes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "condition", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Condition {
    /// The process of the producer or of a stage has this status.
    Process {
        /// The process.
        process: String,
        /// Its status.
        status: Status,
    },
    /// This number of events is published.
    Published {
        /// The number of events.
        events: i64,
    },
    /// A stage has received this number of distinct events. The last batch may still be unfinished.
    Handled {
        /// The stage.
        process: String,
        /// The number of events.
        events: i64,
    },
    /// Checks whether every stage has a live process.
    Ready {
        /// True if every stage is expected to have a live process.
        ready: bool,
    },
    /// There is no ring.
    NoRing,
}

impl Schedule {
    /// Returns a schedule of ordered steps.
    #[must_use]
    pub fn ordered(steps: impl IntoIterator<Item = Step>) -> Self {
        Self { mode: Mode::Ordered, steps: steps.into_iter().collect() }
    }

    /// Returns a schedule for processes that run freely.
    #[must_use]
    pub fn free(steps: impl IntoIterator<Item = Step>) -> Self {
        Self { mode: Mode::Free, steps: steps.into_iter().collect() }
    }
}

impl Step {
    /// Starts a process: see [`Start`](Self::Start).
    #[must_use]
    pub fn start(process: &str) -> Self {
        Self::Start { process: process.to_owned(), dies_at: None }
    }

    /// Starts a process that dies at a [`point`](disruptor_crash::point): see [`Start`](Self::Start).
    #[must_use]
    pub fn start_until(process: &str, point: &str) -> Self {
        Self::Start { process: process.to_owned(), dies_at: Some(point.to_owned()) }
    }

    /// See [`Attach`](Self::Attach).
    #[must_use]
    pub fn attach(process: &str) -> Self {
        Self::Attach { process: process.to_owned() }
    }

    /// See [`Handle`](Self::Handle).
    #[must_use]
    pub fn handle(process: &str, events: usize) -> Self {
        Self::Handle { process: process.to_owned(), events }
    }

    /// See [`Rival`](Self::Rival).
    #[must_use]
    pub fn rival(process: &str) -> Self {
        Self::Rival { process: process.to_owned() }
    }

    /// See [`Kill`](Self::Kill).
    #[must_use]
    pub fn kill(process: &str) -> Self {
        Self::Kill { process: process.to_owned() }
    }

    /// See [`Stop`](Self::Stop).
    #[must_use]
    pub fn stop(process: &str) -> Self {
        Self::Stop { process: process.to_owned() }
    }

    /// See [`Continue`](Self::Continue).
    #[must_use]
    pub fn go_on(process: &str) -> Self {
        Self::Continue { process: process.to_owned() }
    }

    /// A precondition: see [`Expect`](Self::Expect).
    #[must_use]
    pub fn before(condition: Condition) -> Self {
        Self::Expect { when: When::Before, condition }
    }

    /// A postcondition: see [`Expect`](Self::Expect).
    #[must_use]
    pub fn after(condition: Condition) -> Self {
        Self::Expect { when: When::After, condition }
    }
}

impl Condition {
    /// See [`Process`](Self::Process).
    #[must_use]
    pub fn process(process: &str, status: Status) -> Self {
        Self::Process { process: process.to_owned(), status }
    }

    /// See [`Handled`](Self::Handled).
    #[must_use]
    pub fn handled(process: &str, events: i64) -> Self {
        Self::Handled { process: process.to_owned(), events }
    }
}

/// The simulated state of a process while a schedule is being generated.
#[derive(Clone, Copy, PartialEq)]
enum Life {
    None,
    Started,
    Attached,
    Stopped,
}

/// Generates a schedule of ordered steps from a seed. `reporting` lists the stages whose handlers call
/// `Part::handle`.
pub(super) fn ordered(seed: u64, steps: usize, processes: &[&str], reporting: &[&str]) -> Schedule {
    let mut random = Random::new(seed);
    let mut lives = vec![Life::None; processes.len()];
    let mut made = Vec::new();
    while made.len() < steps {
        let chosen = random.below(processes.len());
        let (process, life) = (processes[chosen], &mut lives[chosen]);
        let action = random.below(8);
        let step = match (*life, action) {
            (Life::None, 0) => {
                // An attempt to attach that is aborted.
                made.push(Step::start_until(process, "seat.locked"));
                Step::attach(process)
            }
            (Life::None, _) => {
                *life = Life::Started;
                Step::start(process)
            }
            (Life::Started | Life::Attached, 0) => {
                *life = Life::None;
                Step::kill(process)
            }
            (Life::Started, 1..4) => {
                *life = Life::Attached;
                Step::attach(process)
            }
            (Life::Attached, 1) => {
                *life = Life::Stopped;
                Step::stop(process)
            }
            (Life::Attached, 2) => Step::Look,
            (Life::Attached, 3) if process == PRODUCER => {
                made.push(Step::Write { events: 1 + random.below(3) });
                Step::Show
            }
            (Life::Attached, _) if process == PRODUCER => Step::Publish { events: 1 + random.below(5) },
            (Life::Attached, _) if reporting.contains(&process) => Step::handle(process, 1 + random.below(6)),
            (Life::Stopped, 7) => Step::rival(process),
            (Life::Stopped, 0..4) => {
                *life = Life::Attached;
                Step::go_on(process)
            }
            _ => continue,
        };
        made.push(step);
    }
    made.push(Step::Finish);
    Schedule::ordered(made)
}

/// Generates a schedule of faults from a seed, for processes that run freely.
pub(super) fn free(seed: u64, faults: usize, processes: &[&str]) -> Schedule {
    let mut random = Random::new(seed);
    let mut made: Vec<_> =
        processes.iter().flat_map(|process| [Step::start(process), Step::attach(process)]).collect();
    for _ in 0..faults {
        made.push(Step::Pause { micros: random.below(30_000) as u64 });
        let process = processes[random.below(processes.len())];
        match random.below(6) {
            0 | 1 => {
                made.push(Step::stop(process));
                made.push(Step::Pause { micros: random.below(5_000) as u64 });
                made.push(Step::go_on(process));
            }
            2 => {
                made.extend([Step::kill(process), Step::start_until(process, "seat.locked")]);
                made.extend([Step::attach(process), Step::kill(process)]);
                made.extend([Step::start(process), Step::attach(process)]);
            }
            3 => made.push(Step::Look),
            _ => made.extend([Step::kill(process), Step::start(process), Step::attach(process)]),
        }
    }
    made.push(Step::Finish);
    Schedule::free(made)
}
