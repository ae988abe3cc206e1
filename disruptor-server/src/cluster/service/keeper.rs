//! Manages this server's replica of a service. It starts the service once the log is restored, and replaces
//! outputs that don't match the log. While this server is the leader, it also runs the stages that read the
//! outputs.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fs, thread};

use disruptor_api::{Definition, Problem, Retention};
use disruptor_cluster::replication::{copy_id, move_aside, moved_aside};
use disruptor_engine::replica::Mirror;
use disruptor_engine::{BoxError, Sequence, Stream, files};
use disruptor_service::{FailureKind, Phase, first_output};

use super::acceptance;
use super::backfill::{Backfill, Filled};
use super::stage_progress::{self, StageProgress};
use crate::cluster::{Cluster, POLL_INTERVAL, describe};
use crate::pipeline::{DAMAGE_HELP, read_definition};
use crate::pipelines::Hosted;
use crate::services::{LogState, OutputsState, ServiceHost, outputs_name};
use crate::util::{lock, log};

const TURN_INTERVAL: Duration = Duration::from_millis(50);

/// How often the progress of the outputs' stages is replicated. After a failover, the stages receive roughly
/// this much time's worth of outputs a second time.
const COPY_INTERVAL: Duration = Duration::from_millis(250);

/// How often a replica whose outputs begin late asks whether another server has earlier ones.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

/// How often a replica with damaged or outdated outputs asks for better ones.
const DONOR_INTERVAL: Duration = Duration::from_secs(1);

/// How long stages and readers have to release outputs that are being replaced.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A marker file in the outputs stream's directory. It exists if the replica diverged after it had written
/// outputs.
const DIVERGED: &str = "diverged";

/// A file in the outputs stream's directory that identifies the log from which the outputs were computed. It
/// stores the log's id, and the name of the last directory to which a replica of the log had been moved
/// aside.
const ORIGIN: &str = "origin";

pub(in crate::cluster) struct Keeper {
    host: Arc<ServiceHost>,
    open: Open,
    /// The definition of the outputs pipeline while its stream is being replaced.
    closed: Option<Definition>,
    /// The last error that was written to the server's log.
    logged: Option<String>,
    asked_for_donor: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq)]
enum Cure {
    /// It loses nothing, so it works even if all servers have damage.
    FillGap,
    Replace,
}

/// The keeper's state for one pair of an open log and an open outputs pipeline.
#[derive(Default)]
struct Open {
    pipelines: [Weak<Hosted>; 2],
    progress: StageProgress,
    copied: Option<Instant>,
    /// The end of the outputs when the service started.
    outputs_at_start: Sequence,
    /// Whether the file [`DIVERGED`] exists.
    has_wrong_outputs: bool,
    /// Set if this replica's outputs begin too late. Holds the first output that a stage needs.
    missing: Option<Sequence>,
    /// Whether another server has earlier outputs that this one should have, and when that was checked.
    lacks_outputs: bool,
    compared: Option<Instant>,
    /// Whether another server has the outputs of a divergence that was accepted since, and when that was checked.
    is_outdated: bool,
    checked_acceptance: Option<Instant>,
    backfill: Option<Backfill>,
    /// How many notes of the outputs the log has.
    exported_notes: u64,
    damage: Option<String>,
    /// Whether the next turn follows without a pause.
    is_busy: bool,
}

impl Open {
    /// Returns why these outputs aren't fit for a leader.
    fn problem(&self) -> Option<String> {
        if self.backfill.is_some() || self.lacks_outputs || self.is_outdated {
            return Some("it lacks outputs that another server has".to_owned());
        }
        let missing = self.missing.map(|first| format!("it lacks the output {first}, which a stage needs"));
        missing.or(self.damage.clone())
    }
}

impl Keeper {
    pub(in crate::cluster) fn new(host: Arc<ServiceHost>) -> Self {
        Self { host, open: Open::default(), closed: None, logged: None, asked_for_donor: None }
    }

