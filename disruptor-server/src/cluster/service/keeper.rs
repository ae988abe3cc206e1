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
use disruptor_engine::{Sequence, Stream, files};
use disruptor_service::{FailureKind, Phase, first_output};

use super::backfill::{Backfill, BackfillStep};
use super::origin::{DIVERGED, check_or_record_origin};
use super::repair::{Cure, RECHECK_INTERVAL, Repairer};
use super::stage_progress::{StageProgress, export_groups};
use super::{Result, acceptance, builds};
use crate::cluster::{Cluster, one_line};
use crate::pipeline::Pipeline;
use crate::pipelines::{Hosted, has_damage};
use crate::services::{LogAccess, LogState, OutputsState, ServiceHost, outputs_name};
use crate::util::{lock, log};

const TURN_INTERVAL: Duration = Duration::from_millis(50);

/// How often the progress of the outputs' stages is replicated. After a failover, the stages receive roughly
/// this much time's worth of outputs a second time.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// How often a replica whose outputs begin late asks whether another server has earlier ones.
const OLDER_OUTPUTS_INTERVAL: Duration = Duration::from_secs(10);

pub(in crate::cluster) struct Keeper {
    host: Arc<ServiceHost>,
    tracked: Tracked,
    repairer: Repairer,
    /// The last turn's error, which has been written to the server's log.
    last_error: Option<String>,
}

/// What one turn works with.
struct Turn<'a> {
    cluster: &'a Cluster,
    log: &'a Stream,
    outputs: &'a Pipeline,
    outputs_mirror: &'a Mirror,
    /// The state of the log, and whether this server led, when the turn began.
    log_state: LogState,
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
    MustBeReplaced {
        reason: &'static str,
    },
}

/// The keeper's state for one pair of an open log and an open outputs pipeline.
#[derive(Default)]
struct Tracked {
    log: Weak<Hosted>,
    outputs: Weak<Hosted>,
    progress: StageProgress,
    /// When the progress was last exported or imported.
    progress_copied_at: Option<Instant>,
    /// The end of the outputs when the service started.
    end_at_service_start: Sequence,
    /// Whether the file [`DIVERGED`] exists.
    has_diverged_file: bool,
    /// Set if this replica's outputs begin too late. Holds the first output that a stage needs.
    missing_output: Option<Sequence>,
    /// Whether another server has earlier outputs that this one should have, and when that was checked.
    peer_has_older_outputs: bool,
    checked_older_at: Option<Instant>,
    /// Whether another server has the outputs of a divergence that was accepted since, and when that was
    /// checked.
    peer_has_accepted_outputs: bool,
    checked_outdated_at: Option<Instant>,
    /// When this leader last looked for an acceptance without a note.
    checked_acceptance_at: Option<Instant>,
    backfill: Option<Backfill>,
    /// How many saves of the outputs' notes the last export has copied into the log's notes.
    exported_note_saves: u64,
    damage: Option<String>,
    /// Whether more outputs are ready to be copied, so that the next turn follows without a pause.
    has_more_to_copy: bool,
}

impl Tracked {
    /// Returns why this server shouldn't lead the service with these outputs, or `None` if nothing is wrong
    /// with them.
    fn problem(&self) -> Option<String> {
        if self.backfill.is_some() || self.peer_has_older_outputs || self.peer_has_accepted_outputs {
            return Some("it lacks outputs that another server has".to_owned());
        }
        if let Some(first) = self.missing_output {
            return Some(format!("it lacks the output {first}, which a stage needs"));
        }
        self.damage.clone()
    }
}

impl Keeper {
    pub(in crate::cluster) fn new(host: Arc<ServiceHost>) -> Self {
        let repairer = Repairer::new(Arc::clone(&host));
        Self { repairer, host, tracked: Tracked::default(), last_error: None }
    }

    /// Checks the outputs once, reports their problem, and pauses unless more outputs are ready to be copied.
    pub(in crate::cluster) fn turn(&mut self, cluster: &Cluster) {
        builds::share(cluster, &self.host);
        let error = self.check(cluster).err().map(|error| error.to_string());
        self.report(error);
        self.pause();
    }

