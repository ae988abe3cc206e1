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
//!
//! A replica has *diverged* if it computes other results than the log records. An operator can *accept* that,
//! which makes the leader's outputs the right ones, and the other replicas' outputs *outdated*. A note in the
//! log records each acceptance. A *mirror* is a handle with which replication reads and sets a stream's
//! progress, notes and retention. The *change lock* lets one thread at a time change the server's pipelines.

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
    progress_copied_at: Option<Instant>,
    /// The end of the outputs when the service started.
    outputs_at_start: Sequence,
    /// Whether the file [`DIVERGED`] exists.
    has_wrong_outputs: bool,
    /// Set if this replica's outputs begin too late. Holds the first output that a stage needs.
    missing_output: Option<Sequence>,
    /// Whether another server has earlier outputs that this one should have, and when that was checked.
    lacks_outputs: bool,
    checked_older_at: Option<Instant>,
    /// Whether another server has the outputs of a divergence that was accepted since, and when that was
    /// checked.
    is_outdated: bool,
    checked_outdated_at: Option<Instant>,
    /// When this leader last looked for an acceptance without a note.
    checked_note_at: Option<Instant>,
    backfill: Option<Backfill>,
    /// How many saves of the outputs' notes the last export has copied into the log's notes.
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
        let missing =
            self.missing_output.map(|first| format!("it lacks the output {first}, which a stage needs"));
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
        self.report(error);
        self.pause();
    }

    /// Logs a turn's error unless the last turn had the same. Then tells the replica what is wrong with the
    /// outputs, if anything. A replica with such a problem reports that it isn't ready to lead.
    fn report(&mut self, error: Option<String>) {
        if error != self.logged
            && let Some(error) = &error
        {
            log(format_args!("service `{}`: {error}", self.host.name));
        }
        self.host.replica.set_outputs_problem(error.clone().or_else(|| self.open.problem()));
        self.logged = error;
    }

    /// Sleeps until the next turn is due.
    fn pause(&mut self) {
        let is_busy = std::mem::take(&mut self.open.is_busy);
        if self.repairer.has_closed_outputs() {
            // A repair has failed, and each turn tries to reopen the outputs. That reads their files under
            // the change lock, so pause for longer than usual.
            thread::sleep(DONOR_INTERVAL);
        } else if !is_busy {
            thread::sleep(TURN_INTERVAL);
        }
    }

    /// Reopens the outputs if a repair has closed them, and then checks them, whether they are open or not.
    fn check(&mut self, cluster: &Cluster) -> Result<(), BoxError> {
        let reopened = self.repairer.reopen(cluster);
        let name = outputs_name(&self.host.name);
        let Some(outputs) = cluster.pipelines.get(&name) else {
            // The outputs aren't open. Ignore the error in `reopened`: they may be too damaged to open, and
            // `check_unopened` then repairs them.
            return self.check_unopened(cluster, &name);
        };
        reopened?;
        self.check_open(cluster, outputs)
    }

    /// Examines open outputs, and then lets the service use them, repairs them or replaces them.
    fn check_open(&mut self, cluster: &Cluster, outputs: Arc<Hosted>) -> Result<(), BoxError> {
        let LogAccess { state, leads } = self.host.log_access();
        let mirror = Mirror::new(outputs.pipeline.stream());
        // Only the leader runs the stages that read the outputs.
        if !leads {
            self.stop_stages(&outputs.pipeline, &mirror);
        }
        let Some(log) = cluster.pipelines.get(&self.host.name) else { return Ok(()) };
        self.forget_if_reopened(&log, &outputs);
        // The log is still being fetched, and the outputs can be judged only against a complete log.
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
        // A repair or a replacement can take seconds. `log` is dropped before either, so that this turn
        // doesn't keep the log's pipeline open meanwhile.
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
        // An empty path tells the repairer that it isn't known which file is damaged.
        let unknown_file = Path::new("");
        if has_damage(&problems)
            && let Some(cure) = self.repairer.find_cure(cluster, unknown_file)
        {
            return self.repairer.repair(cluster, None, unknown_file, cure);
        }
        Err(format!("`{name}` isn't open: {}", describe(&problems)).into())
    }

    /// Starts over with unchecked outputs if the log or the outputs have been opened since the last turn.
    /// Each opening creates a new `Hosted`, so comparing the pointers detects it.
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

    /// Returns the condition of the outputs, and prepares their repair or replacement if they need one.
    fn examine(&mut self, turn: &Turn<'_>) -> Result<Condition, BoxError> {
        assert!(turn.state != LogState::Restoring, "outputs can be judged only against a complete log");
        let damaged_file = self.record_damage(turn);
        // A local service has no other server to compare with or to copy from.
        if !turn.is_replicated {
            return Ok(Condition::Usable);
        }
        // Deal with damage first, because `reason_to_replace` reads the outputs. If there is no cure in this
        // turn, the examination goes on, and `serve` marks the outputs as wrong.
        if let Some(file) = damaged_file
            && let Some(cure) = self.prepare_cure(turn, &file)?
        {
            return Ok(Condition::Damaged { file, cure });
        }
        if let Some(reason) = self.reason_to_replace(turn)? {
            self.prepare_replacement(turn)?;
            return Ok(Condition::Misfit { reason });
        }
        // Older outputs are copied from another server only before the service runs.
        let is_before_run = turn.state == LogState::Restored;
        if is_before_run { self.examine_filling(turn) } else { Ok(Condition::Usable) }
    }

    /// Stores the outputs' current damage in `open.damage`, where it counts as a problem, and returns the
    /// damaged file. Damage in the outputs of a local service is ignored here.
    fn record_damage(&mut self, turn: &Turn<'_>) -> Option<PathBuf> {
        // A file that a crash may have torn doesn't count, because the stream uses its other copy.
        let damage = turn.outputs.stream().damage().filter(|it| turn.is_replicated && !it.may_be_torn);
        self.open.damage = damage.as_ref().map(|it| it.message.clone());
        damage.map(|it| it.path)
    }

    /// Returns how to repair a damaged file of the outputs, or `None` if it can't be repaired in this turn.
    fn prepare_cure(&mut self, turn: &Turn<'_>, file: &Path) -> Result<Option<Cure>, BoxError> {
        // A leader's calls need the outputs, so a leader keeps them open. `report` makes it hand over, and it
        // repairs them as a standby.
        if turn.leads {
            return Ok(None);
        }
        // This asks the other servers whether they can supply the outputs, at most once per `DONOR_INTERVAL`.
        let cure = self.repairer.find_cure(turn.cluster, file);
        if cure == Some(Cure::Replace) {
            self.prepare_replacement(turn)?;
        }
        Ok(cure)
    }

    /// Makes the stream that is to replace the outputs begin at the first output that the service can compute
    /// from this log.
    fn prepare_replacement(&self, turn: &Turn<'_>) -> Result<(), BoxError> {
        self.host.set_first_output(first_output(turn.log)?);
        Ok(())
    }

    /// Takes the next step of copying older outputs, if any are missing, and returns the condition of the
    /// outputs after that step.
    fn examine_filling(&mut self, turn: &Turn<'_>) -> Result<Condition, BoxError> {
        Ok(match self.fill(turn)? {
            Filled::Done => {
                self.open.backfill = None;
                // The service's run begins here. A divergence can make only the later outputs wrong.
                self.open.outputs_at_start = turn.outputs.stream().committed();
                Condition::Usable
            }
            Filled::More => {
                // More outputs are ready to be copied, so skip the pause after this turn.
                self.open.is_busy = true;
                Condition::Incomplete
            }
            Filled::Waiting => Condition::Incomplete,
            // The copy must begin at `first`. A stream's first sequence is fixed when it is created, so the
            // stream, which is still empty, must be replaced.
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
        // These outputs are offered for another server's backfill only while they are `Complete`.
        let state = if is_wrong { OutputsState::Wrong } else { OutputsState::Complete };
        self.host.replica.set_outputs(state);
        // This attaches the service to its log and its outputs, unless an earlier turn has done so.
        self.host.advance_log(LogState::Restored, LogState::Usable);
        if turn.leads {
            self.lead_stages(turn)?;
        } else if is_due(self.open.progress_copied_at, COPY_INTERVAL) {
            // A standby keeps up with the progress of the leader's stages.
            self.import_progress(turn)?;
        }
        self.look_for_older_outputs(turn)?;
        self.finish_acceptance(turn)
    }

    /// Lets a service that isn't replicated use its outputs, and starts the stages that read them.
    fn serve_local(&self, turn: &Turn<'_>) {
        self.host.advance_log(LogState::Restored, LogState::Usable);
        let takes_over = turn.leads && !self.host.replica.runs_stages();
        // Retention of the outputs waits until their notes are replicated. A local service has no replicas,
        // so confirm all notes at once.
        turn.mirror.confirm_notes(turn.mirror.saved_notes());
        if takes_over {
            self.take_over_stages(turn);
        }
    }

    /// Starts the stages that read the outputs, and lets this server decide which outputs all replicas keep.
    fn take_over_stages(&self, turn: &Turn<'_>) {
        tracing::debug!(service = self.host.name, "taking over the stages of the outputs");
        turn.mirror.lead_retention(true);
        self.host.replica.set_runs_stages(true);
        turn.outputs.resume();
    }

    /// Stops the stages that read the outputs, and leaves it to the leader to decide which outputs are kept.
    fn stop_stages(&self, outputs: &Pipeline, mirror: &Mirror) {
        mirror.lead_retention(false);
        self.host.replica.set_runs_stages(false);
        outputs.stop(Duration::ZERO);
    }

    /// Records in a note of the log that a divergence was accepted, if that note is missing. It is missing if
    /// the operator's command was interrupted, or if the program itself accepted the divergence.
    fn finish_acceptance(&mut self, turn: &Turn<'_>) -> Result<(), BoxError> {
        if !self.may_note_acceptance(turn) || !is_due(self.open.checked_note_at, DONOR_INTERVAL) {
            return Ok(());
        }
        if acceptance::unnoted_acceptance(turn.log)?.is_some() {
            // Writing the note needs the change lock. Waiting for the lock could deadlock: the thread that
            // has it may be waiting until this turn releases the log. The next turn tries again.
            let Some(_one_at_a_time) = turn.cluster.pipelines.try_lock_changes() else { return Ok(()) };
            turn.cluster.note_acceptance(&self.host.name, turn.log)?;
        }
        self.open.checked_note_at = Some(Instant::now());
        Ok(())
    }

    /// Whether this server may write the note of an acceptance, which makes its outputs the right ones.
    fn may_note_acceptance(&self, turn: &Turn<'_>) -> bool {
        let (phase, _) = self.host.backend.phase();
        // Until the service is live, these outputs may still be replaced.
        let is_live_leader = turn.leads && phase == Phase::Live;
        // A leader whose outputs have a problem leaves the note to the next leader.
        is_live_leader && self.open.problem().is_none()
    }

    /// On the leader, starts the stages that read the outputs. Once they run, this exports their progress
    /// every `COPY_INTERVAL`.
    fn lead_stages(&mut self, turn: &Turn<'_>) -> Result<(), BoxError> {
        if self.host.replica.runs_stages() {
            if is_due(self.open.progress_copied_at, COPY_INTERVAL) {
                self.export_progress(turn)?;
            }
            self.confirm_exported_notes(turn);
        } else {
            // The stages must start from the last leader's progress.
            self.import_progress(turn)?;
            self.confirm_exported_notes(turn);
            self.take_over_stages(turn);
        }
        Ok(())
    }

    /// Stores the progress of the outputs' stages and groups in the log's notes, which are replicated.
    fn export_progress(&mut self, turn: &Turn<'_>) -> Result<(), BoxError> {
        // `confirm_exported_notes` later reports this many saves of the outputs' notes as replicated. Count
        // them before the export, because the export may miss a note that is saved while it runs.
        let note_count = turn.mirror.saved_notes();
        self.open.progress.export(turn.log, turn.outputs.stream())?;
        export_groups(turn.log, turn.outputs)?;
        self.open.exported_notes = note_count;
        self.record_copy(turn)
    }

    /// Applies the progress in the log's notes to this server's stages and groups.
    fn import_progress(&mut self, turn: &Turn<'_>) -> Result<(), BoxError> {
        self.open.progress.import(turn.log, turn.outputs.stream(), &turn.outputs.stage_names())?;
        self.record_copy(turn)
    }

    /// Records when the progress was exported or imported. A standby also records whether it lacks an old
    /// output that a stage still needs. Such a standby couldn't run that stage, so it shouldn't lead.
    fn record_copy(&mut self, turn: &Turn<'_>) -> Result<(), BoxError> {
        let oldest_output = turn.outputs.stream().first_sequence()?;
        // The first output that one of the leader's stages or consumer groups has yet to handle.
        let first_needed = self.open.progress.needed();
        let is_standby = !turn.leads;
        self.open.missing_output = first_needed.filter(|needed| is_standby && *needed < oldest_output);
        self.open.progress_copied_at = Some(Instant::now());
        Ok(())
    }

    /// Tells the outputs' stream that its exported notes have reached the other replicas, if they have. Its
    /// retention saves in a note which outputs it will remove, and removes them only after this confirmation.
    fn confirm_exported_notes(&self, turn: &Turn<'_>) {
        // The outputs' notes are replicated as part of the log's notes, where `export_progress` has put them.
        // With a limit of zero, this only checks, and doesn't wait.
        let are_log_notes_replicated = turn.log.wait_for_notes(Duration::ZERO);
        if are_log_notes_replicated {
            turn.mirror.confirm_notes(self.open.exported_notes);
        }
    }

    /// Checks now and then whether another server has older outputs that this one should have. A replica that
    /// an earlier release has created may lack them, because its outputs began at a snapshot.
    fn look_for_older_outputs(&mut self, turn: &Turn<'_>) -> Result<(), BoxError> {
        let keeps_all = turn.outputs.spec().retention.unwrap_or_default() == Retention::All;
        // Under a limited retention, it is normal to lack older outputs, unless a stage needs them.
        let wants_older = keeps_all || self.open.missing_output.is_some();
        if wants_older && is_due(self.open.checked_older_at, COMPARE_INTERVAL) {
            self.open.lacks_outputs =
                turn.cluster.has_older_outputs(&self.host.name, turn.outputs.stream())?;
            self.open.checked_older_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Takes the next step of copying outputs from another server, if the outputs stream is new.
    fn fill(&mut self, turn: &Turn<'_>) -> Result<Filled, BoxError> {
        let outputs = turn.outputs.stream();
        if self.open.backfill.is_none() && is_empty(outputs)? {
            // This is `None` if there is nothing to copy, because the service computes all its outputs by
            // replaying the log.
            self.open.backfill = Backfill::new(turn.log)?;
        }
        let Some(backfill) = &mut self.open.backfill else { return Ok(Filled::Done) };
        self.host.replica.set_outputs(OutputsState::Copying);
        backfill.step(turn.cluster, &self.host.name, outputs, turn.leads)
    }

    /// Returns why the outputs stream must be replaced, if it must. This also writes the file `DIVERGED`
    /// after a divergence, and removes the file once an operator has accepted the divergence.
    fn reason_to_replace(&mut self, turn: &Turn<'_>) -> Result<Option<&'static str>, BoxError> {
        if turn.state == LogState::Restored && !self.outputs_come_from_log(turn)? {
            return Ok(Some("it was computed from a log that has been replaced"));
        }
        let (phase, failure) = self.host.backend.phase();
        // Outputs are missing, and retention has removed the inputs from which they could be computed again.
        if failure == Some(FailureKind::OutputsBehind) {
            return Ok(Some("it ends before the oldest snapshot"));
        }
        if failure == Some(FailureKind::Diverged) {
            // Don't replace the outputs of a diverged replica until an operator has resolved the divergence.
            self.record_divergence(turn)?;
            return Ok(None);
        }
        self.forget_divergence_if_accepted(turn, phase)?;
        // The service reports no divergence now, but an earlier run may have diverged and written outputs.
        // The file `DIVERGED` then still exists.
        if self.open.has_wrong_outputs {
            return Ok(Some("it was written by a replica that diverged"));
        }
        self.check_if_outdated(turn)?;
        Ok(self.reason_to_copy_from_peer(turn))
    }

    /// Whether the outputs were computed from this replica of the log.
    fn outputs_come_from_log(&self, turn: &Turn<'_>) -> Result<bool, BoxError> {
        // `has_origin` compares the log with the outputs' file `origin`. If that file is missing, it writes
        // the log's id there. The lock keeps the log from becoming local, and so losing its id, before that
        // write.
        let _origins = lock(&turn.cluster.origins);
        let id = turn.cluster.log_id(&self.host.name).ok_or("the id of the replicated log can't be read")?;
        has_origin(turn.log, id, turn.outputs.stream())
    }

    /// Writes the file `DIVERGED` if the diverged service has added outputs since it started, because they
    /// may be wrong. Unlike the failure, the file outlasts a restart.
    fn record_divergence(&mut self, turn: &Turn<'_>) -> Result<(), BoxError> {
        let outputs = turn.outputs.stream();
        let is_recorded = self.open.has_wrong_outputs;
        if !is_recorded && outputs.next_sequence() > self.open.outputs_at_start {
            files::replace(&outputs.directory().join(DIVERGED), b"")?;
            self.open.has_wrong_outputs = true;
        }
        Ok(())
    }

    /// Removes the file `DIVERGED` if the service runs again on this server, as the leader. An operator has
    /// then accepted the divergence, so these outputs count as correct.
    fn forget_divergence_if_accepted(&mut self, turn: &Turn<'_>, phase: Phase) -> Result<(), BoxError> {
        let runs_as_leader = turn.leads && matches!(phase, Phase::Recovering | Phase::Live);
        if self.open.has_wrong_outputs && runs_as_leader {
            fs::remove_file(turn.outputs.stream().directory().join(DIVERGED))?;
            self.open.has_wrong_outputs = false;
        }
        Ok(())
    }

    /// Checks, once per `DONOR_INTERVAL`, whether an accepted divergence has made these outputs outdated, and
    /// another server can supply the right ones.
    fn check_if_outdated(&mut self, turn: &Turn<'_>) -> Result<(), BoxError> {
        if is_due(self.open.checked_outdated_at, DONOR_INTERVAL) {
            self.open.checked_outdated_at = Some(Instant::now());
            let outputs = turn.outputs.stream();
            self.open.is_outdated = acceptance::is_outdated(turn.log.directory(), outputs.directory())?
                && turn.cluster.has_other_outputs(&self.host.name);
        }
        Ok(())
    }

    /// Returns why another server's outputs must replace these now, if they must. It only reads what
    /// `check_if_outdated` and `look_for_older_outputs` have found.
    fn reason_to_copy_from_peer(&self, turn: &Turn<'_>) -> Option<&'static str> {
        // A leader's calls need the outputs, so a leader keeps them. `report` makes it hand over, and it
        // replaces them as a standby.
        if turn.leads {
            return None;
        }
        if self.open.is_outdated {
            return Some("another replica's divergence was accepted");
        }
        if self.open.lacks_outputs {
            return Some("another server has earlier outputs");
        }
        None
    }
}

fn is_due(last: Option<Instant>, interval: Duration) -> bool {
    last.is_none_or(|last| last.elapsed() >= interval)
}

fn is_empty(stream: &Stream) -> Result<bool, BoxError> {
    Ok(stream.first_sequence()? == stream.next_sequence())
}