    pub(in crate::cluster) fn turn(&mut self, cluster: &Cluster) {
        let error = self.check(cluster).err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != self.logged) {
            log(format_args!("service `{}`: {error}", self.host.name));
        }
        self.host.replica.set_outputs_problem(error.clone().or_else(|| self.open.problem()));
        self.logged = error;
        if !std::mem::take(&mut self.open.is_busy) {
            thread::sleep(TURN_INTERVAL);
        }
    }

    fn check(&mut self, cluster: &Cluster) -> Result<(), BoxError> {
        self.reopen(cluster)?;
        let name = outputs_name(&self.host.name);
        let Some(outputs) = cluster.pipelines.get(&name) else {
            let failure = cluster.pipelines.failure(&name);
            let is_damage = |problem: &Problem| problem.help.as_deref() == Some(DAMAGE_HELP);
            if failure.iter().flatten().any(is_damage)
                && let Some(cure) = self.find_cure(cluster, Path::new(""))
            {
                return self.repair(cluster, None, Path::new(""), cure);
            }
            return failure
                .map_or(Ok(()), |it| Err(format!("`{name}` isn't open: {}", describe(&it)).into()));
        };
        let (state, leads) = self.host.log_state();
        let mirror = Mirror::new(outputs.pipeline.stream());
        if !leads {
            mirror.lead_retention(false);
            self.host.replica.set_runs_stages(false);
            outputs.pipeline.stop(Duration::ZERO);
        }
        let Some(hosted) = cluster.pipelines.get(&self.host.name) else { return Ok(()) };
        let (journal, stream) = (hosted.pipeline.stream(), outputs.pipeline.stream());
        let pipelines = [&hosted, &outputs].map(Arc::downgrade);
        if !pipelines.iter().zip(&self.open.pipelines).all(|(new, old)| new.ptr_eq(old)) {
            self.host.replica.set_outputs(OutputsState::Unchecked);
            let has_wrong_outputs = stream.directory().join(DIVERGED).exists();
            self.open = Open {
                pipelines,
                outputs_at_start: stream.committed(),
                has_wrong_outputs,
                ..Open::default()
            };
        }
        if state == LogState::Restoring {
            return Ok(());
        }
        let is_replicated = hosted.pipeline.spec().is_replicated();
        let damage = stream.damage().filter(|it| is_replicated && !it.may_be_torn);
        self.open.damage = damage.as_ref().map(|it| it.message.clone());
        if let Some(damage) = damage.filter(|_| !leads)
            && let Some(cure) = self.find_cure(cluster, &damage.path)
        {
            if cure == Cure::Replace {
                self.host.set_first_output(first_output(journal)?);
            }
            drop(hosted);
            return self.repair(cluster, Some(outputs), &damage.path, cure);
        }
        // This reads the outputs, so damage is dealt with first.
        if is_replicated && let Some(reason) = self.misfit(cluster, journal, stream, state, leads)? {
            self.host.set_first_output(first_output(journal)?);
            drop(hosted);
            return self.replace(cluster, outputs, reason);
        }
        if is_replicated && state == LogState::Restored {
            match self.fill(cluster, journal, stream, leads)? {
                Filled::Done => (self.open.backfill, self.open.outputs_at_start) = (None, stream.committed()),
                Filled::More => {
                    self.open.is_busy = true;
                    return Ok(());
                }
                Filled::Waiting => return Ok(()),
                Filled::BeginAt(first) => {
                    self.host.set_first_output(first);
                    drop(hosted);
                    return self.replace(cluster, outputs, "it begins at another sequence");
                }
            }
        }
        if is_replicated {
            let has_diverged = self.host.backend.phase().1 == Some(FailureKind::Diverged);
            self.host.replica.set_outputs(if has_diverged || self.open.damage.is_some() {
                OutputsState::Wrong
            } else {
                OutputsState::Complete
            });
        }
        self.host.advance_log(LogState::Restored, LogState::Usable);
        let takes_over = leads && !self.host.replica.runs_stages();
        if is_replicated && (takes_over || self.open.copied.is_none_or(|it| it.elapsed() >= COPY_INTERVAL)) {
            if leads && !takes_over {
                let notes = mirror.saved_notes();
                self.open.progress.export(journal, stream)?;
                stage_progress::export_groups(journal, &outputs.pipeline)?;
                self.open.exported_notes = notes;
            } else {
                self.open.progress.import(journal, stream, &outputs.pipeline.stage_names())?;
            }
            let first = stream.first_sequence()?;
            self.open.missing = self.open.progress.needed().filter(|needed| !leads && *needed < first);
            self.open.copied = Some(Instant::now());
        }
        if !is_replicated {
            mirror.confirm_notes(mirror.saved_notes());
        } else if leads && journal.wait_for_notes(Duration::ZERO) {
            mirror.confirm_notes(self.open.exported_notes);
        }
        if takes_over {
            mirror.lead_retention(true);
            self.host.replica.set_runs_stages(true);
            outputs.pipeline.resume();
        }
        // Earlier releases started a new replica's outputs at a snapshot. Under a limited retention, a later
        // start is normal, unless a stage needs the outputs before it.
        let keeps_all = outputs.pipeline.spec().retention.unwrap_or_default() == Retention::All;
        let is_due = self.open.compared.is_none_or(|it| it.elapsed() >= COMPARE_INTERVAL);
        if is_replicated && is_due && (keeps_all || self.open.missing.is_some()) {
            self.open.lacks_outputs = cluster.has_older_outputs(&self.host.name, stream)?;
            self.open.compared = Some(Instant::now());
        }
        Ok(())
    }

    /// Looks for a way to repair the outputs. `damaged` is the file, if it is known.
    fn find_cure(&mut self, cluster: &Cluster, damaged: &Path) -> Option<Cure> {
        let service = &self.host.name;
        if self.asked_for_donor.is_some_and(|at| at.elapsed() < DONOR_INTERVAL) || !cluster.has(service) {
            return None;
        }
        self.asked_for_donor = Some(Instant::now());
        if cluster.can_fill_outputs(service, damaged) {
            return Some(Cure::FillGap);
        }
        cluster.has_other_outputs(service).then_some(Cure::Replace)
    }

    /// Repairs outputs that are open, or too damaged to open.
    fn repair(
        &mut self,
        cluster: &Cluster,
        outputs: Option<Arc<Hosted>>,
        damaged: &Path,
        cure: Cure,
    ) -> Result<(), BoxError> {
        let name = outputs_name(&self.host.name);
        let one_at_a_time = cluster.pipelines.lock_changes();
        if let Some(outputs) = outputs {
            if !self.close(cluster, outputs)? {
                return Ok(());
            }
        } else if cluster.pipelines.get(&name).is_some() {
            return Ok(());
        } else {
            let definition = read_definition(&cluster.pipelines.directory().join(&name));
            self.closed = Some(definition.map_err(|it| describe(&it))?);
            self.withdraw_outputs();
        }
        let repair = match cure {
            Cure::FillGap => cluster.fill_outputs(&self.host.name, damaged)?,
            Cure::Replace => {
                let aside = move_aside(&cluster.pipelines.stream_directory(&name))?;
                format!("its stream was damaged, and is fetched again; the old one is in {}", aside.display())
            }
        };
        drop(one_at_a_time);
        let reopened = self.reopen(cluster);
        lock(&cluster.state).repairs.entry(name).or_default().push(repair);
        reopened
    }

    /// Takes the next step of copying outputs from another server, if the outputs stream is new.
    fn fill(
        &mut self,
        cluster: &Cluster,
        journal: &Stream,
        outputs: &Stream,
        leads: bool,
    ) -> Result<Filled, BoxError> {
        if self.open.backfill.is_none() && is_empty(outputs)? {
            self.open.backfill = Backfill::new(journal)?;
        }
        let Some(backfill) = &mut self.open.backfill else { return Ok(Filled::Done) };
        self.host.replica.set_outputs(OutputsState::Copying);
        backfill.step(cluster, &self.host.name, outputs, leads)
    }

    /// Returns why the outputs stream must be replaced.
    fn misfit(
        &mut self,
        cluster: &Cluster,
        journal: &Stream,
        outputs: &Stream,
        state: LogState,
        leads: bool,
    ) -> Result<Option<&'static str>, BoxError> {
        if state == LogState::Restored && !has_origin(journal, outputs)? {
            return Ok(Some("it was computed from a log that has been replaced"));
        }
        let (open, marker) = (&mut self.open, outputs.directory().join(DIVERGED));
        match self.host.backend.phase() {
            (_, Some(FailureKind::OutputsBehind)) => return Ok(Some("it ends before the oldest snapshot")),
            // Don't replace the outputs of a diverged replica until an operator has resolved the divergence.
            // Only record that they may be wrong.
            (_, Some(FailureKind::Diverged)) => {
                if !open.has_wrong_outputs && outputs.next_sequence() > open.outputs_at_start {
                    files::replace(&marker, b"")?;
                    open.has_wrong_outputs = true;
                }
                return Ok(None);
            }
            // An operator has accepted the divergence, so these outputs count as correct.
            (Phase::Recovering | Phase::Live, _) if open.has_wrong_outputs && leads => {
                fs::remove_file(marker)?;
                open.has_wrong_outputs = false;
            }
            _ if open.has_wrong_outputs => return Ok(Some("it was written by a replica that diverged")),
            _ => {}
        }
        if open.checked_acceptance.is_none_or(|it| it.elapsed() >= DONOR_INTERVAL) {
            open.checked_acceptance = Some(Instant::now());
            open.is_outdated = acceptance::is_outdated(journal.directory(), outputs.directory())?
                && cluster.has_other_outputs(&self.host.name);
        }
        // A leader hands over first.
        if open.is_outdated && !leads {
            return Ok(Some("another replica's divergence was accepted"));
        }
        Ok((open.lacks_outputs && !leads).then_some("another server has earlier outputs"))
    }

    /// Keeps the service off the next stream of outputs until that has been checked.
    fn withdraw_outputs(&self) {
        self.host.replica.set_outputs(OutputsState::Unchecked);
        self.host.advance_log(LogState::Usable, LogState::Restored);
    }

    /// Closes the outputs until the next [`reopen`](Self::reopen). The caller holds the change lock. Returns
    /// false if the pipeline was reopened with a new definition in the meantime, or if the server has stopped.
    fn close(&mut self, cluster: &Cluster, outputs: Arc<Hosted>) -> Result<bool, BoxError> {
        let (definition, users) = (outputs.pipeline.spec().clone(), Arc::downgrade(&outputs));
        if cluster.pipelines.get(&definition.name).is_none_or(|current| !Arc::ptr_eq(&current, &outputs)) {
            return Ok(false);
        }
        self.withdraw_outputs();
        cluster.pipelines.close_local(outputs, CLOSE_TIMEOUT).map_err(|it| describe(&it.problems()))?;
        self.closed = Some(definition);
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while users.strong_count() > 0 && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
        Ok(true)
    }

    /// Creates a new outputs stream. It is filled from another server, and by replaying the log.
    fn replace(&mut self, cluster: &Cluster, outputs: Arc<Hosted>, reason: &str) -> Result<(), BoxError> {
        let one_at_a_time = cluster.pipelines.lock_changes();
        let name = outputs_name(&self.host.name);
        let stream = outputs.pipeline.stream().clone();
        let directory = stream.directory().to_owned();
        // A damaged stream may be unable to tell.
        let first = stream.first_sequence().ok();
        if !self.close(cluster, outputs)? {
            return Ok(());
        }
        // The service can write outputs until the stream is closed, so read the stream's end only now.
        let is_empty = Some(stream.next_sequence()) == first;
        drop(stream);
        // A journal that a crash has left half removed would count as damaged.
        let aside = move_aside(&directory)?;
        if is_empty {
            fs::remove_dir_all(aside)?;
        } else {
            log(format_args!("pipeline `{name}`: moved its stream to {}, because {reason}", aside.display()));
        }
        drop(one_at_a_time);
        self.reopen(cluster)
    }

    fn reopen(&mut self, cluster: &Cluster) -> Result<(), BoxError> {
        if let Some(definition) = &self.closed {
            let _one_at_a_time = cluster.pipelines.lock_changes();
            if cluster.ensure_running().is_ok() && cluster.pipelines.get(&definition.name).is_none() {
                cluster.pipelines.reopen_local(definition).map_err(|problems| describe(&problems))?;
            }
            self.closed = None;
        }
        Ok(())
    }
}

