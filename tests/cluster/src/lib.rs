//! Injects faults into clusters in real time, and checks that no acknowledged event is lost. `ci/cluster`
//! runs this crate. It needs Linux namespaces.
//!
//! It covers what `../explorer` can't: real disks, real TCP, threads in parallel, and measurements.
#![cfg(target_os = "linux")]
#![forbid(unsafe_code)]

mod chaos;
mod check;
mod client;
mod config;
mod cores;
mod failover;
mod inject;
mod ledger;
mod load;
mod network;
mod plan;
mod servers;
mod speed;

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};

use network::{Host, Hosts, Network};
use plan::Fault;
use servers::{Programs, Servers};

/// Breaks a cluster of three `disruptor` nodes, and checks what it promises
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
    /// Break it at random under load, and compare what clients were told with what the nodes have
    Chaos {
        /// Chooses the faults and their times
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// For how long to inject faults, in seconds
        #[arg(long, default_value_t = 60)]
        seconds: u64,
    },
    /// Measure the time from the loss of the leader to the next acknowledged event
    Failover {
        /// How often to do so
        #[arg(long, default_value_t = 100)]
        times: usize,
        /// Let the leader's machine lose its power
        #[arg(long)]
        machine: bool,
        /// Promote another node instead of injecting a fault
        #[arg(long, conflicts_with = "machine")]
        handover: bool,
        /// How many clients call the ledger without a pause
        #[arg(long, default_value_t = 16, requires = "ledger")]
        clients: u16,
    },
    /// Measure how many events a second a pipeline takes in batches
    Speed(speed::Options),
    /// Measure the throughput and the latency of calls to the ledger on three nodes
    Calls {
        /// How many clients call the leader without a pause
        #[arg(long, default_value_t = 64)]
        clients: u16,
        /// How long to measure, in seconds
        #[arg(long, default_value_t = 10)]
        seconds: u64,
    },
}

/// Runs the command that the arguments select.
#[must_use]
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

fn run(Arguments { command, mut programs }: Arguments) -> io::Result<bool> {
    let backend = programs.backend();
    match command {
        Task::Chaos { seed, seconds } => {
            let mut servers = Servers::start(programs, Some(Network::new(seed)?))?;
            chaos::run(&mut servers, seed, &plan::plan(backend, seed, Duration::from_secs(seconds)))
        }
        Task::Failover { times, machine, handover, clients } => {
            let fault = |leader: usize| match (machine, handover) {
                (true, _) => Fault::PowerOff(backend.machine(leader)),
                (_, true) => Fault::Promote(Host::NODES[(leader + 1) % 3]),
                _ => Fault::Kill(Hosts::new([Host::NODES[leader]])),
            };
            if programs.ledger {
                // Use the simulated network only for power failures, which need it. Forwarding its packets
                // costs CPU time and would distort the results.
                let network = if machine {
                    Some(Network::new(0)?)
                } else {
                    network::enable_loopback().map(|()| None)?
                };
                return ledger::measure::failover(
                    &mut Servers::start(programs, network)?,
                    times,
                    clients,
                    fault,
                );
            }
            // Make standbys redirect requests instead of forwarding them. An ack from a former standby then
            // proves that it has become the leader.
            programs.redirects = true;
            failover::run(&mut Servers::start(programs, Some(Network::new(0)?))?, times, fault)
        }
        Task::Calls { clients, seconds } => {
            network::enable_loopback()?;
            programs.ledger = true;
            ledger::measure::calls(&Servers::start(programs, None)?, clients, Duration::from_secs(seconds))
        }
        // Don't use the simulated network, because forwarding its packets costs CPU time and would distort
        // the results.
        Task::Speed(options) => {
            network::enable_loopback()?;
            speed::run(&programs, &options).map(|()| true)
        }
    }
}
