//! Starts and stops the threads of a pipeline's stages, and reports their status.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, Problem, StageCounts, StageStatus, build};
use disruptor_engine::supervise::{AgentState, Counts, Parking, Progress, Status, Supervisor};
use disruptor_engine::{BoxError, Start, Stopper, Stream, system};

use super::flow::{JOURNAL, REPLICATE};
use super::kinds::StageKinds;
use super::plan::Plan;
use super::runner::Runner;
use super::worker::Worker;
use crate::stages::crashes::PipelineCrashes;
use crate::stages::handler::Recipe;
use crate::stages::lease::Lease;
use crate::stages::recipients::Lineage;
use crate::stages::view::View;
use crate::stages::{self, Context, Permit};
use crate::util::lock;

/// How often to check whether the stages have stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// All stages of a pipeline.
#[derive(Debug)]
pub(super) struct Stages {
    stages: Vec<Stage>,
}

#[derive(Debug)]
struct Stage {
    name: String,
    kind: String,
    /// The stages that this stage waits for directly.
    after: Vec<String>,
    recipe: Recipe,
    /// The filters and maps before the stage.
    view: View,
    lineage: Lineage,
    lease: Lease,
    crashes: PipelineCrashes,
    /// Locked while the stage's thread decides to exit, and while the stage is restarted.
    last_run: Arc<Mutex<Run>>,
}

/// The last run of a stage, which lasts from the stage's start until its supervisor is dropped.
#[derive(Debug)]
struct Run {
    /// `None` if the stage was never started.
    stopper: Option<Stopper>,
    progress: Arc<Progress>,
    /// Whether the stage's supervisor exists. It has no thread while the pipeline is idle.
    is_alive: bool,
    has_failed_to_start: bool,
}

impl Run {
    fn stopped(name: &str, stopper: Option<Stopper>) -> Self {
        let progress = Arc::new(Progress::new(name));
        progress.set_state(AgentState::Stopped);
        Self { stopper, progress, is_alive: false, has_failed_to_start: false }
    }

    /// Returns a run whose start has failed.
    fn failed(name: &str, stream: &Stream, reason: String) -> Self {
        // The server retries a failed start until the run's `Stopper` is told to stop, so even this run needs
        // a `Stopper`. The temporary consumer exists only to make one.
        let stopped = Self::stopped(name, Some(stream.consumer(Start::Live).stopper()));
        stopped.progress.set_error(reason);
        Self { has_failed_to_start: true, ..stopped }
    }

    /// Whether the last start has failed, and the stage wasn't told to stop since.
    fn awaits_retry(&self) -> bool {
        self.has_failed_to_start && self.stopper.as_ref().is_some_and(|stopper| !stopper.is_stopped())
    }
}

impl Stage {
    /// Starts the stage unless its last run is still alive. In that case, any request to stop is withdrawn,
    /// so a stage that was stuck when it was told to stop continues once it is unblocked.
    fn start(&self, stream: &Stream) {
        let mut run = lock(&self.last_run);
        if run.is_alive {
            if let Some(stopper) = &run.stopper {
                stopper.resume();
            }
            return;
        }
        *run = self.spawn_or_report(stream);
    }

    /// Starts a new run of the stage. If that fails, returns a stopped run that holds the error and is marked
    /// for a retry.
    fn spawn_or_report(&self, stream: &Stream) -> Run {
        // The stage's status reports the failure, and the other stages keep running.
        self.spawn(stream).unwrap_or_else(|error| Run::failed(&self.name, stream, system::explain(&error)))
    }

    /// Starts a new run of the stage: creates a supervisor that feeds it the events from its stored position
    /// on. `Runner` gives the supervisor a thread, except while the pipeline is idle.
    fn spawn(&self, stream: &Stream) -> Result<Run, BoxError> {
        let consumer = stream.named(&self.name, Start::First)?;
        let stopper = consumer.stopper();
        let progress = Arc::new(Progress::new(&self.name));
        let guard = self.crashes.guard(&self.name, stream.committed());
        let supervisor = Worker::new_supervisor(
            self.lineage.clone(),
            self.recipe.clone(),
            self.view.clone(),
            self.lease.clone(),
            consumer,
            guard,
            &progress,
        );
        let job = stage_job(supervisor, Arc::clone(&self.last_run));
        Runner::start(&self.name, Arc::clone(&progress), stream.idle_policy().cloned(), Box::new(job))?;
        Ok(Run { stopper: Some(stopper), progress, is_alive: true, has_failed_to_start: false })
    }
}

/// Returns a job that drives the supervisor until the stage has stopped or ended, and then marks `run` as
/// over. While the pipeline is idle, the job returns `Poll::Pending`, and is called again later.
fn stage_job(supervisor: Supervisor<Worker>, run: Arc<Mutex<Run>>) -> impl FnMut(&Waker) -> Poll<()> + Send {
    let mut live_supervisor = Some(supervisor);
    let mut parking = Parking::default();
    move |waker: &Waker| {
        let Some(supervisor) = &mut live_supervisor else { return Poll::Ready(()) };
        loop {
            std::task::ready!(supervisor.run_until_idle(&mut parking, waker));
            // The supervisor was told to stop, or its stream has ended. But `Stage::start` may have withdrawn
            // the stop request since, and the loop must then continue. `start` holds this lock too, so it
            // can't come between the check and the end of the run.
            let mut run = lock(&run);
            let is_told_to_stop = run.stopper.as_ref().is_none_or(Stopper::is_stopped);
            if is_told_to_stop || supervisor.has_ended() {
                let supervisor = live_supervisor.take();
                // The run must end even if a custom stage panics when it is dropped.
                let _ = catch_unwind(AssertUnwindSafe(|| drop(supervisor)));
                run.progress.set_state(AgentState::Stopped);
                run.is_alive = false;
                return Poll::Ready(());
            }
        }
    }
}

