//! Reads every pipeline's files slowly in the background, and keeps count of damage and repairs.
//!
//! The pipelines take turns. The cluster's list of pipelines is a stream too, and is treated as a pipeline
//! named `CLUSTER`.
//!
//! A replica that is found damaged repairs itself. This module only looks, and retries opening the pipelines
//! that a failing disk has kept closed.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};

use disruptor_api::{ScrubStatus, build};
use disruptor_cluster::replication::Details;
use disruptor_engine::{Error, Scrub};

use super::{CLUSTER, Observer};
use crate::cluster::{Comparison, Verdict};
use crate::settings::ScrubOptions;
use crate::util::{lock, log};

/// A server that has just started has other things to read.
const START_DELAY: Duration = Duration::from_secs(2);

/// How soon a new pipeline gets its first pass, and one with damage its next.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The shortest pause between two searches for due pipelines, so that a tiny interval doesn't cause spinning.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A step counts as at least this much, because opening files takes time, too.
const MIN_STEP_BYTES: u64 = 16 << 10;

/// A pass continues after a handover if the replica is open again within this time.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(10);
const REOPEN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long the end of a pass waits for a replica to check its own files.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(2);
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What is known about the files of a pipeline, or of the cluster's list.
#[derive(Clone, Debug, Default)]
pub(super) struct ScrubState {
    /// When the last pass began that found nothing.
    pub(super) checked_at: Option<SystemTime>,
    /// When the last pass began. The next one is due an interval later, or at once if this is `None`.
    interval_start: Option<Instant>,
    pub(super) read_bytes: u64,
    pub(super) uncompared_events: u64,
    pub(super) damage: Option<String>,
    /// Damage in a file beside the stream, or why the stream can't be checked.
    other_damage: Option<String>,
    /// The passes in a row that have ended with an error that the stream doesn't count as damage.
    failed_passes: u32,
    pub(super) difference: Option<String>,
    pub(super) repairs: u64,
    last_repair: Option<(SystemTime, String)>,
    /// The last value of [`Details::repairs`].
    replica_repairs: u64,
}

/// After so many failed passes in a row, the error is no passing shortage, and may hide damage.
const MAX_FAILED_PASSES: u32 = 3;

impl ScrubState {
    fn make_next_pass_due(&mut self) {
        self.interval_start = None;
    }

    /// Records that a pass has ended with an error, and makes the next pass due at once.
    fn add_stream_error(&mut self, error: &Error) {
        self.make_next_pass_due();
        // Two errors don't count as a failed pass. Damage is reported by the stream itself, and `Fenced` only
        // means that the stream was closed.
        if error.damage().is_none() && !matches!(error, Error::Fenced) {
            self.count_failed_pass(&error.to_string());
        }
    }

    /// Counts a failed pass. From `MAX_FAILED_PASSES` in a row on, the error is reported as damage.
    fn count_failed_pass(&mut self, error: &str) {
        self.failed_passes += 1;
        if self.failed_passes >= MAX_FAILED_PASSES {
            self.other_damage = Some(format!("the scrub cannot read its files: {error}"));
        }
    }

    /// Records `count` more repairs. `last` describes the latest one.
    fn add_repairs(&mut self, count: u64, last: String) {
        self.repairs += count;
        self.last_repair = Some((SystemTime::now(), last));
        // Where one block was bad, others often are too.
        self.make_next_pass_due();
    }

    /// Records the damage and the repairs that a stream and its replica report, and logs those that are new.
    fn add_found(&mut self, name: &str, found: Found) {
        let replica = found.replica.unwrap_or_default();
        let damage = found.damage.or(replica.damage).or(self.other_damage.clone());
        if damage != self.damage
            && let Some(damage) = &damage
        {
            log(format_args!("{}: {damage}", subject(name)));
        }
        self.damage = damage;
        for repair in found.repairs {
            log(format_args!("{}: {repair}", subject(name)));
            self.add_repairs(1, repair);
        }
        // The replica's count begins again at 0 with each change of the pipeline's definition. So a lower
        // total means that all its repairs are new.
        let added = replica.repairs.checked_sub(self.replica_repairs).unwrap_or(replica.repairs);
        self.replica_repairs = replica.repairs;
        if added > 0
            && let Some(repair) = replica.last_repair
        {
            // A pipeline's replica has already logged its repair.
            if name == CLUSTER {
                log(format_args!("{}: {repair}", subject(name)));
            }
            self.add_repairs(added, repair);
        }
    }