    /// Logs this turn's `error` if it is new, and tells the replica what is wrong with the outputs, if
    /// anything.
    fn report(&mut self, error: Option<String>) {
        if error != self.last_error
            && let Some(error) = &error
        {
            log(format_args!("service `{}`: {error}", self.host.name));
        }
        // While the outputs have a problem, the replica reports that it isn't ready to lead.
        let problem = if error.is_some() { error.clone() } else { self.tracked.problem() };
        self.host.replica.set_outputs_problem(problem);
        self.last_error = error;
    }

    /// Sleeps until the next turn is due.
    fn pause(&mut self) {
        let has_more_to_copy = std::mem::take(&mut self.tracked.has_more_to_copy);
        if self.repairer.has_closed_outputs() {
            // A failed repair has left the outputs closed, so each turn tries to reopen them. Reopening reads
            // their files under the change lock, so pause for longer than usual.
            thread::sleep(RECHECK_INTERVAL);
        } else if !has_more_to_copy {
            thread::sleep(TURN_INTERVAL);
        }
    }

    /// Checks the outputs. If a repair has closed them, this first tries to reopen them.
    fn check(&mut self, cluster: &Cluster) -> Result {
        let reopened = self.repairer.reopen(cluster);
        let name = outputs_name(&self.host.name);
        let Some(outputs) = cluster.pipelines.get(&name) else {
            // If reopening has failed, the outputs may be too damaged to open. So ignore `reopened`, and let
            // `check_unopened` repair them.
            return self.check_unopened(cluster, &name);
        };
        reopened?;
        self.check_open(cluster, outputs)
    }