/// Returns what the file [`ORIGIN`] must say about outputs that are computed from this log.
fn origin_of(log: &Path) -> Result<String, BoxError> {
    let id = copy_id(log).ok_or("the id of the replicated log can't be read")?;
    let aside = moved_aside(log).pop().unwrap_or_default();
    Ok(format!("{id} {}", aside.file_name().unwrap_or_default().to_string_lossy()))
}

/// Returns whether the outputs were computed from this replica of the log. Outputs without a recorded origin
/// are new, or come from the local log that was converted.
fn has_origin(journal: &Stream, outputs: &Stream) -> Result<bool, BoxError> {
    let (expected, path) = (origin_of(journal.directory())?, outputs.directory().join(ORIGIN));
    if !path.exists() {
        acceptance::mark_current(journal, outputs.directory())?;
        files::replace(&path, expected.as_bytes())?;
    }
    Ok(is_same_origin(&fs::read(path)?, &expected))
}

/// The log was replaced if its id has changed, or if a replica was moved aside after the origin was recorded. An
/// older or missing moved-aside directory only means that an operator has cleaned up.
fn is_same_origin(recorded: &[u8], expected: &str) -> bool {
    let recorded = String::from_utf8_lossy(recorded);
    let parts = recorded.split_once(' ').zip(expected.split_once(' '));
    parts.is_some_and(|((known_id, known_aside), (id, aside))| known_id == id && aside <= known_aside)
}

/// Whether the files of these outputs belong to the log with this id, and aren't known to be wrong.
pub(in crate::cluster) fn may_be_copied(log: &Path, outputs: &Path, id: u64) -> bool {
    let (Ok(recorded), Ok(expected)) = (fs::read(outputs.join(ORIGIN)), origin_of(log)) else { return false };
    let is_wrong = outputs.join(DIVERGED).exists() || acceptance::is_outdated(log, outputs).unwrap_or(true);
    copy_id(log) == Some(id) && is_same_origin(&recorded, &expected) && !is_wrong
}

fn is_empty(stream: &Stream) -> Result<bool, BoxError> {
    Ok(stream.first_sequence()? == stream.next_sequence())
}
