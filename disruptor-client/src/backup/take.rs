//! Takes a backup.
//!
//! Pipelines that publish to each other are copied together, in four steps. In each step, a pipeline's
//! targets come before the pipeline.
//!
//! 1. Copy the events. This step may take hours, and retention may remove events meanwhile.
//! 2. Read the snapshots and positions. Retention has kept every event that they need.
//! 3. Read where the events end. A target then has all events that its source's positions cover, and the
//!    source has every event that caused an event in the target. Services may send to each other in a cycle, so their
//!    channels pause during this step.
//! 4. Copy the dead letters, and the events that arrived since step 1.
//!
//! If a pipeline's history changes in between, for example in a failover, the steps are repeated. Events that
//! are still valid aren't copied again.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::PathBuf;

use disruptor_api::backup::{BackupSource, BackupSources, Bounds, Kind, Record};
use disruptor_api::{Code, Retention, build};
use serde::de::DeserializeOwned;

use super::directory::Directory;
use super::manifest::{BackedUpPipeline, Manifest, Track, list_names, now};
use super::order;
use super::track::{Response, Writer, is_on_server};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::http::{Call, Http};
use crate::retry::Retries;

/// How often the steps are tried if they don't give a consistent copy.
const MAX_ATTEMPTS: usize = 5;

/// A restored route publishes some events again, and the target drops them if they are among its last 100,000
/// events. The target must therefore not receive too many events between steps 2 and 3.
const MAX_OVERLAP_EVENTS: i64 = 75_000;

/// A backup that hasn't been started. [`Client::backup`] creates it.
#[derive(Clone, Debug)]
#[must_use = "a backup does nothing before `run`"]
pub struct BackupRequest {
    client: Client,
    directory: PathBuf,
    pipelines: Vec<String>,
    keep: Option<usize>,
    removes_deleted: bool,
    is_full: bool,
}

/// The result of a backup.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct BackupReport {
    /// The number of the new backup.
    pub number: u64,
    /// The pipelines that were copied.
    pub pipelines: Vec<BackedUpPipeline>,
    /// The pipelines that couldn't be copied. The backup has the previous copy of each of these pipelines, if
    /// there was one.
    pub failures: Vec<(String, Error)>,
    /// Conditions that didn't prevent the backup, but need an operator's attention.
    pub warnings: Vec<String>,
    /// The number of bytes of records that were written.
    pub written_bytes: u64,
}

impl Client {
    /// Prepares a backup of the server into a directory. The token needs the role `admin`.
    pub fn backup(&self, directory: impl Into<PathBuf>) -> BackupRequest {
        BackupRequest {
            client: self.clone(),
            directory: directory.into(),
            pipelines: Vec::new(),
            keep: None,
            removes_deleted: false,
            is_full: false,
        }
    }
}

fn list(http: &Http) -> Result<BackupSources> {
    http.json(&Call::new("GET /api/v1/backup", &[]))
}

impl BackupRequest {
    /// Selects a pipeline, together with the pipelines that a route or a service connects to it. By default,
    /// all pipelines are copied.
    pub fn pipeline(mut self, name: impl Into<String>) -> Self {
        self.pipelines.push(name.into());
        self
    }

    /// Removes all but this many backups afterwards. The new backup is always kept. By default, all backups
    /// are kept.
    pub fn keep(self, backups: usize) -> Self {
        Self { keep: Some(backups.max(1)), ..self }
    }

    /// Sets whether [`keep`](Self::keep) also removes the last backup of a pipeline that was deleted, was
    /// replaced, or has lost events, dead letters or a definition. By default, that backup is kept.
    pub fn remove_deleted(self, removes_deleted: bool) -> Self {
        Self { removes_deleted, ..self }
    }

    /// Sets whether to copy all events again, instead of sharing files with the previous backup.
    pub fn full(self, is_full: bool) -> Self {
        Self { is_full, ..self }
    }