    /// Examines open outputs, and then lets the service use them, repairs them or replaces them.
    fn check_open(&mut self, cluster: &Cluster, outputs: Arc<Hosted>) -> Result {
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
            outputs_mirror: &mirror,
            log_state: state,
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
            Condition::MustBeReplaced { reason } => {
                drop(log);
                self.repairer.replace(cluster, outputs, reason)
            }
        }
    }

    /// Handles the outputs pipeline `name` while it isn't open. If it has failed to open because of damage
    /// that can be repaired now, this repairs it. Any other failure to open is returned as the error.
    fn check_unopened(&mut self, cluster: &Cluster, name: &str) -> Result {
        let Some(problems) = cluster.pipelines.failure(name) else { return Ok(()) };
        // An empty path tells the repairer that it isn't known which file is damaged.
        let unknown_file = Path::new("");
        if has_damage(&problems)
            && let Some(cure) = self.repairer.find_cure(cluster, unknown_file)
        {
            let open_outputs = None;
            return self.repairer.repair(cluster, open_outputs, unknown_file, cure);
        }
        Err(format!("`{name}` isn't open: {}", one_line(&problems)).into())
    }

    /// Starts over if `log` or `outputs` has been reopened since the last turn: resets `self.tracked`, and
    /// marks the outputs as unchecked.
    fn forget_if_reopened(&mut self, log: &Arc<Hosted>, outputs: &Arc<Hosted>) {
        // Each opening creates a new `Hosted`, so equal pointers mean that nothing was reopened.
        let weak_log = Arc::downgrade(log);
        let weak_outputs = Arc::downgrade(outputs);
        if weak_log.ptr_eq(&self.tracked.log) && weak_outputs.ptr_eq(&self.tracked.outputs) {
            return;
        }
        self.host.replica.set_outputs(OutputsState::Unchecked);
        let stream = outputs.pipeline.stream();
        self.tracked = Tracked {
            log: weak_log,
            outputs: weak_outputs,
            has_diverged_file: stream.directory().join(DIVERGED).exists(),
            end_at_service_start: stream.committed(),
            ..Tracked::default()
        };
    }

    /// Returns the condition of the outputs, and prepares their repair or replacement if they need one.
    fn examine(&mut self, turn: &Turn<'_>) -> Result<Condition> {
        assert!(turn.log_state != LogState::Restoring, "outputs can be judged only against a complete log");
        let damaged_file = self.record_damage(turn);
        // A local service has no other server to compare with or to copy from.
        if !turn.is_replicated {
            return Ok(Condition::Usable);
        }
        // Deal with damage first, because `reason_to_replace` reads the outputs. Damage that has no cure in
        // this turn stays in `tracked.damage`, which makes `serve` mark the outputs as wrong.
        if let Some(file) = damaged_file
            && let Some(cure) = self.prepare_cure(turn, &file)?
        {
            return Ok(Condition::Damaged { file, cure });
        }
        if let Some(reason) = self.reason_to_replace(turn)? {
            self.prepare_replacement(turn)?;
            return Ok(Condition::MustBeReplaced { reason });
        }
        // Older outputs are copied from another server only before the service runs.
        let is_service_waiting = turn.log_state == LogState::Restored;
        if is_service_waiting { self.examine_backfill(turn) } else { Ok(Condition::Usable) }
    }

    /// Records whether the outputs are damaged, and returns the damaged file if so. Damage in the outputs of
    /// a local service is ignored here.
    fn record_damage(&mut self, turn: &Turn<'_>) -> Option<PathBuf> {
        match turn.outputs.stream().damage() {
            // `may_be_torn` means that the file is one of two copies, and that a crash may have cut its write
            // short. Such damage doesn't count, because the stream uses the other copy.
            Some(damage) if turn.is_replicated && !damage.may_be_torn => {
                self.tracked.damage = Some(damage.message.clone());
                Some(damage.path)
            }
            _ => {
                self.tracked.damage = None;
                None
            }
        }
    }

    /// Returns how to repair a damaged file of the outputs, or `None` if it can't be repaired in this turn.
    fn prepare_cure(&mut self, turn: &Turn<'_>, file: &Path) -> Result<Option<Cure>> {
        // A repair closes the outputs, but a leader needs them for the service's calls. So a leader only
        // reports the damage, hands over the leadership, and repairs the outputs as a standby.
        if turn.leads {
            return Ok(None);
        }
        // This asks the other servers whether they can supply the outputs, unless it has done so recently.
        let cure = self.repairer.find_cure(turn.cluster, file);
        if cure == Some(Cure::Replace) {
            self.prepare_replacement(turn)?;
        }
        Ok(cure)
    }

    /// Chooses where the outputs stream begins when it is created again: at the first output that the service
    /// can compute from its log.
    fn prepare_replacement(&self, turn: &Turn<'_>) -> Result {
        self.host.set_first_output(first_output(turn.log)?);
        Ok(())
    }

    /// Takes the next step of copying older outputs, if any are missing, and returns the condition of the
    /// outputs after that step.
    fn examine_backfill(&mut self, turn: &Turn<'_>) -> Result<Condition> {
        Ok(match self.step_backfill(turn)? {
            BackfillStep::Done => {
                self.tracked.backfill = None;
                // The service is about to start. If it diverges, only the outputs that it adds from here on
                // can be wrong.
                self.tracked.end_at_service_start = turn.outputs.stream().committed();
                Condition::Usable
            }
            BackfillStep::More => {
                self.tracked.has_more_to_copy = true;
                Condition::Incomplete
            }
            BackfillStep::Waiting => Condition::Incomplete,
            // The outputs to copy begin at `first`, but this server's empty stream begins elsewhere. A
            // stream's first sequence can't be changed, so create the stream again.
            BackfillStep::BeginAt(first) => {
                self.host.set_first_output(first);
                Condition::MustBeReplaced { reason: "it begins at another sequence" }
            }
        })
    }

    /// Lets the service use the outputs, and runs their stages if this server leads.
    fn serve(&mut self, turn: &Turn<'_>) -> Result {
        if !turn.is_replicated {
            self.serve_local(turn);
            return Ok(());
        }
        let (_, failure) = self.host.backend.phase();
        let is_wrong = failure == Some(FailureKind::Diverged) || self.tracked.damage.is_some();
        // Other servers may copy these outputs only while their state is `Complete`.
        let state = if is_wrong { OutputsState::Wrong } else { OutputsState::Complete };
        self.host.replica.set_outputs(state);
        // Let the service run, which it does only while its log is `Usable`. This call does nothing if an
        // earlier turn has already changed the state.
        self.host.change_log_state(LogState::Restored, LogState::Usable);
        if turn.leads {
            self.lead_stages(turn)?;
        } else if is_due(self.tracked.progress_copied_at, PROGRESS_INTERVAL) {
            // A standby keeps up with the progress of the leader's stages.
            self.import_progress(turn)?;
        }
        self.look_for_older_outputs(turn)?;
        self.finish_acceptance(turn)
    }

    /// Lets a service that isn't replicated use its outputs, and starts the stages that read them.
    fn serve_local(&self, turn: &Turn<'_>) {
        self.host.change_log_state(LogState::Restored, LogState::Usable);
        let takes_over = turn.leads && !self.host.replica.runs_output_stages();
        // Retention removes old outputs only after its note about the removal is confirmed as replicated. A
        // local service has no replicas to wait for, so confirm every saved note.
        turn.outputs_mirror.confirm_notes(turn.outputs_mirror.saved_notes());
        if takes_over {
            self.take_over_stages(turn);
        }
    }

    /// Starts the stages that read the outputs, and lets this server decide which outputs all replicas keep.
    fn take_over_stages(&self, turn: &Turn<'_>) {
        tracing::debug!(service = self.host.name, "taking over the stages of the outputs");
        turn.outputs_mirror.lead_retention(true);
        self.host.replica.set_runs_output_stages(true);
        turn.outputs.resume();
    }

    /// Stops the stages that read the outputs, and leaves it to the leader to decide which outputs are kept.
    fn stop_stages(&self, outputs: &Pipeline, mirror: &Mirror) {
        mirror.lead_retention(false);
        self.host.replica.set_runs_output_stages(false);
        outputs.stop(Duration::ZERO);
    }

    /// If a divergence was accepted, but the other replicas haven't been told, tells them with a note in the
    /// service's log.
    ///
    /// An operator's command to accept a divergence writes that note itself. The note is missing if the
    /// command was interrupted, or if the program accepted the divergence without an operator.
    fn finish_acceptance(&mut self, turn: &Turn<'_>) -> Result {
        if !self.may_note_acceptance(turn) || !is_due(self.tracked.checked_acceptance_at, RECHECK_INTERVAL) {
            return Ok(());
        }
        if acceptance::unnoted_acceptance(turn.log)?.is_some() {
            // Writing the note needs the lock on changes to pipelines. The lock's holder may be waiting for
            // this turn to release the log, so blocking here could deadlock. If the lock is taken, the next
            // turn tries again.
            let Some(_one_at_a_time) = turn.cluster.pipelines.try_lock_changes() else { return Ok(()) };
            turn.cluster.note_acceptance(&self.host.name, turn.log)?;
        }
        self.tracked.checked_acceptance_at = Some(Instant::now());
        Ok(())
    }

    /// Whether this server may tell the other replicas that a divergence was accepted. It does so with a note
    /// in the service's log. That note declares this server's outputs to be the right ones.
    fn may_note_acceptance(&self, turn: &Turn<'_>) -> bool {
        let (phase, _) = self.host.backend.phase();
        // Until the service is live, these outputs may still be replaced.
        let is_live_leader = turn.leads && phase == Phase::Live;
        // A leader whose outputs have a problem leaves the note to the next leader.
        is_live_leader && self.tracked.problem().is_none()
    }

    /// On the leader, starts the stages that read the outputs, unless they already run. While they run, this
    /// exports their progress to the other replicas every `PROGRESS_INTERVAL`.
    fn lead_stages(&mut self, turn: &Turn<'_>) -> Result {
        if self.host.replica.runs_output_stages() {
            if is_due(self.tracked.progress_copied_at, PROGRESS_INTERVAL) {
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

    /// Copies the progress of the outputs' stages and consumer groups into notes of the service's log. The
    /// progress reaches the other replicas that way, because only the log is replicated.
    fn export_progress(&mut self, turn: &Turn<'_>) -> Result {
        // `export` also copies the outputs' own notes. Count how often they were saved, so that
        // `confirm_exported_notes` can confirm these saves later. Count before `export`, so that the count
        // includes no save that `export` has missed.
        let save_count = turn.outputs_mirror.saved_notes();
        self.tracked.progress.export(turn.log, turn.outputs.stream())?;
        export_groups(turn.log, turn.outputs)?;
        self.tracked.exported_note_saves = save_count;
        self.record_progress_copy(turn)
    }

    /// Applies the progress in the log's notes to this server's stages and groups.
    fn import_progress(&mut self, turn: &Turn<'_>) -> Result {
        self.tracked.progress.import(turn.log, turn.outputs.stream(), &turn.outputs.stage_names())?;
        self.record_progress_copy(turn)
    }

    /// Updates `self.tracked` after the stages' progress has been exported or imported.
    fn record_progress_copy(&mut self, turn: &Turn<'_>) -> Result {
        let oldest_output = turn.outputs.stream().first_sequence()?;
        let first_needed = self.tracked.progress.first_needed_output();
        let lacks_needed_output = first_needed.is_some_and(|needed| needed < oldest_output);
        // A standby that lacks a needed output couldn't run the stage that needs it. `missing_output` marks
        // such a standby as not ready to lead.
        let is_standby = !turn.leads;
        self.tracked.missing_output = if is_standby && lacks_needed_output { first_needed } else { None };
        self.tracked.progress_copied_at = Some(Instant::now());
        Ok(())
    }

    /// Confirms the outputs' exported notes as replicated, once the other replicas have them. Retention
    /// removes old outputs only after its note about the removal is confirmed.
    fn confirm_exported_notes(&self, turn: &Turn<'_>) {
        // `export_progress` has copied the outputs' notes into the log's notes, so check the log's notes.
        // With `Duration::ZERO`, the call doesn't wait.
        let are_log_notes_replicated = turn.log.wait_for_notes(Duration::ZERO);
        if are_log_notes_replicated {
            turn.outputs_mirror.confirm_notes(self.tracked.exported_note_saves);
        }
    }

    /// Checks, once per `OLDER_OUTPUTS_INTERVAL`, whether another server has older outputs that this server
    /// should have too. A replica that bfcde3e created can lack the outputs before a snapshot.
    fn look_for_older_outputs(&mut self, turn: &Turn<'_>) -> Result {
        let keeps_all = turn.outputs.spec().retention.unwrap_or_default() == Retention::All;
        // Older outputs matter only if retention keeps everything, or if a stage needs one of them.
        let wants_older = keeps_all || self.tracked.missing_output.is_some();
        if wants_older && is_due(self.tracked.checked_older_at, OLDER_OUTPUTS_INTERVAL) {
            self.tracked.peer_has_older_outputs =
                turn.cluster.peer_has_older_outputs(&self.host.name, turn.outputs.stream())?;
            self.tracked.checked_older_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Takes the next step of a backfill, which copies older outputs from another server. A backfill begins
    /// only if the outputs stream is empty.
    fn step_backfill(&mut self, turn: &Turn<'_>) -> Result<BackfillStep> {
        let outputs = turn.outputs.stream();
        if self.tracked.backfill.is_none() && is_empty(outputs)? {
            // This is `None` if there is nothing to copy, because the service computes all its outputs by
            // replaying the log.
            self.tracked.backfill = Backfill::new(turn.log)?;
        }
        let Some(backfill) = &mut self.tracked.backfill else { return Ok(BackfillStep::Done) };
        self.host.replica.set_outputs(OutputsState::Copying);
        backfill.step(turn.cluster, &self.host.name, outputs, turn.leads)
    }

    /// Returns why the outputs stream must be replaced, if it must. This also writes and removes the file
    /// `DIVERGED`, which marks outputs that a diverged service has written.
    fn reason_to_replace(&mut self, turn: &Turn<'_>) -> Result<Option<&'static str>> {
        // `Restored` means that the outputs haven't been checked against the log yet.
        if turn.log_state == LogState::Restored && !self.outputs_come_from_log(turn)? {
            return Ok(Some("it was computed from a log that has been replaced"));
        }
        let (phase, failure) = self.host.backend.phase();
        // Outputs are missing, and retention has removed the inputs from which they could be computed again.
        if failure == Some(FailureKind::OutputsBehind) {
            return Ok(Some("it ends before the oldest snapshot"));
        }
        if failure == Some(FailureKind::Diverged) {
            // Don't replace the outputs of a diverged replica until an operator has resolved the divergence.
            self.mark_outputs_as_diverged(turn)?;
            return Ok(None);
        }
        self.forget_divergence_if_accepted(turn, phase)?;
        // The service reports no divergence now. If the file `DIVERGED` still exists, an earlier run has
        // diverged and written outputs.
        if self.tracked.has_diverged_file {
            return Ok(Some("it was written by a replica that diverged"));
        }
        self.check_if_outdated(turn)?;
        Ok(self.reason_to_copy_from_peer(turn))
    }

    /// Whether the outputs were computed from this replica of the log. Outputs with no recorded origin count
    /// as computed from it, and are recorded as such.
    fn outputs_come_from_log(&self, turn: &Turn<'_>) -> Result<bool> {
        // Another thread may turn the replicated log into a local one, which has no id. The lock holds that
        // thread off until `id` has been recorded.
        let _origins = lock(&turn.cluster.origins);
        let id = turn.cluster.log_id(&self.host.name).ok_or("the id of the replicated log can't be read")?;
        check_or_record_origin(turn.log, id, turn.outputs.stream())
    }

    /// Marks the outputs of a diverged service with the file `DIVERGED`. Unlike the service's own report of
    /// the divergence, the file survives a restart.
    fn mark_outputs_as_diverged(&mut self, turn: &Turn<'_>) -> Result {
        let outputs = turn.outputs.stream();
        // Only the outputs added since the service's start can be wrong. If there are none, no mark is
        // needed.
        if !self.tracked.has_diverged_file && outputs.next_sequence() > self.tracked.end_at_service_start {
            files::replace(&outputs.directory().join(DIVERGED), b"")?;
            self.tracked.has_diverged_file = true;
        }
        Ok(())
    }

    /// Removes the outputs' marker file `DIVERGED` if their divergence has been accepted, which makes these
    /// outputs the right ones.
    fn forget_divergence_if_accepted(&mut self, turn: &Turn<'_>, phase: Phase) -> Result {
        // A diverged service runs as the leader only after the divergence has been accepted.
        let runs_as_leader = turn.leads && matches!(phase, Phase::Recovering | Phase::Live);
        if self.tracked.has_diverged_file && runs_as_leader {
            fs::remove_file(turn.outputs.stream().directory().join(DIVERGED))?;
            self.tracked.has_diverged_file = false;
        }
        Ok(())
    }

    /// Checks, at most once per `RECHECK_INTERVAL`, whether the outputs are outdated and another server
    /// offers a replacement. Stores the answer in `peer_has_accepted_outputs`.
    fn check_if_outdated(&mut self, turn: &Turn<'_>) -> Result {
        if !is_due(self.tracked.checked_outdated_at, RECHECK_INTERVAL) {
            return Ok(());
        }
        self.tracked.checked_outdated_at = Some(Instant::now());
        // The outputs are outdated if an accepted divergence has made another replica's outputs the right
        // ones.
        let is_outdated = acceptance::is_outdated(turn.log.directory(), turn.outputs.stream().directory())?;
        self.tracked.peer_has_accepted_outputs =
            is_outdated && turn.cluster.peer_offers_outputs(&self.host.name);
        Ok(())
    }

    /// Returns why these outputs must now be replaced by a copy of another server's, if they must.
    fn reason_to_copy_from_peer(&self, turn: &Turn<'_>) -> Option<&'static str> {
        // A leader needs its outputs for the service's calls. So it only reports the problem, hands over the
        // leadership, and replaces the outputs as a standby.
        if turn.leads {
            return None;
        }
        if self.tracked.peer_has_accepted_outputs {
            return Some("another replica's divergence was accepted");
        }
        if self.tracked.peer_has_older_outputs {
            return Some("another server has earlier outputs");
        }
        None
    }
}

fn is_due(last: Option<Instant>, interval: Duration) -> bool {
    last.is_none_or(|last| last.elapsed() >= interval)
}

fn is_empty(stream: &Stream) -> Result<bool> {
    Ok(stream.first_sequence()? == stream.next_sequence())
}
