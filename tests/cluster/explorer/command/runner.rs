//! Runs scenarios, each in a child process.

use std::fs::File;
use std::io::{self, Write};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use super::kept::Unmended;
use super::{Result, about, names_in};
use crate::cluster::{self, Finding, Programs, Report, Service};
use crate::scenario::{self, Scenario};
use crate::tracer::{self, trace};

#[derive(clap::Args)]
pub(super) struct Runner {
    /// The directory with `disruptor` and the services' programs
    #[arg(long, global = true, env = "PROGRAMS", default_value = "target/debug")]
    programs: PathBuf,
    /// The directory with a file NAME.toml for each service that seeds may run
    #[arg(long, global = true, env = "SERVICES", default_value = "tests/cluster/services")]
    services: PathBuf,
    /// The directory with the kept scenarios and unmended.txt
    #[arg(long, global = true, env = "SCENARIOS", default_value = "tests/cluster/scenarios")]
    pub(super) scenarios: PathBuf,
    /// How many runs to make at once [default: one for each core]
    #[arg(long, global = true)]
    jobs: Option<NonZero<usize>>,
}

/// Returns the lane for a single run, so that commands which run at once tend to take different cores.
pub(super) fn any_lane() -> usize {
    nix::sched::sched_getcpu().unwrap_or(0)
}

impl Runner {
    pub(super) fn generate(&self, seed: u64) -> Result<Scenario> {
        Ok(scenario::generate(seed, &names_in(&self.services, ".toml")?))
    }

    /// Calls `work` on a thread for each job, with the job's lane.
    pub(super) fn in_parallel(&self, work: impl Fn(usize) -> Result<()> + Sync) -> Result<()> {
        let jobs = self.jobs.map_or_else(thread::available_parallelism, Ok)?.get();
        let (work, first_lane) = (&work, any_lane());
        thread::scope(|scope| {
            let threads: Vec<_> = (0..jobs).map(|job| scope.spawn(move || work(first_lane + job))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("a job doesn't panic"))
        })
    }

    pub(super) fn run(&self, scenario: &Scenario, lane: usize) -> Result<Report> {
        self.run_traced(scenario, lane, None)
    }

    pub(super) fn run_traced(
        &self,
        scenario: &Scenario,
        lane: usize,
        trace: Option<&Path>,
    ) -> Result<Report> {
        // This path still works after a build has replaced the explorer.
        let mut command = Command::new("/proc/self/exe");
        command.args(["child", &lane.to_string()]);
        command.arg("--programs").arg(&self.programs).arg("--services").arg(&self.services);
        if let Some(path) = trace {
            command.arg("--trace").arg(path);
        }
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        write!(child.stdin.take().expect("it is piped"), "{scenario}")?;
        let output = child.wait_with_output()?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr);
            return Err(format!(
                "{}\nin this scenario:\n{scenario}",
                reason.trim().trim_start_matches("explorer: ")
            )
            .into());
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    pub(super) fn be_child(&self, lane: usize, trace: Option<&Path>) -> Result<()> {
        let scenario = Scenario::parse(&io::read_to_string(io::stdin())?)?;
        let setup = scenario.setup();
        for program in ["disruptor"].into_iter().chain(setup.service.as_deref()) {
            if !self.programs.join(program).is_file() {
                return Err(
                    format!("{} has no program `{program}`: build it", self.programs.display()).into()
                );
            }
        }
        let programs = Programs {
            service: setup.service.as_ref().map(|name| Service::read(&self.services, name)).transpose()?,
            directory: self.programs.canonicalize()?,
        };
        if let Some(path) = trace {
            trace::list_in(File::create(path).map_err(about(path))?);
        }
        tracer::isolate(lane)?;
        let report = cluster::run(scenario, programs)?;
        io::stdout().write_all(&serde_json::to_vec(&report)?)?;
        io::stdout().flush()?;
        // The kernel ends all hosts with this process, which is quicker than taking them apart.
        std::process::exit(0)
    }

    /// Returns the shrunk scenario as the text of a file, with its finding and its history as comments.
    pub(super) fn shrink(
        &self,
        scenario: Scenario,
        report: &Report,
        finding: &Finding,
        lane: usize,
    ) -> Result<String> {
        // Fewer steps may find another fault, which mustn't take this one's place.
        let unmended = Unmended::read(self)?;
        let is_new = unmended.explain(&scenario, report, finding).is_none();
        let is_same = |scenario: &Scenario, report: &Report, other: &Finding| {
            other.resembles(finding) && !(is_new && unmended.explain(scenario, report, other).is_some())
        };
        let mut last = None;
        let shrunk = scenario::shrink(scenario, |candidate| {
            let finds = |report: &Report| report.findings.iter().any(|it| is_same(candidate, report, it));
            let report = self.run(candidate, lane).ok().filter(finds);
            let fails = report.is_some();
            last = report.or(last.take());
            fails
        });
        let report = last.map_or_else(|| self.run(&shrunk, lane), Ok)?;
        let history: String = report.history.iter().map(|line| format!("# {line}\n")).collect();
        Ok(format!("{shrunk}\n{history}"))
    }
}
