//! The settings of a fault test, and the calls that run and replay its schedules.

use std::ffi::OsString;
use std::time::Duration;

use super::error::Error;
use super::processes::Program;
use super::rules::Rule;
use super::run::{self, Setup, scratch};
use super::schedule::{self, Mode, PRODUCER, Schedule};
use super::trace::Trace;

/// Tests a pipeline whose processes are killed, stopped, delayed and restarted: see the
/// [module](crate::testing).
#[derive(Clone, Debug)]
pub struct FaultTest {
    program: Program,
    stages: Vec<String>,
    reporting: Vec<String>,
    rules: Vec<Rule>,
    patience: Duration,
}

impl FaultTest {
    /// Returns a test whose processes run this program. It must call [`Part::of_process`](super::Part).
    pub fn new(
        program: impl Into<OsString>,
        arguments: impl IntoIterator<Item = impl Into<OsString>>,
    ) -> Self {
        let arguments = arguments.into_iter().map(Into::into).collect();
        Self {
            program: Program { program: program.into(), arguments },
            stages: Vec::new(),
            reporting: Vec::new(),
            rules: Rule::ALL.into(),
            patience: Duration::from_secs(60),
        }
    }

    /// Returns a test whose processes run this test function of the running binary. The function should
    /// return immediately if [`Part::of_process`](super::Part::of_process) is `None`, which is the case when
    /// the test runs on its own.
    ///
    /// # Panics
    /// If the path of the running executable can't be determined.
    #[must_use]
    pub fn of_test(name: &str) -> Self {
        let program = std::env::current_exe().expect("the running test has a path");
        Self::new(program, [name, "--exact", "--nocapture", "--test-threads=1"])
    }

    /// Adds a stage, which gets its own process.
    #[must_use]
    pub fn stage(mut self, name: &str) -> Self {
        self.stages.push(name.to_owned());
        self
    }

    /// Adds a stage whose handler calls [`Part::handle`](super::Part::handle).
    #[must_use]
    pub fn reporting(mut self, name: &str) -> Self {
        self.reporting.push(name.to_owned());
        self.stage(name)
    }

    /// Checks these rules, instead of all.
    #[must_use]
    pub fn rules(mut self, rules: impl IntoIterator<Item = Rule>) -> Self {
        self.rules = rules.into_iter().collect();
        self
    }

    /// Sets how long a process with pending work may make no progress before it counts as hung. The default
    /// is one minute.
    #[must_use]
    pub fn patience(mut self, patience: Duration) -> Self {
        self.patience = patience;
        self
    }

    pub(super) fn stages(&self) -> Vec<&str> {
        self.stages.iter().map(String::as_str).collect()
    }

    pub(super) fn reporting_stages(&self) -> Vec<&str> {
        self.reporting.iter().map(String::as_str).collect()
    }

    pub(super) fn processes(&self) -> Vec<&str> {
        [PRODUCER].into_iter().chain(self.stages()).collect()
    }

    /// Generates a schedule of 40 ordered steps from a seed.
    #[must_use]
    pub fn ordered(&self, seed: u64) -> Schedule {
        schedule::ordered(seed, 40, &self.processes(), &self.reporting_stages())
    }

    /// Generates a schedule from a seed. It injects 40 faults while the pipeline runs freely.
    #[must_use]
    pub fn free(&self, seed: u64) -> Schedule {
        schedule::free(seed, 40, &self.processes())
    }

    /// Runs a schedule and checks the rules.
    ///
    /// # Errors
    /// [`Error::Broken`] with the broken rule and the trace file; other errors if a condition or a process
    /// fails.
    pub fn run(&self, schedule: &Schedule) -> Result<Trace, Error> {
        let trace = self.record(schedule)?;
        for rule in &self.rules {
            if let Err(reason) = rule.check(&trace) {
                let file = scratch(&std::env::temp_dir()).with_extension("json");
                trace.write(&file).map_err(Error::system("write the trace"))?;
                return Err(Error::Broken { rule: *rule, reason, trace: file });
            }
        }
        Ok(trace)
    }

    /// Runs the schedule of a trace again. An ordered run must have the same trace.
    ///
    /// # Errors
    /// [`Error::Differs`] with the first difference, or as [`run`](Self::run).
    pub fn replay(&self, trace: &Trace) -> Result<Trace, Error> {
        let again = self.run(&trace.schedule)?;
        if trace.schedule.mode == Mode::Ordered {
            trace.compare(&again)?;
        }
        Ok(again)
    }

    /// Runs a schedule without checking any rules.
    ///
    /// # Errors
    /// As [`run`](Self::run), except for [`Error::Broken`].
    pub fn record(&self, schedule: &Schedule) -> Result<Trace, Error> {
        let setup = Setup { program: &self.program, processes: self.processes(), patience: self.patience };
        run::record(&setup, schedule)
    }
}
