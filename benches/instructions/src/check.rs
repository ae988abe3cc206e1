//! Compares the instruction counts with the baseline. With `--accept`, saves them as the new baseline. Reads
//! gungraun's summaries from standard input.

#![forbid(unsafe_code)]

use std::io::Read;
use std::process::{Command, ExitCode};
use std::{env, fs, io};

use instructions::{Baseline, Counts, EVENTS, Figure, compiler, figures, grown, written};
use serde::Deserialize;

const BASELINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/baseline.txt");

fn main() -> ExitCode {
    match check() {
        Ok(code) => code,
        Err(error) => {
            eprintln!("instructions: {error}");
            ExitCode::FAILURE
        }
    }
}

fn check() -> Result<ExitCode, String> {
    let accepts = match env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [] => false,
        [word] if word == "--accept" => true,
        words => return Err(format!("`{}` is not an option: the only one is `--accept`", words.join(" "))),
    };
    let mut text = String::new();
    io::stdin()
        .read_to_string(&mut text)
        .map_err(|error| format!("the summaries cannot be read: {error}"))?;
    let figures = figures(&counts(&text)?, EVENTS)?;
    let rustc = env::var("RUSTC").unwrap_or_else(|_| "rustc".to_owned());
    let version =
        Command::new(&rustc).arg("-vV").output().map_err(|error| format!("{rustc} -vV: {error}"))?;
    let here = compiler(&String::from_utf8_lossy(&version.stdout));
    if accepts {
        fs::write(BASELINE, written(&here, &figures)).map_err(|error| format!("{BASELINE}: {error}"))?;
        println!("instructions: benches/instructions/baseline.txt now has the figures of {here}");
        return Ok(ExitCode::SUCCESS);
    }
    let baseline = fs::read_to_string(BASELINE).map_err(|error| format!("{BASELINE}: {error}"))?;
    let baseline = Baseline::parse(&baseline).map_err(|error| format!("{BASELINE}: {error}"))?;
    print(&figures, &baseline);
    if baseline.compiler != here {
        println!(
            "instructions: not compared, because the baseline is for {}, and this is {here}. \
             `ci/instructions --accept` makes these figures the baseline.",
            baseline.compiler
        );
        return Ok(ExitCode::SUCCESS);
    }
    let faults = baseline.faults(&figures);
    if faults.is_empty() {
        println!("instructions: none has grown by more than {} %", instructions::TOLERANCE);
        return Ok(ExitCode::SUCCESS);
    }
    faults.iter().for_each(|fault| println!("instructions: {fault}"));
    println!(
        "instructions: {} % are allowed. Make the code cheaper, or commit what `{}` writes.",
        instructions::TOLERANCE,
        instructions::ACCEPT
    );
    Ok(ExitCode::FAILURE)
}

fn print(figures: &[Figure], baseline: &Baseline) {
    println!("{:<28}{:>10}{:>10}", "instructions", "baseline", "now");
    for (measure, is) in figures {
        let was = baseline.figure(measure.name);
        let change = match was {
            Some(was) if was != *is => format!("{:+.1} %", grown(was, *is)),
            _ => String::new(),
        };
        let was = was.map_or("none".to_owned(), |was| format!("{was:.2}"));
        let line = format!("{:<28}{was:>10}{is:>10.2}  {:<10}{change}", measure.name, measure.each);
        println!("{}", line.trim_end());
    }
}

/// The parts of gungraun's summary of a bench that are used here.
#[derive(Deserialize)]
struct Summary {
    function_name: String,
    profiles: Vec<Profile>,
}

#[derive(Deserialize)]
struct Profile {
    summaries: Summaries,
}

#[derive(Deserialize)]
struct Summaries {
    parts: Vec<Part>,
    total: Total,
}

#[derive(Deserialize)]
struct Part {
    details: New<Thread>,
    metrics_summary: Metered,
}

#[derive(Deserialize)]
struct Total {
    summary: Metered,
}

#[derive(Deserialize)]
struct Metered {
    #[serde(rename = "Callgrind")]
    metrics: Metrics,
}

#[derive(Deserialize)]
struct Metrics {
    #[serde(rename = "Ir")]
    instructions: Metric,
}

#[derive(Deserialize)]
struct Metric {
    metrics: New<Count>,
}

#[derive(Deserialize)]
struct Count {
    #[serde(rename = "Int")]
    count: u64,
}

/// The value from the current run, which gungraun calls `Left`. The value from an earlier run, `Right`, is
/// ignored.
#[derive(Deserialize)]
struct New<T> {
    #[serde(rename = "Left")]
    new: T,
}

#[derive(Deserialize)]
struct Thread {
    thread: usize,
}

impl Metered {
    fn instructions(&self) -> u64 {
        self.metrics.instructions.metrics.new.count
    }
}

/// Reads one summary from each line.
fn counts(summaries: &str) -> Result<Vec<Counts>, String> {
    let counts = summaries.lines().map(|line| {
        let summary: Summary = serde_json::from_str(line)
            .map_err(|error| format!("this is not a summary by gungraun: {error}: {line}"))?;
        let [Profile { summaries }] = summary.profiles.as_slice() else {
            return Err(format!(
                "{}: there must be one profile, and there are {}",
                summary.function_name,
                summary.profiles.len()
            ));
        };
        let threads = summaries.parts.iter();
        let threads =
            threads.map(|part| (part.details.new.thread, part.metrics_summary.instructions())).collect();
        Ok(Counts { name: summary.function_name, total: summaries.total.summary.instructions(), threads })
    });
    counts.collect()
}
