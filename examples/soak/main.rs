//! Runs random pipelines, one after the other, and checks each against an oracle outside of its ring.
//!
//! Each scenario is derived from a seed. Most are graphs of stages, workers and pollers built at run time,
//! with every wait strategy; some are declarations. One to three producers use every way of publishing.
//! Stages are added and removed, pollers are dropped, stages fail, and pipelines stop in every possible way.
//! No event may be lost, duplicated, reordered or seen too early, no wait may hang, and no thread may leak.
//!
//! `cargo run --release --example soak -- [SECONDS] [SEED]` runs for 600 seconds by default. Pass the seed of
//! a failed scenario to run only that scenario.

mod declared;
mod drive;
mod feed;
mod oracle;
mod random;
mod scenario;
mod verdict;

use std::process::ExitCode;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use oracle::Findings;
use random::mix;
use scenario::Scenario;
use testkit::Patience;

fn main() -> ExitCode {
    let arguments: Vec<u64> = std::env::args().skip(1).filter_map(|argument| argument.parse().ok()).collect();
    let (seconds, only) = (arguments.first().copied().unwrap_or(600), arguments.get(1).copied());
    let begun = Instant::now();
    let first = only.unwrap_or_else(|| mix(std::process::id().into()) % 1_000_000_000);
    let (mut runs, mut events, mut reported) = (0_u64, 0_u64, Instant::now());
    println!("seeds from {first} on, for {seconds} s");
    loop {
        let scenario = Scenario::of(first + runs);
        let threads = threads();
        let findings = Findings::default();
        match run(&scenario, &findings) {
            Some(published) => events += published,
            None => findings.add("it hangs".to_owned()),
        }
        let mut patience = Patience::new(Duration::from_secs(10));
        while self::threads() > threads && !patience.is_over() {
            thread::sleep(Duration::from_millis(1));
        }
        if self::threads() > threads {
            findings.add(format!("{} threads are left behind", self::threads() - threads));
        }
        let found = findings.all();
        if !found.is_empty() {
            println!("{scenario}");
            found.iter().for_each(|finding| println!("wrong: {finding}"));
            return ExitCode::FAILURE;
        }
        runs += 1;
        if only.is_some() || begun.elapsed().as_secs() >= seconds {
            println!("{runs} scenarios, {events} events, nothing wrong");
            return ExitCode::SUCCESS;
        }
        if reported.elapsed() >= Duration::from_secs(30) {
            println!("{runs} scenarios, {events} events, {} s", begun.elapsed().as_secs());
            reported = Instant::now();
        }
    }
}

/// Runs a scenario on its own thread. Returns how many events were published, or `None` if it hangs.
fn run(scenario: &Scenario, findings: &Findings) -> Option<u64> {
    let (ended, end) = mpsc::channel();
    let (own, watched) = (scenario.clone(), findings.clone());
    let thread = thread::spawn(move || {
        let seen = drive::run(&own, &watched);
        verdict::check(&own, &seen, &watched);
        // If the scenario hung, the receiver is gone.
        _ = ended.send(seen.published.len() as u64);
    });
    let mut patience = Patience::default();
    loop {
        match end.recv_timeout(Duration::from_millis(100)) {
            Ok(published) => {
                thread.join().ok()?;
                return Some(published);
            }
            Err(mpsc::RecvTimeoutError::Timeout) if patience.is_over() => return None,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                findings.add("the scenario panicked".to_owned());
                return Some(0);
            }
        }
    }
}

/// Returns the number of threads of this process, or 0 if the OS doesn't report it.
fn threads() -> usize {
    std::fs::read_dir("/proc/self/task").map_or(0, Iterator::count)
}
