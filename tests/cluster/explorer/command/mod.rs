//! The command line. Each run is a process of its own, because it needs new namespaces.

mod exec;
mod kept;
mod runner;
mod search;

use std::fmt::Display;
use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use clap::{CommandFactory, Parser, Subcommand, ValueEnum};

use crate::cluster::Check;
use crate::scenario::{Action, Scenario, Setup};
use runner::Runner;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Runs clusters of unmodified programs in virtual time, and checks their promises
///
/// The exit code is 1 for a finding, and 2 if the explorer itself can't work.
#[derive(Parser)]
#[command(name = "ci/explore")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
    #[command(flatten)]
    runner: Runner,
}

#[derive(Subcommand)]
enum Task {
    /// Draw scenarios from seeds, and shrink those that find something new
    Search(search::Options),
    /// Run one scenario, and print its history
    Run {
        /// A file, the name of a kept scenario, or a seed
        scenario: String,
        /// Also print the servers' logs
        #[arg(long)]
        logs: bool,
        /// List each system call in this file
        #[arg(long)]
        trace: Option<PathBuf>,
    },
    /// Print the part of a scenario that a finding needs
    Shrink {
        /// A file, the name of a kept scenario, or a seed
        scenario: String,
        /// The check that must still fail [default: the last that fails]
        #[arg(long, value_enum, hide_possible_values = true)]
        check: Option<Check>,
    },
    /// Run the kept scenarios: those in unmended.txt must fail, and all others must pass
    Kept,
    /// Print the words of a scenario, and the checks
    Language,
    /// Run any program and its children on one virtual host, such as a test that starts its own servers
    Exec(exec::Options),
    /// Run the scenario on the standard input in this process, and print the report as JSON
    #[command(hide = true)]
    Child {
        lane: usize,
        #[arg(long)]
        trace: Option<PathBuf>,
    },
}

pub(crate) fn main() -> ExitCode {
    match run(Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("explorer: {error}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether nothing was found.
fn run(Arguments { task, runner }: Arguments) -> Result<bool> {
    match task {
        Task::Search(options) => search::search(&runner, &options),
        Task::Run { scenario, logs, trace } => {
            let scenario = load(&runner, &scenario)?;
            let report = runner.run_traced(&scenario, runner::any_lane(), trace.as_deref())?;
            let mut out = io::stdout();
            if logs {
                writeln!(out, "{}", report.logs)?;
            }
            writeln!(out, "{scenario}\n{}", report.history.join("\n"))?;
            writeln!(out, "{} system calls, with the hash {:016x}", report.trace.calls, report.trace.hash)?;
            Ok(report.findings.is_empty())
        }
        Task::Shrink { scenario, check } => {
            let (scenario, lane) = (load(&runner, &scenario)?, runner::any_lane());
            let report = runner.run(&scenario, lane)?;
            let finding = report.findings.iter().rfind(|it| check.is_none_or(|check| it.check == check));
            let finding =
                finding.ok_or("the scenario doesn't fail that way, so there is nothing to shrink")?;
            print!("{}", runner.shrink(scenario, &report, finding, lane)?);
            Ok(true)
        }
        Task::Kept => kept::run_all(&runner),
        Task::Language => {
            print_language(&mut io::stdout())?;
            Ok(true)
        }
        Task::Exec(options) => exec::exec(options),
        Task::Child { lane, trace } => runner.be_child(lane, trace.as_deref()).map(|()| true),
    }
}

/// Puts a path before an error.
fn about<E: Display>(path: &Path) -> impl Fn(E) -> String {
    move |error| format!("{}: {error}", path.display())
}

fn load(runner: &Runner, name: &str) -> Result<Scenario> {
    if let Ok(seed) = name.parse() {
        return runner.generate(seed);
    }
    let kept = kept::path_of(runner, name);
    read_scenario(if kept.exists() { &kept } else { Path::new(name) })
}

fn read_scenario(path: &Path) -> Result<Scenario> {
    let text = fs::read_to_string(path).map_err(about(path))?;
    Ok(Scenario::parse(&text).map_err(about(path))?)
}

/// Returns the names of a directory's files that have this extension, in order and without it.
fn names_in(directory: &Path, extension: &str) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory).map_err(about(directory))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        names.extend(name.strip_suffix(extension).filter(|_| !name.starts_with('.')).map(str::to_owned));
    }
    names.sort();
    Ok(names)
}

fn parse_seeds(text: &str) -> std::result::Result<Range<u64>, &'static str> {
    let seeds = text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    seeds
        .filter(|seeds| !seeds.is_empty())
        .ok_or("write the first seed and the one after the last, as in 0..100")
}

fn print_language(out: &mut impl Write) -> io::Result<()> {
    writeln!(out, "{}", Setup::command().disable_help_flag(true).render_long_help())?;
    let mut steps = Action::command().disable_help_flag(true);
    writeln!(out, "{}\n", steps.get_about().unwrap_or_default())?;
    for step in steps.get_subcommands_mut() {
        let usage = step.render_usage().to_string();
        let flags: Vec<_> =
            step.get_arguments().filter_map(|it| it.get_long()).filter(|it| *it != "help").collect();
        let flags: Vec<_> = flags.iter().map(|flag| format!("[--{flag}]")).collect();
        writeln!(out, "  {}", usage.trim_start_matches("Usage: ").replace("[OPTIONS]", &flags.join(" ")))?;
        writeln!(out, "      {}", step.get_about().unwrap_or_default())?;
    }
    writeln!(out, "\nThe checks:")?;
    for check in Check::value_variants().iter().filter_map(ValueEnum::to_possible_value) {
        writeln!(out, "  {:16} {}", check.get_name(), check.get_help().unwrap_or_default())?;
    }
    Ok(())
}
