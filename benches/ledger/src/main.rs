//! Compares `examples/ledger` with the same ledger on ultima_cluster, and with a floor, in interleaved
//! rounds. On every side, a majority of the nodes has synced a call before its reply. `--help` lists the
//! options.
//!
//! ```text
//! cargo build --release -p ledger
//! cargo run --release --manifest-path benches/ledger/Cargo.toml -- target/release/ledger
//! ```

mod floor;
mod load;
mod options;
mod ours;
mod peer;
mod plan;
mod process;
mod report;
mod usage;

use std::error::Error;
use std::fs::File;
use std::path::Path;
use std::process::ExitCode;

use load::Cluster;
use options::Options;
use plan::{Case, Load, Side};
use report::{Figures, Report};

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The account that receives every transfer.
const PAYEE: &str = "ben";

fn main() -> Outcome<ExitCode> {
    // Our server reads all arguments itself, so its role can't be one of them.
    if let Ok(side) = std::env::var(ours::mirrored::SERVE) {
        return Ok(ours::mirrored::serve(side == Side::Sending.name()));
    }
    match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [role, config, gateways @ ..] if role == peer::SERVE => peer::serve(config.as_ref(), gateways)?,
        [role, log, address, followers @ ..] if role == floor::SERVE => {
            floor::serve(log.as_ref(), address, followers)?
        }
        _ => compare(&Options::parse()?)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn compare(options: &Options) -> Outcome<()> {
    let (mut report, mut failures) = (Report::default(), 0);
    for round in 0..options.rounds {
        eprintln!("round {} of {}", round + 1, options.rounds);
        for case in plan::round(&options.nodes, &options.loads, &options.sides, round) {
            let directory = tempfile::tempdir_in(&options.directory)?;
            // Otherwise this run would pay for writing back and deleting the files of the previous one.
            rustix::fs::syncfs(File::open(directory.path())?)?;
            match measure(case, directory.path(), options) {
                Ok(figures) => report.add(case, round, figures),
                Err(error) => {
                    eprintln!("{case} failed: {error}; the logs are in {}", directory.keep().display());
                    failures += 1;
                }
            }
        }
    }
    report.print();
    if failures == 0 { Ok(()) } else { Err(format!("{failures} runs failed").into()) }
}

/// Runs one case on new servers, so that no case inherits the log or the stored replies of another.
fn measure(Case { nodes, load, side }: Case, directory: &Path, options: &Options) -> Outcome<Figures> {
    let mut cluster: Box<dyn Cluster> = match side {
        Side::Floor => Box::new(floor::Floor::start(directory, nodes)?),
        Side::Ours => Box::new(ours::Ours::start(side, &options.program, directory, nodes)?),
        Side::User => Box::new(ours::Ours::start(side, &options.program, directory, nodes)?.with_user()?),
        Side::Other => {
            let program = options.other.as_ref().ok_or("the side `other` needs --other PROGRAM")?;
            Box::new(ours::Ours::start(side, program, directory, nodes)?)
        }
        Side::Sending | Side::Silent => {
            Box::new(ours::Ours::start(side, &std::env::current_exe()?, directory, nodes)?)
        }
        // The peer fails over fastest with its default election timeout.
        Side::Peer => Box::new(peer::Peer::start(directory, nodes, nodes > 1 && !load.kills_leader)?),
    };
    match load {
        Load { kills_leader: true, .. } => load::failover(&mut *cluster, load).map(Figures::Failover),
        _ => load::speed(&mut *cluster, load, options.length).map(Figures::Speed),
    }
}