    /// Takes the backup. Check the report's [`failures`](BackupReport::failures).
    ///
    /// # Errors
    /// Returns an [`Error`] if the server is unreachable, if the directory can't be written, or if no
    /// pipeline could be copied. Earlier backups are intact.
    pub fn run(self) -> Result<BackupReport> {
        let BackupSources { pipelines: mut sources, warnings, .. } = list(&self.client.http)?;
        if let Some(unknown) = self.pipelines.iter().find(|name| !sources.iter().any(|it| it.name == **name))
        {
            // The server's error names the pipelines that exist.
            self.client.pipeline(unknown).get()?;
            let text = format!("the pipeline `{unknown}` was created after the backup had started");
            return Err(Error::Backup { text, help: "take the backup again" });
        }
        let directory = Directory::write(&self.directory)?;
        let newest = directory.numbers()?.pop().map(|number| directory.manifest(number)).transpose()?;
        let previous = newest.unwrap_or_default();
        directory.roll_back_to(&previous)?;
        if let Some(warning) = warnings.first() {
            // A pipeline that an incomplete list lacks may still exist, so it keeps its copy if it gets no new one.
            let listed: HashSet<_> = sources.iter().map(|it| it.name.clone()).collect();
            let unlisted = previous.pipelines.iter().filter(|it| !listed.contains(&it.name));
            sources.extend(
                unlisted
                    .map(|it| build!(BackupSource { name: it.name.clone(), targets: it.targets.clone() })),
            );
            if sources.is_empty() {
                return Err(Error::Backup { text: warning.clone(), help: "retry, or call another server" });
            }
        }
        let (manifest, mut report) = self.copy_all(&directory, &previous, &sources).inspect_err(|_| {
            // If this fails, the next backup frees the space.
            let _ = directory.roll_back_to(&previous);
        })?;
        directory.commit(&manifest)?;
        report.warnings.extend(warnings);
        let current: HashSet<_> = manifest.pipelines.iter().map(BackedUpPipeline::identity).collect();
        let gone: Vec<_> = previous.pipelines.iter().filter(|it| !current.contains(&it.identity())).collect();
        if !gone.is_empty() {
            report.warnings.push(format!(
                "since backup {}, these pipelines were deleted, replaced or lost on the server: {}",
                previous.number,
                list_names(&gone)
            ));
        }
        let keep = |count| directory.keep_newest(count, self.removes_deleted);
        match directory.roll_back_to(&manifest).and_then(|()| self.keep.map_or(Ok(Vec::new()), keep)) {
            Ok(warnings) => report.warnings.extend(warnings),
            Err(error) => report.warnings.push(format!("old files weren't removed: {}", error.text())),
        }
        Ok(report)
    }

    fn copy_all(
        &self,
        directory: &Directory,
        previous: &Manifest,
        sources: &[BackupSource],
    ) -> Result<(Manifest, BackupReport)> {
        let number = previous.number + 1;
        let known: BTreeMap<_, _> = previous.pipelines.iter().map(|it| (it.name.as_str(), it)).collect();
        let mut run = Run {
            previous: &known,
            with_channels: sources.iter().filter(|it| it.has_channels).map(|it| it.name.as_str()).collect(),
            http: &self.client.http,
            writer: Writer { directory, last_file: (number, 0), written_bytes: 0 },
            retries: Retries::default(),
            has_waited_in_vain: false,
            report: BackupReport { number, ..BackupReport::default() },
        };
        let mut kept = if self.pipelines.is_empty() { BTreeMap::new() } else { known.clone() };
        let graph: Vec<_> = sources.iter().map(|it| (it.name.as_str(), it.targets.as_slice())).collect();
        for set in order::connected(&graph) {
            let set: Vec<_> = set.into_iter().map(|index| &sources[index]).collect();
            if !self.pipelines.is_empty() && !set.iter().any(|it| self.pipelines.contains(&it.name)) {
                continue;
            }
            let start = |source: &&BackupSource| {
                let known = known.get(source.name.as_str()).filter(|_| !self.is_full);
                let mut copy = known.map_or_else(BackedUpPipeline::default, |known| (*known).clone());
                for track in [&mut copy.events, &mut copy.dead_letters] {
                    if track.chunks.iter().any(|chunk| directory.length(chunk.file) < chunk.bytes) {
                        *track = Track::default();
                    }
                }
                BackedUpPipeline { name: source.name.clone(), targets: source.targets.clone(), ..copy }
            };
            let Some((culprit, error)) = run.copy_set(set.iter().map(start).collect())? else { continue };
            // Copies from different times could lose routed events, so the whole set keeps its old copies.
            for BackupSource { name, .. } in set {
                kept.extend(known.get_key_value(name.as_str()).map(|(name, copy)| (*name, *copy)));
                let text = format!("it is connected to `{culprit}`, which couldn't be copied");
                let connected = Error::Backup { text, help: "repair or delete that pipeline" };
                run.report
                    .failures
                    .push((name.clone(), if *name == culprit { error.clone() } else { connected }));
            }
        }
        let mut report = BackupReport { written_bytes: run.writer.written_bytes, ..run.report };
        if report.pipelines.is_empty() && !report.failures.is_empty() {
            let cause = report.failures.iter().position(|(_, it)| !matches!(it, Error::Backup { .. }));
            let (name, error) = report.failures.swap_remove(cause.unwrap_or(0));
            let text = format!("no pipeline could be copied; `{name}` failed with: {}", error.text());
            return Err(Error::Backup {
                text,
                help: "check the server's alerts; earlier backups are intact",
            });
        }
        report.pipelines.sort_by(|a, b| a.name.cmp(&b.name));
        kept.extend(report.pipelines.iter().map(|copy| (copy.name.as_str(), copy)));
        let pipelines = kept.into_values().cloned().collect();
        Ok((Manifest { number, time: now(), pipelines }, report))
    }
}

