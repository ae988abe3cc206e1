//! Errors of fault tests.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

use super::rules::Rule;
use super::schedule::{Condition, Step, When};
use super::trace::Difference;

/// Why a fault test has failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Error {
    /// The pipeline has broken a rule.
    #[error("{rule:?} is broken: {reason}; `FaultTest::replay` repeats the run from {}", .trace.display())]
    Broken {
        /// The rule.
        rule: Rule,
        /// How the rule was violated.
        reason: String,
        /// The file with the trace.
        trace: PathBuf,
    },
    /// A replay produced a different trace.
    #[error("the replay differs: {0}")]
    Differs(#[from] Difference),
    /// A condition of the schedule doesn't hold.
    #[error("step {at}: {} {condition:?} doesn't hold: {found}", .when.name())]
    Condition {
        /// The index of the step.
        at: usize,
        /// Whether it is a precondition or a postcondition.
        when: When,
        /// The condition.
        condition: Condition,
        /// What was found instead.
        found: String,
    },
    /// A step isn't valid in the current state.
    #[error("step {at} is impossible: {step:?}: {reason}")]
    Step {
        /// The index of the step.
        at: usize,
        /// The step.
        step: Box<Step>,
        /// Why the step is invalid.
        reason: &'static str,
    },
    /// A process has exited unexpectedly.
    #[error("step {at}: the process of `{process}` exited unexpectedly ({status}): {output}")]
    Process {
        /// The index of the step.
        at: usize,
        /// The process.
        process: String,
        /// How it has ended.
        status: String,
        /// The tail of its output.
        output: String,
    },
    /// A process can't be started, or its reports can't be read.
    #[error(transparent)]
    Harness(#[from] disruptor_crash::Error),
    /// An OS call failed.
    #[error("can't {action}: {error}")]
    System {
        /// The operation that failed.
        action: &'static str,
        /// The OS error.
        error: io::Error,
    },
}

impl Error {
    pub(super) fn system(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::System { action, error }
    }
}

impl When {
    fn name(self) -> &'static str {
        match self {
            Self::Before => "the precondition",
            Self::After => "the postcondition",
        }
    }
}
