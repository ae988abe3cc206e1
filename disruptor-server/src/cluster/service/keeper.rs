//! Looks after this server's replica of a service, in turns on a thread of its own.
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
//! A repair takes the log back to `Restored`. A leader's calls need its outputs, so it only reports their
//! problem, which makes it hand over, and repairs them as a standby.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, Retention};
use disruptor_engine::replica::{Batch, Mirror, Replica};
use disruptor_engine::{Sequence, Stream};
use disruptor_service::{FailureKind, Phase, first_output, first_output_for};

use super::Result;
use super::marks::Marks;
use super::presence;
use super::repair::{Repair, Repairer};
use super::stage_progress::{StageProgress, export_groups};
use crate::cluster::requests::Request;
use crate::cluster::{Cluster, one_line};
use crate::pipeline::Pipeline;
use crate::pipelines::{Hosted, Instance, has_damage};
use crate::services::{LogAccess, LogState, OutputsState, ServiceHost, outputs_name};
use crate::util::log;

const TURN_INTERVAL: Duration = Duration::from_millis(50);

/// After a failover, the stages receive about this much time's worth of outputs a second time.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// How often a replica with damaged or outdated outputs asks for better ones.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(in crate::cluster) struct Keeper {
    host: Arc<ServiceHost>,
    known: Known,
    repairer: Repairer,
    removed_outputs: Option<Definition>,
    repair_search: Every,
    last_error: Option<String>,
}

/// What the keeper knows about one open log and its open outputs.
#[derive(Default)]
struct Known {
    open: [Weak<Hosted>; 2],
    progress: StageProgress,
    progress_copy: Every,
    /// How many saves of the outputs' notes the last export has copied into the log.
    exported_saves: u64,
    /// Only the outputs from here on can be wrong if the service diverges.
    end_at_start: Sequence,
    has_diverged: bool,
    /// The first output that a stage needs, if these outputs begin later.
    missing_output: Option<Sequence>,
    /// Why another server's outputs are better.
    better_copy: Option<&'static str>,
    acceptance_check: Every,
    older_check: Every,
    /// Set while older outputs are copied: the end of those that are known to exist.
    copying_to: Option<Sequence>,
    damage: Option<String>,
}

/// When something that is repeated was last done.
#[derive(Default)]
struct Every(Option<Instant>);

impl Every {
    fn is_due(&mut self, interval: Duration) -> bool {
        self.0.take_if(|last| last.elapsed() >= interval);
        let is_due = self.0.is_none();
        self.0.get_or_insert_with(Instant::now);
        is_due
    }
}

/// What one turn works with.
struct Turn<'a> {
    cluster: &'a Cluster,
    log: &'a Stream,
    pipeline: &'a Pipeline,
    outputs: &'a Stream,
    marks: Marks,
    leads: bool,
}

impl Keeper {
    pub(in crate::cluster) fn new(host: Arc<ServiceHost>) -> Self {
        Self {
            repairer: Repairer { host: Arc::clone(&host), closed: None },
            removed_outputs: None,
            host,
            known: Known::default(),
            repair_search: Every::default(),
            last_error: None,
        }
    }