/// A backup that is being taken.
struct Run<'a> {
    /// The pipelines of the previous backup, by name.
    previous: &'a BTreeMap<&'a str, &'a BackedUpPipeline>,
    /// The logs of the services that send or receive messages.
    with_channels: HashSet<&'a str>,
    http: &'a Http,
    writer: Writer<'a>,
    /// Shared by all pipelines, so that an outage delays the backup only once.
    retries: Retries,
    /// Whether a pipeline has used up the retry period. No other pipeline is waited for then.
    has_waited_in_vain: bool,
    report: BackupReport,
}

/// Why an attempt has failed.
enum Stop {
    Error(Error),
    /// The copy would be inconsistent, for this reason.
    Changed(&'static str),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        if error.code() == Some(Code::EventsRemoved) { Self::Changed(RETENTION) } else { Self::Error(error) }
    }
}

const RETENTION: &str = "retention removed events before they were copied";

/// Fails unless two responses describe the same history.
fn check_history(earlier: &Bounds, later: &Bounds) -> Result<(), Stop> {
    let is_same =
        (&earlier.instance, &earlier.leader, earlier.epoch) == (&later.instance, &later.leader, later.epoch);
    if is_same { Ok(()) } else { Err(Stop::Changed("the pipeline was replaced, or its leader changed")) }
}