    /// Records the result of a pass that has read the whole stream, and decides when the next one is due.
    /// `other_files` is the result for the files beside the stream, such as the definition and Raft's files.
    fn add_pass(&mut self, pass: Pass, other_files: OtherFiles) {
        if !matches!(other_files, OtherFiles::Unreadable(_)) {
            self.failed_passes = 0;
        }
        // An earlier difference is cleared only if this pass has compared all events, because an uncompared
        // event could still differ.
        self.uncompared_events = pass.uncompared_events;
        if pass.difference.is_some() || pass.uncompared_events == 0 {
            self.difference = pass.difference;
        }
        let is_incomplete = matches!(other_files, OtherFiles::Unchecked | OtherFiles::Unreadable(_));
        // `Damaged` needs no case here, because `is_due` is always true for a damaged pipeline.
        if self.difference.is_some() || is_incomplete {
            self.make_next_pass_due();
        } else {
            self.interval_start = Some(pass.began);
        }
        match other_files {
            OtherFiles::Intact => {
                self.checked_at = Some(pass.began_at);
                self.other_damage = None;
            }
            OtherFiles::Damaged(damage) => self.other_damage = Some(damage),
            OtherFiles::Unreadable(error) => self.count_failed_pass(&error),
            // Earlier damage stays reported.
            OtherFiles::Unchecked => {}
        }
    }

    /// Whether it is time for another pass, if passes are normally `interval` apart.
    fn is_due(&self, interval: Duration) -> bool {
        // A damaged pipeline is read again at once, so that a repaired one soon stops being shown as damaged.
        self.damage.is_some() || self.interval_start.is_none_or(|start| start.elapsed() >= interval)
    }

    pub(super) fn status(&self) -> ScrubStatus {
        build!(ScrubStatus {
            checked_at: self.checked_at.map(|time| humantime::format_rfc3339_seconds(time).to_string()),
            uncompared_events: self.uncompared_events,
            repairs: self.repairs,
            last_repair: self.last_repair.clone().map(|(_, text)| text),
        })
    }

