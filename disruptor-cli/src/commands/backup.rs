//! `disruptor backup`, `disruptor restore` and `disruptor verify`.

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;
use disruptor_client::api::PipelineState;
use disruptor_client::backup::{BackedUpPipeline, Backup};
use disruptor_client::{Client, Error};
use disruptor_server::DataDirectory;
use serde_json::{Value, json};

use crate::arguments::Shared;
use crate::client;
use crate::failure::{CommandError, Result};
use crate::output::{count, plain, show};

/// How long a backup or a restore waits for a restart or a failover.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

const COLUMNS: &[&str] = &["pipeline", "first", "next", "dead_letters", "bytes", "time"];

/// Take a consistent, incremental backup of a running server or cluster
///
/// Each run adds a numbered backup to DIRECTORY, and copies only the new events. The token needs the role
/// `admin`. A backup contains the secrets in the definitions, so only its owner can read the files.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor backup /backups/events --keep 30
  disruptor backup /backups/events orders payments
  disruptor backup /backups/events --list")]
pub(crate) struct Take {
    /// The directory for the backups. It is created if it doesn't exist
    directory: PathBuf,
    /// The pipelines to copy, along with all pipelines that routes connect to them [default: all]
    pipelines: Vec<String>,
    /// Afterwards, remove all but the newest N backups [default: keep all]
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Let `--keep` also remove the last backup of a pipeline that was deleted, replaced or truncated
    #[arg(long, requires = "keep")]
    remove_deleted: bool,
    /// Copy all events again, instead of sharing files with the previous backup
    #[arg(long)]
    full: bool,
    /// List the backups in the directory, instead of taking one
    #[arg(long, conflicts_with_all = ["pipelines", "keep", "full"])]
    list: bool,
}

/// Which part of which backup a command uses.
#[derive(Debug, Args)]
struct Selection {
    /// The directory with the backups
    directory: PathBuf,
    /// The pipelines [default: all]
    pipelines: Vec<String>,
    /// The number of the backup [default: the newest]
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
}

/// Restore pipelines from a backup, into a running server or a data directory
///
/// A restore never replaces a pipeline that exists. The stages resume at their positions in the backup. If one
/// of them is a webhook, a program or NATS, they wait for `disruptor pipeline start`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor restore /backups/events
  disruptor restore /backups/events orders --backup 41 --stopped
  disruptor restore /backups/events --data /var/lib/disruptor      while the server is stopped")]
pub(crate) struct Restore {
    #[command(flatten)]
    selection: Selection,
    /// Restore into this data directory, which no server may be using. All pipelines become local
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Restore replicated pipelines as local pipelines
    #[arg(long)]
    local: bool,
    /// Keep the stages of all pipelines stopped until `disruptor pipeline start`
    #[arg(long)]
    stopped: bool,
    /// Skip the pipelines that exist, instead of failing
    #[arg(long)]
    skip_existing: bool,
}

/// Check that a backup is complete and undamaged, without a server
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor verify /backups/events
  disruptor verify /backups/events orders --backup 41")]
pub(crate) struct Verify {
    #[command(flatten)]
    selection: Selection,
}

fn format_time(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}

fn row(pipeline: &BackedUpPipeline) -> Value {
    json!({
        "pipeline": pipeline.name(),
        "first": pipeline.sequences().start,
        "next": pipeline.sequences().end,
        "dead_letters": pipeline.dead_letters(),
        "bytes": pipeline.bytes(),
        "time": format_time(pipeline.time()),
    })
}

fn print_error(pipeline: &str, error: &Error) {
    let failure = CommandError::failed(plain(&format!("pipeline `{pipeline}`: {}", error.text())));
    error.help().into_iter().fold(failure, |failure, help| failure.help(plain(help))).print();
}

/// Returns a client that retries during outages. A wrong URL or token fails immediately.
fn connect(shared: &Shared) -> Result<Client> {
    match client::connect(shared)?.version() {
        Err(error) if error.status() != Some(429) => Err(error.into()),
        _ => client::connect_with_retries(shared, RETRY_TIMEOUT),
    }
}

