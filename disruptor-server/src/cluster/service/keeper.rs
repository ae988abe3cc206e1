//! Manages this server's replica of a service, in turns on a thread of its own.
//!
//! A service appends to its outputs from where they end. If they were computed from another history, or had a
//! hole, readers would get other events on this server than on the others. So the service runs only once the
//! keeper has checked its outputs:
//!
//! | [`LogState`] | what the keeper does |
//! |---|---|
//! | `Restoring` | It waits, because the replica of the log is still fetching events |
//! | `Restored` | It checks that the outputs come from this log, and copies older ones from another server |
//! | `Usable` | It watches the running service for damage and divergence, and copies the stages' progress |
//!
//! A repair takes the log back to `Restored`. Whatever the keeper knows is about one open log and one open
//! stream of outputs, and is forgotten when either is reopened. Each turn first [examines](Keeper::examine)
//! the outputs, and then either repairs them or [serves](Keeper::serve) them.
//!
//! A leader doesn't close outputs that are damaged, are outdated or begin late, since its calls need them. It
//! reports the problem, which makes it hand over, and repairs them as a standby. Only the leader runs the
//! stages that read the outputs, and it starts them only after it has imported the last leader's progress.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fs, thread};

use disruptor_api::Retention;
use disruptor_engine::replica::Mirror;
use disruptor_engine::{BoxError, Sequence, Stream, files};
use disruptor_service::{FailureKind, Phase, first_output};

use super::acceptance;
use super::backfill::{Backfill, Filled};
use super::origin::{DIVERGED, has_origin};
use super::repair::{Cure, DONOR_INTERVAL, Repairer};
use super::stage_progress::{StageProgress, export_groups};
use crate::cluster::{Cluster, describe};
use crate::pipeline::Pipeline;
use crate::pipelines::{Hosted, has_damage};
use crate::services::{LogAccess, LogState, OutputsState, ServiceHost, outputs_name};
use crate::util::{lock, log};

const TURN_INTERVAL: Duration = Duration::from_millis(50);

/// How often the progress of the outputs' stages is replicated. After a failover, the stages receive roughly
/// this much time's worth of outputs a second time.
const COPY_INTERVAL: Duration = Duration::from_millis(250);

/// How often a replica whose outputs begin late asks whether another server has earlier ones.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

pub(in crate::cluster) struct Keeper {
    host: Arc<ServiceHost>,
    open: Open,
    repairer: Repairer,
    /// The last error that was written to the server's log.
    logged: Option<String>,
}

/// What one turn works with.
struct Turn<'a> {
    cluster: &'a Cluster,
    log: &'a Stream,
    outputs: &'a Pipeline,
    /// The mirror of the outputs.
    mirror: &'a Mirror,
    /// The state of the log, and whether this server led, when the turn began.
    state: LogState,
    leads: bool,
    is_replicated: bool,
}

/// What a turn has found out about the outputs.
enum Condition {
    /// The service may use them.
    Usable,
    /// Older outputs are still being copied.
    Incomplete,
    Damaged {
        file: PathBuf,
        cure: Cure,
    },
    /// They must be replaced by a new stream.
    Misfit {
        reason: &'static str,
    },
}

/// The keeper's state for one pair of an open log and an open outputs pipeline.
#[derive(Default)]
struct Open {
    log: Weak<Hosted>,
    outputs: Weak<Hosted>,
    progress: StageProgress,
    /// When the progress was last exported or imported.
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
    /// Whether another server has the outputs of a divergence that was accepted since, and when that was
    /// checked.
    is_outdated: bool,
    checked_acceptance: Option<Instant>,
    /// When this leader last looked for an acceptance without a note.
    noted_acceptance: Option<Instant>,
    backfill: Option<Backfill>,
    /// How many notes of the outputs the log has.
    exported_notes: u64,
    damage: Option<String>,
    /// Whether the next turn follows without a pause.
    is_busy: bool,
}

