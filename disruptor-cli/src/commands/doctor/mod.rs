//! `disruptor doctor`: finds sources of latency on this machine, and suggests fixes.

mod disk;
mod machine;

use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;

use crate::arguments::Shared;
use crate::failure::Result;
use crate::output::show;

/// Check this machine for sources of latency: cores, huge pages, limits, the disk
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  disruptor doctor --data /var/lib/disruptor

The checks take about a second, and change nothing.")]
pub(crate) struct Doctor {
    /// The data directory, whose disk is measured
    #[arg(long, value_name = "DIR", default_value = "data")]
    data: PathBuf,
}

/// The result of one check.
#[derive(Serialize)]
pub(crate) struct Finding {
    part: &'static str,
    found: String,
    /// What to do, if anything.
    advice: Option<&'static str>,
}

impl Finding {
    fn new(part: &'static str, found: impl Into<String>) -> Self {
        Self { part, found: found.into(), advice: None }
    }

    /// Adds advice if a condition holds.
    fn advise(self, holds: bool, advice: &'static str) -> Self {
        Self { advice: holds.then_some(advice), ..self }
    }
}

impl Doctor {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let findings = inspect(&self.data)?;
        show(shared.output, &findings, &["part", "found", "advice"])?;
        if findings.iter().all(|finding| finding.advice.is_none()) {
            anstream::eprintln!("no sources of latency found");
        }
        Ok(())
    }
}

/// Checks the machine, and the disk that holds this directory.
pub(crate) fn inspect(data: &Path) -> Result<Vec<Finding>> {
    let mut findings = machine::inspect(Path::new("/"));
    findings.extend(disk::inspect(data)?);
    Ok(findings)
}
