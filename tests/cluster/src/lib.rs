//! Kills the servers of `examples/ledger` in real time, and checks that no answered call is lost.
//! `ci/cluster` runs this crate. It needs Linux namespaces.
//!
//! It covers what `../explorer` can't: real disks, real TCP, threads in parallel, and the time of a failover.
#![cfg(target_os = "linux")]
#![forbid(unsafe_code)]

mod client;
mod failover;
mod kills;
mod ledger;
mod model;
mod network;
mod progress;
mod servers;

use std::io;
use std::num::NonZero;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};

use servers::{Programs, Servers};

/// Breaks a cluster of three ledgers, and checks what it promises
#[derive(Parser)]
#[command(name = "ci/cluster")]
struct Arguments {
    #[command(subcommand)]
    command: Task,
    #[command(flatten)]
    programs: Programs,
}

#[derive(Subcommand)]
enum Task {
    /// Kill nodes at random under load, and compare what clients were told with what the nodes have
    Kill {
        /// Chooses the faults and their times
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// For how long to inject faults, in seconds
        #[arg(long, default_value_t = 30)]
        seconds: u64,
    },
    /// Measure the time from the loss of the leader's machine to the next reply
    Failover {
        /// How often to do so
        #[arg(long, default_value = "5")]
        times: NonZero<usize>,
        /// How many clients call without a pause
        #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..))]
        clients: u16,
    },
}

/// Runs the command that the arguments select.
pub fn main() -> ExitCode {
    match run(Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("cluster: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(Arguments { command, programs }: Arguments) -> io::Result<bool> {
    let mut servers = Servers::start(programs)?;
    match command {
        Task::Kill { seed, seconds } => kills::run(&mut servers, seed, Duration::from_secs(seconds)),
        Task::Failover { times, clients } => failover::run(&mut servers, times.get(), clients),
    }
}
