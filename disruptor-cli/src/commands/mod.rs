//! The commands.

mod agent;
mod alerts;
mod backup;
mod bench;
mod bundle;
mod check;
mod cluster;
mod config;
mod context;
mod doctor;
mod event;
mod group;
mod history;
mod journal;
mod metrics;
mod monitor;
mod overview;
mod pipeline;
#[cfg(target_os = "linux")]
mod ring;
mod run;
mod serve;
mod service;
mod shell;
mod test;
mod top;

use std::io::Read;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::arguments::Shared;
use crate::failure::{CommandError, Result};
use crate::{badbatch, examples};

/// Durable, ordered event streams that you can curl
#[derive(Debug, Parser)]
#[command(
    name = "disruptor",
    version,
    after_help = "Examples:
  disruptor serve orders                           serve a durable stream `orders` on this machine
  disruptor event publish orders '{\"quantity\": 5}'
  disruptor event read orders --follow             print events as they arrive

Exit codes: 0 success, 1 failure, 2 invalid arguments or files, 3 the server is unreachable,
4 the token is missing or doesn't allow this, 5 no such pipeline"
)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
    #[command(flatten)]
    pub(crate) shared: Shared,
}

impl Arguments {
    /// Returns the command line, with examples in the help of every command.
    pub(crate) fn with_examples() -> clap::Command {
        examples::add(Self::command(), "")
    }

    /// Parses the process's arguments. Exits if they are invalid or ask for help.
    pub(crate) fn read() -> Self {
        let matches = Self::with_examples().try_get_matches().unwrap_or_else(|error| {
            // Only a rejected command line is translated, so that no valid one can change its meaning.
            let translated =
                badbatch::translate(std::env::args_os().collect()).filter(|_| error.use_stderr());
            let Some(badbatch::Translation { words, warnings }) = translated else { error.exit() };
            let matches = Self::with_examples().get_matches_from(words);
            warnings.iter().for_each(|warning| anstream::eprintln!("warning: {warning}"));
            matches
        });
        let mut arguments = Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        arguments.shared.note_origins(&matches);
        arguments
    }
}

/// The commands. The ones needed during an incident come first.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Serve(serve::Serve),
    Run(run::Run),
    Test(test::Test),
    Top(top::Top),
    Alerts(alerts::Alerts),
    /// Publish, read and watch events
    #[command(subcommand)]
    Event(event::Event),
    /// Create, change, watch and delete pipelines
    #[command(subcommand)]
    Pipeline(pipeline::Pipeline),
    /// Share a pipeline's events among workers
    #[command(subcommand)]
    Group(group::Group),
    /// Call, query and operate the services of a program that embeds the server
    #[command(subcommand)]
    Service(service::Service),
    Backup(backup::Take),
    Restore(backup::Restore),
    Verify(backup::Verify),
    Journal(journal::Journal),
    Doctor(doctor::Doctor),
    Monitor(monitor::Monitor),
    History(history::History),
    Check(check::Check),
    /// Watch and restart the agents of a program that embeds the server
    #[command(subcommand)]
    Agent(agent::Agent),
    /// Inspect a cluster, and choose which server leads a pipeline
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    #[cfg(target_os = "linux")]
    Ring(ring::Ring),
    Bench(bench::Bench),
    /// Generate, validate and show configurations
    #[command(subcommand)]
    Config(config::Config),
    Login(context::Login),
    /// Switch between stored servers
    #[command(subcommand)]
    Context(context::Command),
    SupportBundle(bundle::Bundle),
    Completions(shell::Completions),
    Man(shell::Man),
}

pub(crate) fn run(arguments: Arguments) -> Result {
    let Arguments { command, shared } = arguments;
    match command {
        Command::Serve(serve) => serve.run(),
        Command::Run(run) => run.run(),
        Command::Test(test) => test.run(&shared),
        Command::Top(top) => top.run(&shared),
        Command::Alerts(command) => command.run(&shared),
        Command::History(command) => command.run(&shared),
        Command::Pipeline(command) => command.run(&shared),
        Command::Event(command) => command.run(&shared),
        Command::Group(command) => command.run(&shared),
        Command::Service(command) => command.run(&shared),
        Command::Agent(command) => command.run(&shared),
        Command::Cluster(command) => command.run(&shared),
        Command::Monitor(command) => command.run(&shared),
        Command::Login(command) => command.run(&shared),
        Command::Context(command) => command.run(&shared),
        Command::SupportBundle(command) => command.run(&shared),
        Command::Bench(command) => command.run(&shared),
        Command::Check(command) => command.run(&shared),
        Command::Doctor(command) => command.run(&shared),
        Command::Backup(command) => command.run(&shared),
        Command::Restore(command) => command.run(&shared),
        Command::Verify(command) => command.run(&shared),
        Command::Journal(command) => command.run(&shared),
        #[cfg(target_os = "linux")]
        Command::Ring(command) => command.run(&shared),
        Command::Config(command) => command.run(&shared),
        Command::Completions(command) => command.run(),
        Command::Man(command) => command.run(),
    }
}

fn read_stdin() -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = std::io::stdin().read_to_end(&mut bytes);
    read.map_err(|error| CommandError::usage(format!("cannot read the standard input: {error}")))?;
    Ok(bytes)
}