    /// Combines the records of all pipelines into one for the server. Its `checked_at` is the oldest of
    /// theirs, or `None` if any record has none.
    pub(super) fn total(all: &BTreeMap<String, Self>) -> Self {
        // `None` sorts before any time, so a record that was never checked is the minimum.
        let oldest_check = all.values().map(|record| record.checked_at).min();
        Self {
            checked_at: oldest_check.flatten(),
            uncompared_events: all.values().map(|record| record.uncompared_events).sum(),
            repairs: all.values().map(|record| record.repairs).sum(),
            last_repair: all.values().filter_map(|record| record.last_repair.as_ref()).max().cloned(),
            ..Self::default()
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Scrubs {
    options: Mutex<ScrubOptions>,
    records: Mutex<BTreeMap<String, ScrubState>>,
    /// When the pipelines that can't be opened were last looked at.
    last_retry: Mutex<Option<Instant>>,
}

impl Scrubs {
    pub(crate) fn configure(&self, options: ScrubOptions) {
        *lock(&self.options) = options;
    }

    pub(super) fn records(&self) -> BTreeMap<String, ScrubState> {
        lock(&self.records).clone()
    }

    /// Returns the names of the pipelines that are due for a pass.
    fn due_pipelines(&self, interval: Duration) -> Vec<String> {
        let records = lock(&self.records);
        records.iter().filter(|(_, record)| record.is_due(interval)).map(|(name, _)| name.clone()).collect()
    }

    fn update(&self, name: &str, change: impl FnOnce(&mut ScrubState)) {
        if let Some(record) = lock(&self.records).get_mut(name) {
            change(record);
        }
    }
}

/// What a stream and its replica say now.
#[derive(Default)]
struct Found {
    damage: Option<String>,
    repairs: Vec<String>,
    replica: Option<Details>,
}

/// One reading of all files of a pipeline: when it began, and what its comparison with another replica has
/// found.
struct Pass {
    began: Instant,
    began_at: SystemTime,
    uncompared_events: u64,
    /// The first difference that this pass has found.
    difference: Option<String>,
}

impl Pass {
    fn begin() -> Self {
        Self { began: Instant::now(), began_at: SystemTime::now(), uncompared_events: 0, difference: None }
    }
}

/// What a pass has found out about the files of a pipeline that aren't part of its stream.
enum OtherFiles {
    Intact,
    Damaged(String),
    /// The replica's check of its own files has failed with this error.
    Unreadable(String),
    /// A change was under way, the pipeline wasn't open, or its replica hasn't finished its own check.
    Unchecked,
}

/// The server is stopping.
struct Stopped;

/// Sleeps for `time`, and fails as soon as the server stops.
fn pause(stopped: &Receiver<()>, time: Duration) -> Result<(), Stopped> {
    if stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout) { Ok(()) } else { Err(Stopped) }
}

impl Observer {
    /// Collects what the streams and replicas have found and repaired. This doesn't wait for the disk.
    pub(super) fn collect_damage(&self) {
        // A stream reports each repair only once, so they must be recorded here.
        let mut found = self.ask_streams();
        if let Some(cluster) = &self.cluster {
            for (name, entry) in &mut found {
                entry.repairs.extend(cluster.outputs.take_repairs(name));
            }
            for name in cluster.replicas.statuses().into_keys() {
                let details = cluster.replicas.details(&name);
                found.entry(name).or_default().replica = details;
            }
            if let Some(details) = cluster.raft.list_details() {
                found.insert(CLUSTER.to_owned(), Found { replica: Some(details), ..Found::default() });
            }
        }
        let mut records = lock(&self.scrubs.records);
        // Drop the records of pipelines that are gone. A replicated pipeline keeps its record as long as the
        // cluster has it, because it is missing from `found` for a moment while it is reopened.
        records.retain(|name, _| {
            found.contains_key(name)
                || self.cluster.as_ref().is_some_and(|cluster| cluster.replicas.has(name))
        });
        for (name, entry) in found {
            records.entry(name.clone()).or_default().add_found(&name, entry);
        }
    }

    /// Returns the damage and the new repairs of each pipeline's stream.
    fn ask_streams(&self) -> BTreeMap<String, Found> {
        let mut found = BTreeMap::new();
        // A pipeline that has failed to open has no stream to ask, so its entry is empty.
        for name in self.pipelines.failures().into_keys() {
            found.insert(name, Found::default());
        }
        for hosted in self.pipelines.list() {
            let stream = hosted.pipeline.stream();
            // The stream keeps some files in two copies. Ignore damage that `may_be_torn`: a crash may have
            // left one copy half written, and the stream uses the other.
            let damage = stream.damage().filter(|damage| !damage.may_be_torn).map(|damage| damage.message);
            let name = hosted.pipeline.spec().name.clone();
            found.insert(name, Found { damage, repairs: stream.take_repairs(), replica: None });
        }
        found
    }

    /// The loop of the scrub thread. Until the server stops, it checks the files of each pipeline that is
    /// due, and retries the pipelines that have failed.
    pub(super) fn scrub_until_stopped(&self, stopped: &Receiver<()>) {
        let mut delay = START_DELAY;
        while pause(stopped, delay).is_ok() {
            // Retry even if `options` turn the scrub off.
            self.retry_failed_pipelines();
            let options = *lock(&self.scrubs.options);
            let due = self.scrubs.due_pipelines(options.interval.0);
            if options.rate.0 > 0 && due.iter().try_for_each(|name| self.run_pass(name, stopped)).is_err() {
                return;
            }
            delay = options.interval.0.clamp(MIN_POLL_INTERVAL, POLL_INTERVAL);
        }
    }

    /// Runs one pass over the pipeline `name`, and adds the result to the pipeline's record.
    fn run_pass(&self, name: &str, stopped: &Receiver<()>) -> Result<(), Stopped> {
        let pass = Pass::begin();
        let Some(mut scrub) = self.start_scrub(name) else { return Ok(()) };
        let Some(pass) = self.read_whole_stream(name, pass, &mut scrub, stopped)? else { return Ok(()) };
        // `start_scrub` has already asked the replica to check its files.
        let mut other_files = self.check_own_files(name);
        if matches!(other_files, OtherFiles::Intact) {
            other_files = self.wait_for_replica_check(name, pass.began, stopped)?;
        }
        self.scrubs.update(name, |record| record.add_pass(pass, other_files));
        Ok(())
    }

    /// Reads a stream with `scrub`, step by step at the configured rate, and compares its events with another
    /// replica's. Returns `pass` with the results added.
    ///
    /// Returns `None` if an error ends the reading early, or if the scrub is turned off meanwhile.
    fn read_whole_stream(
        &self,
        name: &str,
        mut pass: Pass,
        scrub: &mut Scrub,
        stopped: &Receiver<()>,
    ) -> Result<Option<Pass>, Stopped> {
        let mut comparison = self.cluster.as_deref().map(|cluster| Comparison::new(cluster, name));
        loop {
            // Replicas may differ across a change of leader, which also changes the epoch. So note the epoch
            // before the step reads events. If it changes meanwhile, `compare` returns `Verdict::Unknown`.
            let epoch = comparison.as_ref().and_then(Comparison::epoch);
            let scrubbed = match scrub.step() {
                Ok(Some(scrubbed)) => scrubbed,
                Ok(None) => return Ok(Some(pass)),
                Err(error) => {
                    // A change of leader closes the stream. The pass then continues on the reopened stream.
                    if matches!(error, Error::Fenced) && self.resume_once_reopened(name, scrub, stopped)? {
                        continue;
                    }
                    self.scrubs.update(name, |record| record.add_stream_error(&error));
                    return Ok(None);
                }
            };
            let verdict = match &mut comparison {
                Some(comparison) => comparison.compare(&scrubbed, epoch),
                // A single server has no other replica to differ from.
                None => Verdict::Same,
            };
            match verdict {
                Verdict::Same => {}
                Verdict::Unknown => {
                    pass.uncompared_events += scrubbed.events.end.abs_diff(scrubbed.events.start)
                }
                // Show the pass's first difference in the record now, and not only when the pass ends.
                Verdict::Differs(text) => {
                    let first = pass.difference.get_or_insert(text).clone();
                    self.scrubs.update(name, |record| record.difference = Some(first));
                }
            }
            self.scrubs.update(name, |record| record.read_bytes += scrubbed.bytes);
            if !self.throttle(scrubbed.bytes.max(MIN_STEP_BYTES), stopped)? {
                return Ok(None);
            }
        }
    }

    /// Throttles the scrub after it has read `bytes`, by sleeping as long as those bytes take at the
    /// configured rate. It sleeps at most a second at a time, to notice a reloaded rate and to retry failed
    /// pipelines. Returns false if the rate is now 0, which turns the scrub off.
    fn throttle(&self, mut bytes: u64, stopped: &Receiver<()>) -> Result<bool, Stopped> {
        while bytes > 0 {
            self.retry_failed_pipelines();
            let rate = lock(&self.scrubs.options).rate.0;
            if rate == 0 {
                return Ok(false);
            }
            let part = bytes.min(rate);
            pause(stopped, Duration::from_secs_f64(part as f64 / rate as f64))?;
            bytes -= part;
        }
        Ok(true)
    }

    /// Retries the pipelines that failed to open, and the stages that failed to start. Does nothing if the
    /// last retry was less than [`POLL_INTERVAL`] ago.
    fn retry_failed_pipelines(&self) {
        let mut last_retry = lock(&self.scrubs.last_retry);
        if last_retry.is_none_or(|at| at.elapsed() >= POLL_INTERVAL) {
            *last_retry = Some(Instant::now());
            self.pipelines.retry_after_disk_errors();
            for hosted in self.pipelines.list() {
                hosted.pipeline.retry_failed_starts();
            }
        }
    }

    /// Asks the pipeline's replica, if it has one, to check its files outside the stream. Returns a `Scrub`
    /// with which the caller checks the stream itself, or `None` if the stream isn't open.
    fn start_scrub(&self, name: &str) -> Option<Scrub> {
        if name == CLUSTER {
            return self.cluster.as_ref()?.raft.scrub_list();
        }
        if let Some(cluster) = &self.cluster {
            cluster.replicas.scrub(name);
        }
        Some(Scrub::new(self.pipelines.get(name)?.pipeline.stream()))
    }

    /// Waits for a replica that was closed during a pass to be opened again, and moves `scrub` to its new
    /// stream. Returns false if the replica doesn't come back in time.
    fn resume_once_reopened(
        &self,
        name: &str,
        scrub: &mut Scrub,
        stopped: &Receiver<()>,
    ) -> Result<bool, Stopped> {
        let deadline = Instant::now() + REOPEN_TIMEOUT;
        while Instant::now() < deadline && self.cluster.as_ref().is_some_and(|it| it.replicas.has(name)) {
            pause(stopped, REOPEN_POLL_INTERVAL)?;
            if let Some(hosted) = self.pipelines.get(name) {
                scrub.resume(hosted.pipeline.stream());
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Waits until the pipeline's Raft replica, if it has one, has found its own files intact in a check that
    /// began at `since` or later. After [`REPLICA_TIMEOUT`], it returns `Unchecked` or `Unreadable` instead.
    fn wait_for_replica_check(
        &self,
        name: &str,
        since: Instant,
        stopped: &Receiver<()>,
    ) -> Result<OtherFiles, Stopped> {
        let mut files = self.files_of_replica(name, since);
        if !matches!(files, OtherFiles::Intact) {
            // The replica was asked to check its files when the pass began, but a busy or restarted replica
            // drops that request. So call `start_scrub` to ask again. The `Scrub` that it returns would
            // read the stream a second time, and isn't needed.
            drop(self.start_scrub(name));
        }
        let deadline = Instant::now() + REPLICA_TIMEOUT;
        while !matches!(files, OtherFiles::Intact) && Instant::now() < deadline {
            pause(stopped, REPLICA_POLL_INTERVAL)?;
            files = self.files_of_replica(name, since);
        }
        Ok(files)
    }

    /// Returns what the pipeline's Raft replica has found out about its own files. They are `Intact` only if
    /// a successful check began at `since` or later. Without a Raft replica, there is nothing to check, which
    /// counts as `Intact` too.
    fn files_of_replica(&self, name: &str, since: Instant) -> OtherFiles {
        let Some(cluster) = self.cluster.as_deref() else { return OtherFiles::Intact };
        let replica =
            if name == CLUSTER { cluster.raft.list_details() } else { cluster.replicas.details(name) };
        let Some(replica) = replica else { return OtherFiles::Intact };
        if replica.scrubbed_at.is_some_and(|began| began >= since) {
            return OtherFiles::Intact;
        }
        replica.scrub_failure.map_or(OtherFiles::Unchecked, OtherFiles::Unreadable)
    }

    /// Checks the files of a pipeline that aren't part of its stream: its definition, and its inputs'
    /// positions. A damaged definition is rewritten, which counts as a repair.
    fn check_own_files(&self, name: &str) -> OtherFiles {
        if name == CLUSTER {
            return OtherFiles::Intact;
        }
        // Keep pipelines from being changed meanwhile, or a repair could rewrite a definition that was just
        // changed or deleted. If a change is under way, leave the check to the next pass.
        let Some(_one_at_a_time) = self.pipelines.try_lock_changes() else { return OtherFiles::Unchecked };
        let Some(hosted) = self.pipelines.get(name) else { return OtherFiles::Unchecked };
        match hosted.pipeline.scrub_own_files() {
            Ok(None) => OtherFiles::Intact,
            Ok(Some(repair)) => {
                log(format_args!("{}: {repair}", subject(name)));
                self.scrubs.update(name, |record| record.add_repairs(1, repair));
                OtherFiles::Intact
            }
            Err(error) => OtherFiles::Damaged(error.to_string()),
        }
    }
}

fn subject(name: &str) -> String {
    if name == CLUSTER { "the pipeline list".to_owned() } else { format!("pipeline `{name}`") }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::channel;

    use disruptor_api::Definition;

    use super::*;
    use crate::observe::embedded::Embedded;
    use crate::pipeline::StageKinds;
    use crate::pipelines::Pipelines;

    #[test]
    fn a_pass_that_ends_during_a_change_clears_no_damage() {
        let scratch = tempfile::tempdir().expect("a directory");
        let pipelines = Arc::new(Pipelines::open(scratch.path(), StageKinds::default()).expect("opened"));
        assert!(pipelines.create(Definition::new("orders")).is_ok());
        let observer = Observer::open(Arc::clone(&pipelines), None, Embedded::default());
        observer.collect_damage();
        observer.scrubs.update("orders", |record| record.other_damage = Some("damaged".to_owned()));
        let (_running, stopped) = channel();
        let pass = || {
            assert!(observer.run_pass("orders", &stopped).is_ok());
            observer.scrubs.records().remove("orders").expect("a record")
        };

        let change = pipelines.lock_changes();
        let record = pass();
        assert_eq!(record.other_damage.as_deref(), Some("damaged"));
        assert!(record.checked_at.is_none() && record.interval_start.is_none(), "{record:?}");

        drop(change);
        let record = pass();
        assert_eq!(record.other_damage, None);
        assert!(record.checked_at.is_some() && record.interval_start.is_some(), "{record:?}");
    }

    #[test]
    fn a_replica_that_keeps_failing_to_check_its_files_is_reported() {
        let mut record = ScrubState::default();
        for _ in 0..MAX_FAILED_PASSES {
            assert_eq!(record.other_damage, None);
            record.add_pass(Pass::begin(), OtherFiles::Unreadable("too many links".to_owned()));
        }
        assert_eq!(record.checked_at, None);
        assert!(record.other_damage.is_some_and(|text| text.contains("too many links")));
    }

    #[test]
    fn an_error_that_keeps_ending_the_passes_is_reported() {
        let mut record = ScrubState::default();
        let error = Error::from(disruptor_journal::Error::Gone { wanted: 0, first: 1 });
        for _ in 0..MAX_FAILED_PASSES {
            record.add_stream_error(&Error::Fenced);
            assert_eq!(record.other_damage, None);
            record.add_stream_error(&error);
        }
        assert!(record.other_damage.is_some_and(|text| text.contains(&error.to_string())));
    }
}