impl Stages {
    /// Prepares the stages of a pipeline, without starting them.
    pub(super) fn new(
        directory: &Path,
        definition: &Definition,
        plan: &Plan,
        kinds: &StageKinds,
        stream: &Stream,
    ) -> Self {
        let filters_and_maps = plan.filters_and_maps_sharing_verdicts();
        let stage = |name: &str| {
            let compiled = filters_and_maps.get(name);
            let context =
                Context { environment: &kinds.stages, definition, stream, directory, name, compiled };
            let mut lease = Lease::new(&kinds.stages.neighbours, definition);
            lease.permit = Permit::of(&context);
            Stage {
                name: name.to_owned(),
                kind: stages::kind_of(definition, name).name().to_owned(),
                after: plan.flow.after(name).map(str::to_owned).collect(),
                recipe: stages::build(&context),
                view: View::of(&filters_and_maps, plan.flow.before(name)),
                lineage: plan.lineage(name),
                lease,
                crashes: kinds.stages.crashes.of(&definition.name),
                last_run: Arc::new(Mutex::new(Run::stopped(name, None))),
            }
        };
        let is_run_by_cluster = |name: &str| definition.is_replicated() && name == REPLICATE;
        let names = plan.flow.names_without_journal().filter(|name| !is_run_by_cluster(name));
        Self { stages: names.map(stage).collect() }
    }

    pub(super) fn start(&self, stream: &Stream) {
        for stage in &self.stages {
            stage.start(stream);
        }
    }

    /// Marks every stage that isn't running as having failed to start, for this reason. `retry_starts` then
    /// tries these stages again.
    pub(super) fn fail_start(&self, stream: &Stream, reason: &str) {
        for stage in &self.stages {
            let mut run = lock(&stage.last_run);
            if !run.is_alive {
                *run = Run::failed(&stage.name, stream, reason.to_owned());
            }
        }
    }

    pub(super) fn forbidden(&self) -> impl Iterator<Item = Problem> {
        self.stages.iter().filter_map(|stage| {
            let mut problem = stage.lease.permit.as_ref()?.objection()?;
            problem.text = format!("the stage `{}` holds its events back: {}", stage.name, problem.text);
            Some(problem)
        })
    }

    pub(super) fn any_awaits_retry(&self) -> bool {
        self.stages.iter().any(|stage| lock(&stage.last_run).awaits_retry())
    }

    pub(super) fn retry_starts(&self, stream: &Stream) {
        for stage in &self.stages {
            let mut run = lock(&stage.last_run);
            if run.awaits_retry() {
                *run = stage.spawn_or_report(stream);
            }
        }
    }

    /// Stops all stages, and returns the names of the stages that are still busy after `limit`.
    pub(super) fn stop(&self, limit: Duration) -> Vec<String> {
        for stage in &self.stages {
            if let Some(stopper) = &lock(&stage.last_run).stopper {
                stopper.stop();
            }
        }
        let deadline = Instant::now() + limit;
        loop {
            let busy: Vec<_> = self.stages.iter().filter(|stage| lock(&stage.last_run).is_alive).collect();
            if busy.is_empty() || Instant::now() >= deadline {
                return busy.into_iter().map(|stage| stage.name.clone()).collect();
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether the pipeline has stages and all of them were told to stop. Returns `None` if any stage was
    /// never started, and so has no stopper.
    pub(super) fn are_all_told_to_stop(&self) -> Option<bool> {
        if self.stages.is_empty() {
            return Some(false);
        }
        let mut are_all_stopped = true;
        for stage in &self.stages {
            let run = lock(&stage.last_run);
            let stopper = run.stopper.as_ref()?;
            are_all_stopped &= stopper.is_stopped();
        }
        Some(are_all_stopped)
    }

    /// Returns each stage's status as its supervisor reports it, in the order of `self.stages`.
    pub(super) fn supervisor_statuses(&self, stream: &Stream) -> Vec<Status> {
        let progress = |stage: &Stage| Arc::clone(&lock(&stage.last_run).progress);
        self.stages.iter().map(|stage| progress(stage).status(stream)).collect()
    }

    /// Returns each stage's status for the API.
    pub(super) fn status(&self, stream: &Stream) -> Vec<StageStatus> {
        let statuses = self.supervisor_statuses(stream);
        let consumers = stream.consumers();
        let committed = stream.committed().unsigned_abs();
        let position_of = |name: &String| {
            let consumer = consumers.iter().find(|consumer| consumer.name == *name);
            consumer.map_or(0, |consumer| consumer.position.unsigned_abs())
        };
        let api_status = |(stage, status): (&Stage, Status)| {
            // A stage may read up to the position of its slowest upstream stage. `after` can also name the
            // journal, which has no position. A stage that follows only the journal may read up to
            // `committed`.
            let upstream_stages = stage.after.iter().filter(|name| *name != JOURNAL);
            let readable_end = upstream_stages.map(position_of).min().unwrap_or(committed);
            let Counts { passed, filtered, rejected, dead, expired, uncounted, .. } = status.counts;
            build!(StageStatus {
                name: status.name,
                kind: stage.kind.clone(),
                position: status.position,
                counts: build!(StageCounts { passed, filtered, rejected, dead, expired, uncounted }),
                lag: committed.saturating_sub(status.position),
                waiting: readable_end.saturating_sub(status.position),
                handled: status.handled,
                withheld: status.withheld,
                failed: status.dead,
                last_error: status.last_error,
                latency: status.last_latency.map(|time| time.as_secs_f64()),
                busy_for: status.busy_for.map(|time| time.as_secs_f64()),
            })
        };
        self.stages.iter().zip(statuses).map(api_status).collect()
    }
}
