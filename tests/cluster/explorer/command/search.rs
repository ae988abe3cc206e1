//! Runs the scenarios of many seeds.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::kept::Unmended;
use super::runner::Runner;
use super::{Result, about, parse_seeds};
use crate::cluster::{Check, Finding, Report};
use crate::scenario::Scenario;

#[derive(clap::Args)]
pub(super) struct Options {
    /// The seeds, as in 0..100 [default: fresh ones, until the time is up]
    #[arg(long, value_parser = parse_seeds)]
    seeds: Option<Range<u64>>,
    /// Start no run after this time, such as 2h [default: 10min, unless there are --seeds]
    #[arg(long = "for", value_parser = humantime::parse_duration)]
    time: Option<Duration>,
    /// Run only the seeds whose scenarios contain one of these words, as in damage,power
    #[arg(long, value_delimiter = ',')]
    with: Vec<String>,
    /// Run each seed twice, and compare the traces
    #[arg(long)]
    twice: bool,
    /// How many findings of each check to shrink
    #[arg(long, default_value_t = 1)]
    shrink: usize,
    /// Where to put a scenario for each finding
    #[arg(long, env = "FINDINGS", default_value = "target/explorer")]
    findings: PathBuf,
}

const DEFAULT_TIME: Duration = Duration::from_secs(600);

#[derive(Default)]
struct Totals {
    runs: u64,
    actions: u64,
    skipped: u64,
    virtual_time: Duration,
    /// How often each fault of unmended.txt was met.
    known: BTreeMap<String, usize>,
    new: BTreeMap<Check, usize>,
    unrepeated: u64,
}

struct Search<'a> {
    runner: &'a Runner,
    options: &'a Options,
    unmended: Unmended,
    totals: Mutex<Totals>,
}

/// Returns whether it has found nothing new.
pub(super) fn search(runner: &Runner, options: &Options) -> Result<bool> {
    let start = Instant::now();
    let time = options.time.unwrap_or(if options.seeds.is_some() { Duration::MAX } else { DEFAULT_TIME });
    let seeds = options.seeds.clone().unwrap_or_else(|| u64::from(fastrand::u32(..))..u64::MAX);
    println!("searching from seed {}", seeds.start);
    let seeds = Mutex::new(seeds);
    let search = Search { runner, options, unmended: Unmended::read(runner)?, totals: Mutex::default() };
    let next_seed = || seeds.lock().expect("no job panics").next().filter(|_| start.elapsed() < time);
    runner.in_parallel(|lane| {
        while let Some(seed) = next_seed() {
            // An error ends the other jobs, too.
            search.try_seed(seed, lane).inspect_err(|_| *seeds.lock().expect("no job panics") = 0..0)?;
        }
        Ok(())
    })?;

    let totals = search.totals.into_inner().expect("no job panics");
    let Totals { runs, actions, skipped, .. } = totals;
    if runs == 0 {
        return Err("no seed has run: give --for a longer time, or --with other words".into());
    }
    let (seconds, virtual_seconds) = (start.elapsed().as_secs_f64(), totals.virtual_time.as_secs());
    println!("{runs} seeds took {seconds:.0} s, for {virtual_seconds} s of virtual time");
    let hourly = actions as f64 * 3_600.0 / seconds;
    println!("{actions} actions and faults, or {hourly:.0} in an hour; {skipped} further steps didn't apply");
    if options.twice {
        println!("{} of {runs} seeds gave the same trace twice", runs - totals.unrepeated);
    }
    totals.known.iter().for_each(|(name, count)| println!("unmended, {count} times: {name}"));
    totals.new.iter().for_each(|(check, count)| println!("NEW, {count} times: {check}"));
    Ok(totals.new.is_empty() && totals.unrepeated == 0)
}

impl Search<'_> {
    fn totals(&self) -> std::sync::MutexGuard<'_, Totals> {
        self.totals.lock().expect("no job panics")
    }

    fn try_seed(&self, seed: u64, lane: usize) -> Result<()> {
        let scenario = self.runner.generate(seed)?;
        let (text, words) = (scenario.to_string(), &self.options.with);
        if !words.is_empty() && !words.iter().any(|word| text.contains(word)) {
            return Ok(());
        }
        let report = self.runner.run(&scenario, lane)?;
        if self.options.twice && self.runner.run(&scenario, lane)?.trace != report.trace {
            println!("seed {seed} gave two traces: compare the files of `run {seed} --trace FILE`");
            self.totals().unrepeated += 1;
        }
        let mut totals = self.totals();
        totals.runs += 1;
        totals.actions += report.actions;
        totals.skipped += report.skipped;
        totals.virtual_time += report.virtual_time;
        drop(totals);
        for finding in &report.findings {
            if let Some(name) = self.unmended.explain(&scenario, &report, finding) {
                *self.totals().known.entry(name.to_owned()).or_default() += 1;
            } else {
                println!("seed {seed}: {finding}");
                self.keep_finding(seed, &scenario, &report, finding, lane)?;
            }
        }
        Ok(())
    }

    fn keep_finding(
        &self,
        seed: u64,
        scenario: &Scenario,
        report: &Report,
        finding: &Finding,
        lane: usize,
    ) -> Result<()> {
        let check = finding.check;
        let count = *self.totals().new.entry(check).and_modify(|count| *count += 1).or_insert(1);
        let path = self.options.findings.join(format!("{check}-{seed}.scenario"));
        let text = if count <= self.options.shrink {
            let text = self.runner.shrink(scenario.clone(), report, finding, lane)?;
            println!("seed {seed} shrinks to {}:\n{text}", path.display());
            text
        } else {
            format!("{scenario}\n# {}\n", report.history.join("\n# "))
        };
        let written = fs::create_dir_all(&self.options.findings).and_then(|()| fs::write(&path, text));
        Ok(written.map_err(about(&path))?)
    }
}