impl Take {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        if self.list {
            return list(shared, &self.directory);
        }
        let mut request =
            connect(shared)?.backup(&self.directory).full(self.full).remove_deleted(self.remove_deleted);
        request = self.pipelines.iter().fold(request, |request, name| request.pipeline(name));
        let report = self.keep.into_iter().fold(request, |request, count| request.keep(count.get())).run()?;
        report.warnings.iter().for_each(|warning| anstream::eprintln!("warning: {}", plain(warning)));
        report.failures.iter().for_each(|(pipeline, error)| print_error(pipeline, error));
        let shown = show(shared.output, Value::from_iter(report.pipelines.iter().map(row)), COLUMNS);
        let (number, bytes) = (report.number, report.written_bytes);
        if !report.failures.is_empty() {
            let names = Vec::from_iter(report.failures.iter().map(|(name, _)| format!("`{}`", plain(name))));
            let text = format!(
                "backup {number} has no new copy of {}: {}",
                count(names.len() as u64, "pipeline"),
                names.join(", ")
            );
            return Err(CommandError::failed(text).help("fix the errors above, and take the backup again"));
        }
        anstream::eprintln!(
            "backup {number} is complete: {}, {bytes} new bytes",
            count(report.pipelines.len() as u64, "pipeline")
        );
        shown
    }
}

fn list(shared: &Shared, directory: &Path) -> Result {
    let rows =
        Backup::list(directory)?.into_iter().map(|number| match Backup::open_number(directory, number) {
            Ok(backup) => json!({
                "backup": number,
                "time": format_time(backup.time()),
                "pipelines": backup.pipelines().len(),
                "bytes": backup.pipelines().iter().map(BackedUpPipeline::bytes).sum::<u64>(),
            }),
            Err(error) => json!({"backup": number, "problem": error.text()}),
        });
    show(shared.output, Value::from_iter(rows), &["backup", "time", "pipelines", "bytes", "problem"])
}

impl Selection {
    fn open(&self) -> Result<Backup, Error> {
        let directory = &self.directory;
        self.backup.map_or_else(|| Backup::open(directory), |number| Backup::open_number(directory, number))
    }
}

/// Warns if the server's pipeline, which a restore has skipped, can't have all events of its backup. For
/// example, a server creates its services and its configured pipelines empty when it starts.
fn warn_if_behind_backup(client: &Client, skipped: &BackedUpPipeline) {
    let backup_end = skipped.sequences().end;
    let problem = match client.pipeline(skipped.name()).get() {
        Ok(existing) if existing.next >= backup_end => return,
        Ok(existing) => format!("ends at {}, but its backup ends at {backup_end}", existing.next),
        Err(error) => format!("can't be compared with its backup: {}", plain(&error.text())),
    };
    anstream::eprintln!("warning: the skipped pipeline `{}` {problem}", plain(skipped.name()));
}

fn note_stopped(pipeline: &str) {
    let name = plain(pipeline);
    anstream::eprintln!("note: the stages of `{name}` wait for `disruptor pipeline start {name}`");
}