impl Run<'_> {
    /// Copies a set of connected pipelines, and adds them to the report. If a pipeline can't be copied,
    /// returns its name and the cause. An error ends the whole backup.
    fn copy_set(&mut self, mut set: Vec<BackedUpPipeline>) -> Result<Option<(String, Error)>> {
        let (mut attempts, mut current) = (1, 0);
        while let Err(stop) = self.attempt(&mut set, &mut current, attempts == MAX_ATTEMPTS) {
            let name = set[current].name.clone();
            let error = match stop {
                Stop::Changed(_) if attempts < MAX_ATTEMPTS => {
                    attempts += 1;
                    continue;
                }
                Stop::Changed(reason) => {
                    let text = format!("in {MAX_ATTEMPTS} attempts, {reason}");
                    let help =
                        "retry; if retention is the cause, raise it, or take the backup closer to the server";
                    return Ok(Some((name, Error::Backup { text, help })));
                }
                Stop::Error(error) => error,
            };
            let lacks = |all: BackupSources| {
                all.warnings.is_empty() && all.pipelines.iter().all(|it| it.name != name)
            };
            let concerns_pipeline = error.status().is_some_and(|status| status != 401);
            if error.code() == Some(Code::PipelineNotFound) && lacks(list(self.http)?) {
                self.report.warnings.push(format!("the pipeline `{name}` was deleted during the backup"));
                set.remove(current);
            } else if concerns_pipeline && self.has_waited_in_vain {
                return Ok(Some((name, error)));
            } else if let Err(error) = self.retries.wait(&self.http.settings, error) {
                self.has_waited_in_vain |= error.is_temporary();
                return if concerns_pipeline { Ok(Some((name, error))) } else { Err(error) };
            }
        }
        self.retries.renew();
        self.report.pipelines.extend(set);
        Ok(None)
    }

    /// Takes the four steps. `current` is set to the index of the pipeline that is being copied.
    fn attempt(
        &mut self,
        set: &mut [BackedUpPipeline],
        current: &mut usize,
        is_last: bool,
    ) -> Result<(), Stop> {
        for (index, copy) in set.iter_mut().enumerate() {
            *current = index;
            copy.bounds = self.copy((&copy.name, Kind::Events), &mut copy.events, None)?;
        }
        // The records stay in memory, so that no disk delays the next step.
        let mut states = vec![Vec::new(); set.len()];
        for (index, copy) in set.iter_mut().enumerate() {
            *current = index;
            let call = Call::new("GET /api/v1/backup/{pipeline}/state", &[&copy.name]);
            let mut response = Response::to(self.http, &call)?;
            response.read_to_bounds(&mut Vec::new())?;
            let bounds = response.read_to_bounds(&mut states[index])?;
            response.finish();
            check_history(&copy.bounds, &bounds)?;
            (copy.bounds, copy.service) = (bounds, setting(&states[index], "service"));
        }
        let mut held_from = vec![None; set.len()];
        for (index, copy) in set.iter().enumerate().filter(|(_, it)| self.with_channels.contains(&*it.name)) {
            *current = index;
            let hold = self.read_end(copy, ("hold", Some(true)), &mut Vec::new())?;
            held_from[index] = Some(hold.next);
        }
        let mut overlapping = Vec::new();
        // A service recognizes its stored outputs without a deduplication window.
        let sources = set.iter().filter(|it| it.service.as_ref() != Some(&it.name));
        let targets: HashSet<_> = sources.flat_map(|it| it.targets.clone()).collect();
        for (index, copy) in set.iter_mut().enumerate() {
            *current = index;
            let end = self.read_end(copy, ("held_from", held_from[index]), &mut states[index])?;
            if end.channels_moved {
                return Err(Stop::Changed("the channels of the service didn't stay paused"));
            }
            if targets.contains(&copy.name) && end.next - copy.bounds.next > MAX_OVERLAP_EVENTS {
                overlapping.push(copy.name.clone());
            }
            (copy.bounds, copy.time) = (build!(Bounds { first: copy.bounds.first, ..end }), now());
        }
        if !overlapping.is_empty() && !is_last {
            return Err(Stop::Changed("the pipeline received too many events"));
        }
        let mut losses = Vec::new();
        for (index, copy) in set.iter_mut().enumerate() {
            *current = index;
            self.complete(copy, &states[index])?;
            copy.intact_since = self.report.number;
            copy.has_retention =
                setting(&states[index], "retention").is_some_and(|it: Retention| it != Retention::All);
            let previous = self.previous.get(copy.name.as_str());
            let previous = previous.copied().filter(|it| it.identity() == copy.identity());
            let checksum = crc32c::crc32c(definition(&states[index]).unwrap_or_default());
            let is_rolled_back = copy.set_definition(checksum, previous);
            let Some(previous) = previous else { continue };
            match self.find_loss(previous, copy)?.or(is_rolled_back.then_some("the definition")) {
                Some(lost) => losses.push(format!(
                    "the server has lost {lost} of `{}` that backup {} has, for example in a truncation or \
                     a rollback",
                    copy.name,
                    self.report.number - 1
                )),
                None => copy.intact_since = previous.intact_since,
            }
        }
        self.report.warnings.extend(losses);
        self.report.warnings.extend(overlapping.iter().map(|name| {
            format!("`{name}` is so busy that, after a restore, a route may publish some events to it twice")
        }));
        Ok(())
    }

    /// Appends the positions of a pipeline's inputs, and returns where its events end.
    fn read_end(
        &self,
        copy: &BackedUpPipeline,
        (name, value): (&str, Option<impl ToString>),
        records: &mut Vec<u8>,
    ) -> Result<Bounds, Stop> {
        let call = Call::new("GET /api/v1/backup/{pipeline}/end", &[&copy.name]).query(name, value);
        let mut response = Response::to(self.http, &call)?;
        let end = response.read_to_bounds(records)?;
        response.finish();
        check_history(&copy.bounds, &end)?;
        Ok(end)
    }

    /// Returns what the previous copy of a pipeline has and the new copy lacks, unless retention explains it.
    fn find_loss(
        &self,
        previous: &BackedUpPipeline,
        copy: &BackedUpPipeline,
    ) -> Result<Option<&'static str>> {
        let has = |kind, earlier: &Track, track: &Track| {
            Ok::<_, Error>(track.extends(earlier) || is_on_server(self.http, (&copy.name, kind), earlier)?)
        };
        let (old, new) = (previous.sequences(), copy.sequences());
        let has_events = old.is_empty()
            || copy.accounts_for_start_of(previous)
                && (new.start >= old.end || has(Kind::Events, &previous.events, &copy.events)?);
        let has_letters = has(Kind::DeadLetters, &previous.dead_letters, &copy.dead_letters)?;
        Ok(match (has_events, has_letters) {
            (true, true) => None,
            (true, false) => Some("dead letters"),
            (false, true) => Some("events"),
            (false, false) => Some("events and dead letters"),
        })
    }

    /// Copies the remaining events and the dead letters, and stores the state.
    fn complete(&mut self, copy: &mut BackedUpPipeline, records: &[u8]) -> Result<(), Stop> {
        let BackedUpPipeline { name, bounds, events, dead_letters, state, .. } = copy;
        if events.next != bounds.next {
            check_history(bounds, &self.copy((name, Kind::Events), events, Some(bounds.next))?)?;
        }
        if bounds.dead_letters == 0 {
            *dead_letters = Track::default();
        } else {
            check_history(
                bounds,
                &self.copy((name, Kind::DeadLetters), dead_letters, Some(bounds.dead_letters))?,
            )?;
        }
        if events.first() > bounds.first {
            return Err(Stop::Changed(RETENTION));
        }
        if (events.next, dead_letters.next) != (bounds.next, bounds.dead_letters) {
            return Err(Stop::Changed("the pipeline's events changed while they were copied"));
        }
        events.drop_before(bounds.first);
        let mut bytes = Vec::new();
        bounds.encode(&mut bytes);
        bytes.extend_from_slice(records);
        let directory = self.writer.directory;
        let is_unchanged = (state.bytes, state.checksum) == (bytes.len() as u64, crc32c::crc32c(&bytes))
            && fs::read(directory.file_path(state.file)).is_ok_and(|stored| stored == bytes);
        if !is_unchanged {
            *state = directory.store(self.writer.new_file(), &bytes)?;
            self.writer.written_bytes += state.bytes;
        }
        Ok(())
    }

    fn copy(&mut self, source: (&str, Kind), track: &mut Track, to: Option<i64>) -> Result<Bounds> {
        let before = self.writer.written_bytes;
        let result = self.writer.copy(self.http, source, track, to);
        // A long copy may break several times. Each outage gets the full retry period.
        if result.is_err() && self.writer.written_bytes > before {
            self.retries.renew();
        }
        result
    }
}

/// Returns a pipeline's definition, which is the first of these records.
fn definition(records: &[u8]) -> Option<&[u8]> {
    let size = Record::size(records.first_chunk()?) as usize;
    Some(Record::decode(records.get(..size)?).ok()?.data)
}

/// Returns a key of that definition.
fn setting<T: DeserializeOwned>(records: &[u8], key: &str) -> Option<T> {
    let mut definition: serde_json::Value = serde_json::from_slice(definition(records)?).ok()?;
    serde_json::from_value(definition.get_mut(key)?.take()).ok()
}