    pub(in crate::cluster) fn turn(&mut self, cluster: &Cluster) {
        self.share_build(cluster);
        let error = self.check(cluster).err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != self.last_error) {
            log(format_args!("service `{}`: {error}", self.host.name));
        }
        self.host.replica.set_outputs_problem(error.clone().or_else(|| self.problem()));
        self.last_error = error;
        // Reopening reads files under the change lock, so don't try it in every turn.
        thread::sleep(if self.repairer.closed.is_some() { RECHECK_INTERVAL } else { TURN_INTERVAL });
    }

    /// Returns why this server shouldn't lead with its outputs.
    fn problem(&self) -> Option<String> {
        let Known { copying_to, better_copy, missing_output, damage, .. } = &self.known;
        if copying_to.is_some() || better_copy.is_some() {
            return Some("it lacks outputs that another server has".to_owned());
        }
        missing_output
            .map(|first| format!("it lacks the output {first}, which a stage needs"))
            .or(damage.clone())
    }

    /// Tells the service who must be able to read its log, and the leader which build this standby runs. That
    /// is repeated until the leader's record of it has arrived here.
    fn share_build(&self, cluster: &Cluster) {
        let service = &self.host.name;
        let server = cluster.node();
        let Some(details) = cluster.replicas.details(service) else { return };
        self.host.backend.set_voters(server, details.members);
        if let Some(leader) = cluster.replicas.other_leader(service)
            && let Some(build) = self.host.backend.unrecorded_build(server)
        {
            let request = Request::Build { service, server, build: build.into() };
            drop(request.ask::<()>(&cluster.raft, &leader, PROGRESS_INTERVAL));
        }
    }

    fn check(&mut self, cluster: &Cluster) -> Result {
        let reopened = self.repairer.reopen(cluster);
        if !presence::follow(&mut self.removed_outputs, cluster, &self.host)? {
            return Ok(());
        }
        let name = outputs_name(&self.host.name);
        let Some(outputs) = cluster.pipelines.get(&name) else {
            let Some(problems) = cluster.pipelines.failure(&name) else { return Ok(()) };
            if has_damage(&problems)
                && let Some(repair) = self.find_repair(cluster, PathBuf::new())
            {
                return self.repairer.repair(cluster, None, repair);
            }
            return Err(format!("`{name}` isn't open: {}", one_line(&problems)).into());
        };
        reopened?;
        // A repair can take seconds, and must not keep the log open meanwhile.
        self.check_open(cluster, &outputs)?
            .map_or(Ok(()), |repair| self.repairer.repair(cluster, Some(outputs), repair))
    }

    fn find_repair(&mut self, cluster: &Cluster, file: PathBuf) -> Option<Repair> {
        let may_ask = cluster.replicas.has(&self.host.name) && self.repair_search.is_due(RECHECK_INTERVAL);
        if may_ask { self.repairer.find_repair(cluster, file) } else { None }
    }

    /// Lets the service use the outputs if it may, or returns the repair that they need.
    fn check_open(&mut self, cluster: &Cluster, hosted: &Arc<Hosted>) -> Result<Option<Repair>> {
        let LogAccess { state, leads } = self.host.log_access();
        let pipeline = &hosted.pipeline;
        let outputs = pipeline.stream();
        if !leads {
            self.run_stages(pipeline, false);
        }
        let Some(log) = cluster.pipelines.get(&self.host.name) else { return Ok(None) };
        let marks = cluster.outputs.marks(&self.host.name);
        let open = [&log, hosted].map(Arc::downgrade);
        if open.each_ref().map(Weak::as_ptr) != self.known.open.each_ref().map(Weak::as_ptr) {
            self.host.replica.set_outputs(OutputsState::Unchecked);
            self.known = Known {
                open,
                has_diverged: marks.has_diverged(),
                end_at_start: outputs.committed(),
                ..Known::default()
            };
        }
        if state == LogState::Restoring {
            return Ok(None);
        }
        let Some(Instance::Replicated(id)) = log.instance else {
            self.host.change_log_state(LogState::Restored, LogState::Usable);
            // Retention waits until its notes are confirmed, and a local service has no replica to wait for.
            let mirror = Mirror::new(outputs);
            mirror.confirm_notes(mirror.saved_notes());
            if leads && !self.host.replica.runs_output_stages() {
                self.run_stages(pipeline, true);
            }
            return Ok(None);
        };
        let turn = Turn { cluster, log: log.pipeline.stream(), pipeline, outputs, marks, leads };
        if let Some(repair) = self.examine(&turn, id, state)? {
            self.host.set_first_output(first_output(turn.log)?);
            return Ok(Some(repair));
        }
        if state == LogState::Restored {
            if let Some(first) = self.copy_older(&turn)? {
                // A stream's first sequence is fixed when it is created.
                self.host.set_first_output(first);
                return Ok(Some(Repair::Replace("it begins at another sequence")));
            }
            if self.known.copying_to.is_some() {
                return Ok(None);
            }
            self.known.end_at_start = outputs.committed();
        }
        self.serve(&turn).map(|()| None)
    }

    /// Returns the repair that the outputs need, if it is possible now. `id` is the log's.
    fn examine(&mut self, turn: &Turn<'_>, id: u64, state: LogState) -> Result<Option<Repair>> {
        let replace = |reason| Ok(Some(Repair::Replace(reason)));
        // A file that may be torn has a second copy, which the stream uses.
        let damage = turn.outputs.damage().filter(|it| !it.may_be_torn);
        self.known.damage = damage.as_ref().map(|it| it.message.clone());
        if let Some(damage) = damage.filter(|_| !turn.leads)
            && let Some(repair) = self.find_repair(turn.cluster, damage.path)
        {
            return Ok(Some(repair));
        }
        if state == LogState::Restored {
            turn.marks.claim(id)?;
            if !turn.marks.come_from(id)? {
                return replace("it was computed from a log that has been replaced");
            }
        }
        let known = &mut self.known;
        match self.host.backend.phase() {
            (_, Some(FailureKind::OutputsBehind)) => return replace("it ends before the oldest snapshot"),
            // These outputs stay until an operator has decided. The file outlasts a restart.
            (_, Some(FailureKind::Diverged)) => {
                if !known.has_diverged && turn.outputs.next_sequence() > known.end_at_start {
                    turn.marks.set_diverged(true)?;
                    known.has_diverged = true;
                }
                return Ok(None);
            }
            // A diverged service runs as the leader only after its divergence has been accepted.
            (Phase::Recovering | Phase::Live, _) if known.has_diverged && turn.leads => {
                turn.marks.set_diverged(false)?;
                known.has_diverged = false;
            }
            _ if known.has_diverged => return replace("it was written by a replica that diverged"),
            _ => {}
        }
        self.look_for_better_copy(turn, state)?;
        Ok(self.known.better_copy.filter(|_| !turn.leads).map(Repair::Replace))
    }

    fn look_for_better_copy(&mut self, turn: &Turn<'_>, state: LogState) -> Result {
        if !self.known.acceptance_check.is_due(RECHECK_INTERVAL) {
            return Ok(());
        }
        let offers = || turn.cluster.outputs.survey(&self.host.name).0;
        if turn.marks.is_outdated()? {
            self.known.better_copy =
                (!offers().is_empty()).then_some("another replica's divergence was accepted");
        } else if state == LogState::Usable && self.known.older_check.is_due(10 * RECHECK_INTERVAL) {
            // A replica that bfcde3e created can lack the outputs before a snapshot.
            let keeps_all = turn.pipeline.spec().retention.unwrap_or_default() == Retention::All;
            let first = turn.outputs.first_sequence()?;
            let end = turn.outputs.committed();
            let is_better = (keeps_all || self.known.missing_output.is_some())
                && first > 0
                && offers().iter().any(|it| it.start < first && it.end >= end);
            self.known.better_copy = is_better.then_some("another server has earlier outputs");
        }
        // The operator's command may have been interrupted, or the program may have accepted a divergence.
        // The holder of the change lock may be waiting for this turn to release the log.
        if turn.leads
            && self.host.backend.phase().0 == Phase::Live
            && self.problem().is_none()
            && let Some(_one_at_a_time) = turn.cluster.pipelines.try_lock_changes()
        {
            turn.marks.note_acceptance(turn.log, turn.cluster.node())?;
        }
        Ok(())
    }

    /// Copies the outputs that precede the log's snapshots into an empty stream, for up to a turn. This
    /// replica may outlive every server that has them. Returns where the stream must begin, if that is
    /// elsewhere.
    fn copy_older(&mut self, turn: &Turn<'_>) -> Result<Option<Sequence>> {
        let service = &self.host.name;
        let copying_to = &mut self.known.copying_to;
        let is_empty = || turn.outputs.first_sequence().map(|first| first == turn.outputs.next_sequence());
        if copying_to.is_none() && !(is_empty()? && first_output_for(turn.log, Sequence::MAX)? > 0) {
            return Ok(None);
        }
        self.host.replica.set_outputs(OutputsState::Copying);
        let next = turn.outputs.next_sequence();
        let computable = first_output(turn.log)?;
        if copying_to.is_none_or(|end| end <= next) {
            let is_empty = is_empty()?;
            let (offers, is_anyone_silent) = turn.cluster.outputs.survey(service);
            // An offer must leave no hole, neither after these outputs, nor before those that can be
            // computed.
            let usable =
                offers.into_iter().filter(|it| (is_empty || it.start <= next) && it.end >= computable);
            *copying_to = match usable.min_by_key(|it| it.start) {
                Some(offer) if is_empty && offer.start != next => return Ok(Some(offer.start)),
                Some(offer) => Some(offer.end),
                // It may have the only copy. Only a leader that can compute all outputs does without it.
                None if is_anyone_silent && !(turn.leads && computable == 0) => {
                    *copying_to = Some(next);
                    return Ok(None);
                }
                None if is_empty && next < computable => return Ok(Some(computable)),
                None => None,
            };
        }
        let started = Instant::now();
        while let Some(end) = *copying_to {
            let next = turn.outputs.next_sequence();
            if next >= end {
                // Retention may have moved on during the copy.
                *copying_to = (next < first_output(turn.log)?).then_some(next);
                break;
            }
            // The turn holds the log open, so it must end soon.
            if started.elapsed() >= 4 * TURN_INTERVAL {
                break;
            }
            let Some(page) = turn.cluster.outputs.fetch(service, next) else {
                *copying_to = Some(next);
                break;
            };
            let mut batch = Batch::default();
            batch.begin(next);
            page.iter().for_each(|output| batch.push(output));
            let mut replica = Replica::new(turn.outputs)?;
            replica.append(&batch)?;
            replica.wait(batch.end())?;
        }
        Ok(None)
    }

    /// Lets the service use the outputs. A leader runs their stages, and exports the progress of these.
    fn serve(&mut self, turn: &Turn<'_>) -> Result {
        let is_wrong =
            self.host.backend.phase().1 == Some(FailureKind::Diverged) || self.known.damage.is_some();
        self.host.replica.set_outputs(if is_wrong { OutputsState::Wrong } else { OutputsState::Complete });
        self.host.change_log_state(LogState::Restored, LogState::Usable);
        let known = &mut self.known;
        let mirror = Mirror::new(turn.outputs);
        let runs_stages = self.host.replica.runs_output_stages();
        let takes_over = turn.leads && !runs_stages;
        if known.progress_copy.is_due(PROGRESS_INTERVAL) || takes_over {
            if runs_stages {
                // Count first, so that the count includes no save that the export has missed.
                let saves = mirror.saved_notes();
                known.progress.export(turn.log, turn.outputs)?;
                export_groups(turn.log, turn.pipeline)?;
                known.exported_saves = saves;
            } else {
                known.progress.import(turn.log, turn.outputs, &turn.pipeline.stage_names())?;
            }
            let first = turn.outputs.first_sequence()?;
            known.missing_output =
                known.progress.first_needed_output().filter(|it| !turn.leads && *it < first);
        }
        // Retention removes outputs only once its note has reached the other replicas, through the log's
        // notes.
        if turn.leads && turn.log.wait_for_notes(Duration::ZERO) {
            mirror.confirm_notes(known.exported_saves);
        }
        if takes_over {
            self.run_stages(turn.pipeline, true);
        }
        Ok(())
    }

    /// The server that runs the stages of the outputs also decides which outputs all replicas keep.
    fn run_stages(&self, outputs: &Pipeline, runs: bool) {
        Mirror::new(outputs.stream()).lead_retention(runs);
        self.host.replica.set_runs_output_stages(runs);
        if runs {
            outputs.resume();
        } else {
            outputs.stop(Duration::ZERO);
        }
    }
}