impl Restore {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let backup = self.selection.open()?;
        let selected = backup.select(&self.selection.pipelines)?;
        if selected.is_empty() {
            return Err(CommandError::failed(format!("backup {} has no pipelines", backup.number())).help(
                "find an earlier backup with `disruptor backup --list DIRECTORY`, and pass `--backup`",
            ));
        }
        let names = HashSet::<String>::from_iter(match &self.data {
            Some(data) => self.to_directory(&backup, &selected, data)?,
            None => self.to_server(&backup, shared)?,
        });
        let restored = selected.iter().filter(|pipeline| names.contains(pipeline.name()));
        let shown = show(shared.output, Value::from_iter(restored.map(|pipeline| row(pipeline))), COLUMNS);
        anstream::eprintln!(
            "restored {} from backup {}",
            count(names.len() as u64, "pipeline"),
            backup.number()
        );
        for skipped in selected.iter().filter(|it| !names.contains(it.name())) {
            anstream::eprintln!("skipped `{}`, because it exists", plain(skipped.name()));
            if self.data.is_none() {
                warn_if_behind_backup(&client::connect(shared)?, skipped);
            }
        }
        let known: HashSet<_> = selected.iter().map(|it| it.name()).collect();
        for (source, target) in selected.iter().flat_map(|it| it.targets().iter().map(|to| (it.name(), to))) {
            if known.contains(target.as_str()) && names.contains(source) != names.contains(target) {
                let (source, target) = (plain(source), plain(target));
                anstream::eprintln!(
                    "warning: `{source}` publishes to `{target}`, but one of them was skipped; unless it was \
                     restored from this backup earlier, `{target}` may lack events or get duplicates"
                );
            }
        }
        shown
    }

    fn to_server(&self, backup: &Backup, shared: &Shared) -> Result<Vec<String>> {
        let request = connect(shared)?.restore(backup).local(self.local).stopped(self.stopped);
        let request = self.selection.pipelines.iter().fold(request, |request, name| request.pipeline(name));
        match request.skip_existing(self.skip_existing).run() {
            Ok(restored) => {
                let stopped = restored.iter().filter(|it| it.status.state == PipelineState::Stopped);
                stopped.for_each(|it| note_stopped(&it.status.name));
                Ok(restored.into_iter().map(|details| details.status.name).collect())
            }
            Err(error @ Error::Unreachable { .. }) => Err(CommandError::from(error).help(
                "look for the cause in the server's log, and resume the restore with `--skip-existing`",
            )),
            Err(error) => Err(error.into()),
        }
    }

    fn to_directory(
        &self,
        backup: &Backup,
        selected: &[&BackedUpPipeline],
        data: &Path,
    ) -> Result<Vec<String>> {
        let directory = DataDirectory::lock(data).map_err(CommandError::failed)?.stopped(self.stopped);
        let (existing, new): (Vec<&BackedUpPipeline>, _) =
            selected.iter().partition(|it| directory.has(it.name()));
        if let Some(pipeline) = existing.first().filter(|_| !self.skip_existing) {
            let path = data.join(pipeline.name());
            return Err(CommandError::usage(format!(
                "{} exists, and a restore never replaces a pipeline",
                path.display()
            ))
            .help("move that directory out of the data directory, or add `--skip-existing`"));
        }
        new.iter().try_for_each(|pipeline| backup.verify(pipeline))?;
        for pipeline in &new {
            let definition = directory
                .restore(pipeline.name(), &mut backup.records(pipeline))
                .map_err(CommandError::failed)?;
            if directory.stops(&definition) {
                note_stopped(&definition.name);
            }
            if definition.is_replicated() && definition.service.is_none() && !self.local {
                let name = definition.name;
                anstream::eprintln!(
                    "note: `{name}` is local until you run `disruptor cluster replicate {name}`"
                );
            }
        }
        Ok(new.iter().map(|pipeline| pipeline.name().to_owned()).collect())
    }
}

impl Verify {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let backup = self.selection.open()?;
        let (selected, mut rows) = (backup.select(&self.selection.pipelines)?, Vec::new());
        for pipeline in &selected {
            match backup.verify(pipeline) {
                Ok(()) => rows.push(row(pipeline)),
                Err(error) => print_error(pipeline.name(), &error),
            }
        }
        let (number, damaged) = (backup.number(), selected.len() - rows.len());
        let shown = show(shared.output, rows, COLUMNS);
        if damaged > 0 {
            return Err(CommandError::failed(format!(
                "backup {number} can't restore {}",
                count(damaged as u64, "pipeline")
            )));
        }
        anstream::eprintln!("backup {number} is intact: {}", count(selected.len() as u64, "pipeline"));
        shown
    }
}