impl Open {
    /// Returns why this server shouldn't lead the service with these outputs, or `None` if nothing is wrong
    /// with them.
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
        Self { repairer: Repairer::new(Arc::clone(&host)), host, open: Open::default(), logged: None }
    }

    /// Checks the outputs once, reports their problem, and pauses unless more outputs are ready to be copied.
    pub(in crate::cluster) fn turn(&mut self, cluster: &Cluster) {
        let error = self.check(cluster).err().map(|error| error.to_string());
        if error != self.logged
            && let Some(error) = &error
        {
            log(format_args!("service `{}`: {error}", self.host.name));
        }
        self.host.replica.set_outputs_problem(error.clone().or_else(|| self.open.problem()));
        self.logged = error;
        let is_busy = std::mem::take(&mut self.open.is_busy);
        if self.repairer.has_closed_outputs() {
            // A repair has failed. Each attempt to open the outputs reads their files under the change lock.
            thread::sleep(DONOR_INTERVAL);
        } else if !is_busy {
            thread::sleep(TURN_INTERVAL);
        }
    }

    /// Examines the service's outputs, and then lets the service use them, repairs them or replaces them. On
    /// a server that doesn't lead, this also stops the stages that read the outputs.
    fn check(&mut self, cluster: &Cluster) -> Result<(), BoxError> {
        // Outputs that can't be reopened may need another repair, so `check_unopened` runs before this error
        // is returned.
        let reopened = self.repairer.reopen(cluster);
        let name = outputs_name(&self.host.name);
        let Some(outputs) = cluster.pipelines.get(&name) else { return self.check_unopened(cluster, &name) };
        reopened?;
        let LogAccess { state, leads } = self.host.log_access();
        let mirror = Mirror::new(outputs.pipeline.stream());
        if !leads {
            mirror.lead_retention(false);
            self.host.replica.set_runs_stages(false);
            outputs.pipeline.stop(Duration::ZERO);
        }
        let Some(log) = cluster.pipelines.get(&self.host.name) else { return Ok(()) };
        self.forget_if_reopened(&log, &outputs);
        if state == LogState::Restoring {
            return Ok(());
        }
        let turn = Turn {
            cluster,
            log: log.pipeline.stream(),
            outputs: &outputs.pipeline,
            mirror: &mirror,
            state,
            leads,
            is_replicated: log.pipeline.spec().is_replicated(),
        };
        // A repair can take seconds, and must not keep the log open meanwhile.
        match self.examine(&turn)? {
            Condition::Usable => self.serve(&turn),
            Condition::Incomplete => Ok(()),
            Condition::Damaged { file, cure } => {
                drop(log);
                self.repairer.repair(cluster, Some(outputs), &file, cure)
            }
            Condition::Misfit { reason } => {
                drop(log);
                self.repairer.replace(cluster, outputs, reason)
            }
        }
    }

    /// Repairs outputs that are too damaged to open. Any other failure to open them is returned.
    fn check_unopened(&mut self, cluster: &Cluster, name: &str) -> Result<(), BoxError> {
        let Some(problems) = cluster.pipelines.failure(name) else { return Ok(()) };
        let unknown_file = Path::new("");
        if has_damage(&problems)
            && let Some(cure) = self.repairer.find_cure(cluster, unknown_file)
        {
            return self.repairer.repair(cluster, None, unknown_file, cure);
        }
        Err(format!("`{name}` isn't open: {}", describe(&problems)).into())
    }

    /// Starts over with unchecked outputs if either pipeline has been opened since the last turn.
    fn forget_if_reopened(&mut self, log: &Arc<Hosted>, outputs: &Arc<Hosted>) {
        let stream = outputs.pipeline.stream();
        let log = Arc::downgrade(log);
        let outputs = Arc::downgrade(outputs);
        if log.ptr_eq(&self.open.log) && outputs.ptr_eq(&self.open.outputs) {
            return;
        }
        self.host.replica.set_outputs(OutputsState::Unchecked);
        let has_wrong_outputs = stream.directory().join(DIVERGED).exists();
        let outputs_at_start = stream.committed();
        self.open = Open { log, outputs, outputs_at_start, has_wrong_outputs, ..Open::default() };
    }

    /// Finds out whether the outputs are usable, are still being copied, are damaged or must be replaced.
    /// While older outputs are missing, this also takes the next step of copying them. If the stream must be
    /// replaced, this sets the first sequence of the new stream.
    fn examine(&mut self, turn: &Turn<'_>) -> Result<Condition, BoxError> {
        assert!(turn.state != LogState::Restoring, "outputs can be judged only against a complete log");
        let damage = turn.outputs.stream().damage().filter(|it| turn.is_replicated && !it.may_be_torn);
        self.open.damage = damage.as_ref().map(|it| it.message.clone());
        // A local service has no other server to compare with or to copy from.
        if !turn.is_replicated {
            return Ok(Condition::Usable);
        }
        if let Some(damage) = damage
            && !turn.leads
            && let Some(cure) = self.repairer.find_cure(turn.cluster, &damage.path)
        {
            if cure == Cure::Replace {
                self.host.set_first_output(first_output(turn.log)?);
            }
            return Ok(Condition::Damaged { file: damage.path, cure });
        }
        // This reads the outputs, so damage is dealt with first.
        if let Some(reason) = self.misfit(turn)? {
            self.host.set_first_output(first_output(turn.log)?);
            return Ok(Condition::Misfit { reason });
        }
        // Older outputs are copied only before the service runs.
        if turn.state != LogState::Restored {
            return Ok(Condition::Usable);
        }
        self.examine_filling(turn)
    }

    /// Takes the next step of copying older outputs, if any are missing, and returns the condition of the
    /// outputs after that step.
    fn examine_filling(&mut self, turn: &Turn<'_>) -> Result<Condition, BoxError> {
        Ok(match self.fill(turn)? {
            Filled::Done => {
                self.open.backfill = None;
                self.open.outputs_at_start = turn.outputs.stream().committed();
                Condition::Usable
            }
            Filled::More => {
                self.open.is_busy = true;
                Condition::Incomplete
            }
            Filled::Waiting => Condition::Incomplete,
            Filled::BeginAt(first) => {
                self.host.set_first_output(first);
                Condition::Misfit { reason: "it begins at another sequence" }
            }
        })
    }

    /// Lets the service use the outputs, and runs their stages if this server leads.
    fn serve(&mut self, turn: &Turn<'_>) -> Result<(), BoxError> {
        if !turn.is_replicated {
            self.serve_local(turn);
            return Ok(());
        }
        let (_, failure) = self.host.backend.phase();
        let is_wrong = failure == Some(FailureKind::Diverged) || self.open.damage.is_some();
        let state = if is_wrong { OutputsState::Wrong } else { OutputsState::Complete };
        self.host.replica.set_outputs(state);
        self.host.advance_log(LogState::Restored, LogState::Usable);
        let takes_over = turn.leads && !self.host.replica.runs_stages();
        self.copy_progress(turn, takes_over)?;
        if takes_over {
            self.take_over_stages(turn);
        }
        self.look_for_older_outputs(turn)?;
        self.finish_acceptance(turn)
    }

    /// Like `serve`, for a service that isn't replicated.
    fn serve_local(&self, turn: &Turn<'_>) {
        self.host.advance_log(LogState::Restored, LogState::Usable);
        let takes_over = turn.leads && !self.host.replica.runs_stages();
        // A local service has no replica that must get the notes first.
        turn.mirror.confirm_notes(turn.mirror.saved_notes());
        if takes_over {
            self.take_over_stages(turn);
        }
    }

    fn take_over_stages(&self, turn: &Turn<'_>) {
        tracing::debug!(service = self.host.name, "taking over the stages of the outputs");
        turn.mirror.lead_retention(true);
        self.host.replica.set_runs_stages(true);
        turn.outputs.resume();
    }

    /// Writes the log's note for an accepted divergence, if that note is missing. It is missing if the
    /// operator's command was interrupted, or if the program itself accepted the divergence. A leader whose
    /// outputs have a problem leaves the note to the next leader.
    fn finish_acceptance(&mut self, turn: &Turn<'_>) -> Result<(), BoxError> {
        // Until the service is live, these outputs may still be replaced.
        let (phase, _) = self.host.backend.phase();
        let is_fit = turn.leads && phase == Phase::Live && self.open.problem().is_none();
        if !is_fit || !is_due(self.open.noted_acceptance, DONOR_INTERVAL) {
            return Ok(());
        }
        if acceptance::unnoted_acceptance(turn.log)?.is_some() {
            // The holder of the lock may be waiting for this turn to release the log.
            let Some(_one_at_a_time) = turn.cluster.pipelines.try_lock_changes() else { return Ok(()) };
            turn.cluster.note_acceptance(&self.host.name, turn.log)?;
        }
        self.open.noted_acceptance = Some(Instant::now());
        Ok(())
    }

    /// Replicates the progress of the stages that read the outputs, once per `COPY_INTERVAL`. The leader
    /// stores that progress in the log's notes, and a standby applies those notes. A new leader that
    /// `takes_over` the stages applies the notes at once, before its stages start. A standby also records
    /// in `missing` whether a stage needs an output from before its first one.
    fn copy_progress(&mut self, turn: &Turn<'_>, takes_over: bool) -> Result<(), BoxError> {
        let Turn { log, outputs, mirror, leads, .. } = *turn;
        let open = &mut self.open;
        if takes_over || is_due(open.copied, COPY_INTERVAL) {
            let runs_stages = leads && !takes_over;
            if runs_stages {
                let notes = mirror.saved_notes();
                open.progress.export(log, outputs.stream())?;
                export_groups(log, outputs)?;
                open.exported_notes = notes;
            } else {
                open.progress.import(log, outputs.stream(), &outputs.stage_names())?;
            }
            let first = outputs.stream().first_sequence()?;
            open.missing = open.progress.needed().filter(|needed| !leads && *needed < first);
            open.copied = Some(Instant::now());
        }
        // The notes of the outputs were exported inside notes of the log, so they count as replicated once
        // the log's notes are.
        if leads && log.wait_for_notes(Duration::ZERO) {
            mirror.confirm_notes(open.exported_notes);
        }
        Ok(())
    }

    /// Checks now and then whether another server has earlier outputs that this one should have, because
    /// earlier releases started a new replica's outputs at a snapshot.
    fn look_for_older_outputs(&mut self, turn: &Turn<'_>) -> Result<(), BoxError> {
        let keeps_all = turn.outputs.spec().retention.unwrap_or_default() == Retention::All;
        // Under a limited retention, a later start is normal, unless a stage needs the outputs before it.
        let wants_older = keeps_all || self.open.missing.is_some();
        if wants_older && is_due(self.open.compared, COMPARE_INTERVAL) {
            self.open.lacks_outputs =
                turn.cluster.has_older_outputs(&self.host.name, turn.outputs.stream())?;
            self.open.compared = Some(Instant::now());
        }
        Ok(())
    }

    /// Takes the next step of copying outputs from another server, if the outputs stream is new.
    fn fill(&mut self, turn: &Turn<'_>) -> Result<Filled, BoxError> {
        let outputs = turn.outputs.stream();
        if self.open.backfill.is_none() && is_empty(outputs)? {
            self.open.backfill = Backfill::new(turn.log)?;
        }
        let Some(backfill) = &mut self.open.backfill else { return Ok(Filled::Done) };
        self.host.replica.set_outputs(OutputsState::Copying);
        backfill.step(turn.cluster, &self.host.name, outputs, turn.leads)
    }

    /// Returns why the outputs stream must be replaced, if it must. Also keeps the marker [`DIVERGED`] up to
    /// date.
    fn misfit(&mut self, turn: &Turn<'_>) -> Result<Option<&'static str>, BoxError> {
        let Turn { cluster, log, state, leads, .. } = *turn;
        let outputs = turn.outputs.stream();
        if state == LogState::Restored {
            let _origins = lock(&cluster.origins);
            let id = cluster.log_id(&self.host.name).ok_or("the id of the replicated log can't be read")?;
            if !has_origin(log, id, outputs)? {
                return Ok(Some("it was computed from a log that has been replaced"));
            }
        }
        let open = &mut self.open;
        let marker = outputs.directory().join(DIVERGED);
        let (phase, failure) = self.host.backend.phase();
        if failure == Some(FailureKind::OutputsBehind) {
            return Ok(Some("it ends before the oldest snapshot"));
        }
        if failure == Some(FailureKind::Diverged) {
            // Don't replace the outputs of a diverged replica until an operator has resolved the divergence.
            // Only record that they may be wrong.
            if !open.has_wrong_outputs && outputs.next_sequence() > open.outputs_at_start {
                files::replace(&marker, b"")?;
                open.has_wrong_outputs = true;
            }
            return Ok(None);
        }
        if open.has_wrong_outputs {
            // If an operator has accepted the divergence, these outputs count as correct.
            let is_accepted = leads && matches!(phase, Phase::Recovering | Phase::Live);
            if !is_accepted {
                return Ok(Some("it was written by a replica that diverged"));
            }
            fs::remove_file(marker)?;
            open.has_wrong_outputs = false;
        }
        self.misfit_among_replicas(turn)
    }

    /// Returns why another server's outputs must replace these, if they must. Also updates `is_outdated`,
    /// once per `DONOR_INTERVAL`.
    fn misfit_among_replicas(&mut self, turn: &Turn<'_>) -> Result<Option<&'static str>, BoxError> {
        let outputs = turn.outputs.stream();
        let open = &mut self.open;
        if is_due(open.checked_acceptance, DONOR_INTERVAL) {
            open.checked_acceptance = Some(Instant::now());
            open.is_outdated = acceptance::is_outdated(turn.log.directory(), outputs.directory())?
                && turn.cluster.has_other_outputs(&self.host.name);
        }
        // A leader hands over first.
        if turn.leads {
            return Ok(None);
        }
        if open.is_outdated {
            return Ok(Some("another replica's divergence was accepted"));
        }
        if open.lacks_outputs {
            return Ok(Some("another server has earlier outputs"));
        }
        Ok(None)
    }
}

fn is_due(last: Option<Instant>, interval: Duration) -> bool {
    last.is_none_or(|last| last.elapsed() >= interval)
}

fn is_empty(stream: &Stream) -> Result<bool, BoxError> {
    Ok(stream.first_sequence()? == stream.next_sequence())
}
