//! Compares `examples/ledger` with the same ledger on ultima_cluster, a counter with the same one on Melin, and
//! both with a floor, in interleaved rounds.
//!
//! On every side, a majority of the nodes has synced a call before its reply. `--help` lists the
//! options.
//!
//! ```text
//! cargo build --release -p ledger
//! cargo run --release --manifest-path benches/ledger/Cargo.toml -- target/release/ledger
//! ```

mod floor;
mod load;
mod melin;
mod options;
mod ours;
mod paced;
mod peer;
mod plan;
mod process;
mod report;
mod usage;

use std::error::Error;
use std::fs::File;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use load::Cluster;
use options::{Options, Remote};
use plan::{Case, Side};
use report::{Figures, Report};

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The account that receives every transfer.
const PAYEE: &str = "ben";

/// A disk may still be discarding the blocks of the previous run after the file system has synced.
const SETTLING_TIME: Duration = Duration::from_millis(1_500);

const MAX_STEAL_PERCENT: f64 = 1.0;
const MAX_ATTEMPTS: usize = 3;

fn main() -> Outcome<ExitCode> {
    // Our server reads all arguments itself, so its role can't be one of them.
    if let Ok(side) = std::env::var(ours::SERVE) {
        return ours::serve(&side);
    }
    match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [role, config, gateways @ ..] if role == peer::SERVE => peer::serve(config.as_ref(), gateways)?,
        [role, directory, options @ ..] if role == melin::SERVE => melin::serve(directory.as_ref(), options)?,
        [role, log, address, followers @ ..] if role == floor::SERVE => {
            floor::serve(log.as_ref(), address, followers)?
        }
        _ => compare(&Options::parse()?)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn compare(options: &Options) -> Outcome<()> {
    let mut report = Report::default();
    let mut failures = 0;
    for round in 0..options.rounds {
        eprintln!("round {} of {}", round + 1, options.rounds);
        for case in plan::round(&options.nodes, &options.loads, &options.sides, round) {
            match measure_undisturbed(case, options) {
                Ok(figures) => report.add(case, round, figures),
                Err(error) => {
                    eprintln!("{case} failed: {error}");
                    failures += 1;
                }
            }
        }
    }
    report.print();
    if failures == 0 { Ok(()) } else { Err(format!("{failures} runs failed").into()) }
}

/// Repeats a run during which the host has taken the cores away, and returns the least disturbed one. A host
/// does that for seconds after an earlier run has freed much memory, and so would punish the wrong side.
fn measure_undisturbed(case: Case, options: &Options) -> Outcome<Figures> {
    let mut speeds = Vec::new();
    for _ in 0..MAX_ATTEMPTS {
        let directory = tempfile::tempdir_in(&options.directory)?;
        // Otherwise this run would pay for writing back and deleting the files of the previous one.
        rustix::fs::syncfs(File::open(directory.path())?)?;
        match measure(case, directory.path(), options) {
            Ok(Figures::Speed(speed)) if speed.steal_percent > MAX_STEAL_PERCENT => speeds.push(speed),
            Ok(figures) => return Ok(figures),
            Err(error) => {
                return Err(format!("{error}; the logs are in {}", directory.keep().display()).into());
            }
        }
    }
    let least_disturbed =
        speeds.into_iter().min_by(|one, other| one.steal_percent.total_cmp(&other.steal_percent));
    Ok(Figures::Speed(least_disturbed.expect("there was an attempt")))
}

fn measure(case: Case, directory: &Path, options: &Options) -> Outcome<Figures> {
    let settled_at = Instant::now() + SETTLING_TIME;
    let mut cluster = match options.remotes.iter().find(|remote| remote.side == case.side) {
        Some(remote) => connect(remote)?,
        None => start(case, directory, options)?,
    };
    std::thread::sleep(settled_at.saturating_duration_since(Instant::now()));
    if case.load.kills_leader {
        load::failover(&mut *cluster, case.load).map(Figures::Failover)
    } else {
        load::speed(&mut *cluster, case.load, options.length).map(Figures::Speed)
    }
}

fn connect(Remote { side, addresses }: &Remote) -> Outcome<Box<dyn Cluster>> {
    Ok(match side {
        Side::Floor => Box::new(floor::Floor::at(addresses[0])),
        Side::Melin => Box::new(melin::Melin::at(addresses[0])),
        _ => Box::new(ours::Ours::at(*side, addresses.clone())?),
    })
}

/// Starts new servers, so that no case inherits the log or the stored replies of another.
fn start(Case { nodes, load, side }: Case, directory: &Path, options: &Options) -> Outcome<Box<dyn Cluster>> {
    Ok(match side {
        Side::Melin => Box::new(melin::Melin::start(directory, nodes)?),
        Side::Floor => Box::new(floor::Floor::start(directory, nodes)?),
        Side::Ours => Box::new(ours::Ours::start(side, &options.program, directory, nodes)?),
        Side::User => Box::new(ours::Ours::start(side, &options.program, directory, nodes)?.with_user()?),
        Side::Other => {
            let program = options.other.as_ref().ok_or("the side `other` needs --other PROGRAM")?;
            Box::new(ours::Ours::start(side, program, directory, nodes)?)
        }
        Side::Binary | Side::Counter | Side::Sending | Side::Silent => {
            Box::new(ours::Ours::start(side, &std::env::current_exe()?, directory, nodes)?)
        }
        // The peer fails over fastest with its default election timeout.
        Side::Peer => Box::new(peer::Peer::start(directory, nodes, nodes > 1 && !load.kills_leader)?),
    })
}
