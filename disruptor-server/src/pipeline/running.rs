//! The threads of a pipeline's stages: starts, stops and describes them.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, StageStatus, build};
use disruptor_engine::{Start, Stopper, Stream};

use super::flow::{JOURNAL, REPLICATE};
use super::worker::{Latency, Progress, Worker};
use super::{Plan, StageKinds};
use crate::stages::handler::Recipe;
use crate::stages::view::View;
use crate::stages::{self, Context};

/// The time between two looks at stages that are stopping.
const LOOK: Duration = Duration::from_millis(2);

/// All stages of a pipeline.
#[derive(Debug)]
pub(super) struct Stages {
    stages: Vec<Stage>,
}

#[derive(Debug)]
struct Stage {
    name: String,
    kind: String,
    /// The stages that it waits for directly.
    after: Vec<String>,
    recipe: Recipe,
    /// The filters and maps before the stage.
    view: View,
    running: Mutex<Option<Running>>,
}

/// A stage that was started.
#[derive(Debug)]
struct Running {
    stopper: Stopper,
    progress: Arc<Progress>,
}

impl Stage {
    fn running(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the stage, unless it runs. One that is stuck goes on when it can.
    fn start(&self, stream: &Stream) -> Result<(), String> {
        let mut running = self.running();
        if let Some(running) = &*running {
            let has_ended = running.progress.has_ended();
            if !*has_ended {
                running.stopper.resume();
                return Ok(());
            }
        }
        let consumer = stream.named(&self.name, Start::First).map_err(|error| error.to_string())?;
        let (stopper, progress) = (consumer.stopper(), Arc::new(Progress::default()));
        let worker = Worker::new(self.recipe.clone(), consumer, self.view.clone(), Arc::clone(&progress));
        let thread = thread::Builder::new().name(self.name.clone());
        thread.spawn(move || worker.run()).map_err(|error| error.to_string())?;
        *running = Some(Running { stopper, progress });
        Ok(())
    }

    fn is_busy(&self) -> bool {
        self.running().as_ref().is_some_and(|running| !*running.progress.has_ended())
    }
}

impl Stages {
    pub(super) fn new(
        directory: &Path,
        definition: &Definition,
        plan: &Plan,
        kinds: &StageKinds,
        stream: &Stream,
    ) -> Self {
        let stage = |name: &str| Stage {
            name: name.to_owned(),
            kind: stages::kind_name(definition, name).to_owned(),
            after: plan.flow.after(name).map(str::to_owned).collect(),
            recipe: stages::build(&Context {
                environment: &kinds.stages,
                definition,
                stream,
                directory,
                name,
                pure: plan.pure.get(name),
            }),
            view: plan.view(name, false),
            running: Mutex::new(None),
        };
        // The cluster runs this one.
        let is_own = |name: &&str| !definition.is_replicated() || *name != REPLICATE;
        Self { stages: plan.flow.names().filter(is_own).map(stage).collect() }
    }

    pub(super) fn start(&self, stream: &Stream) {
        for stage in &self.stages {
            if let Err(error) = stage.start(stream) {
                // The status shows it, and the other stages run.
                let progress = Arc::new(Progress::failed(error));
                let stopper = stream.consumer(Start::Live).stopper();
                *stage.running() = Some(Running { stopper, progress });
            }
        }
    }

    /// Stops all stages, and returns the names of those that are busy after `limit`.
    pub(super) fn stop(&self, limit: Duration) -> Vec<String> {
        for stage in &self.stages {
            if let Some(running) = &*stage.running() {
                running.stopper.stop();
            }
        }
        let deadline = Instant::now() + limit;
        loop {
            let busy: Vec<_> = self.stages.iter().filter(|stage| stage.is_busy()).collect();
            if busy.is_empty() || Instant::now() >= deadline {
                return busy.into_iter().map(|stage| stage.name.clone()).collect();
            }
            thread::sleep(LOOK);
        }
    }

    /// Whether there are stages, and all are told to stop. Returns `None` if they were never started.
    pub(super) fn is_stopped(&self) -> Option<bool> {
        let mut is_stopped = !self.stages.is_empty();
        for stage in &self.stages {
            is_stopped &= stage.running().as_ref()?.stopper.is_stopped();
        }
        Some(is_stopped)
    }

    pub(super) fn status(&self, stream: &Stream) -> Vec<StageStatus> {
        let (committed, consumers) = (stream.committed().unsigned_abs(), stream.consumers());
        let position = |name: &str| {
            let consumer = consumers.iter().find(|consumer| consumer.name == name);
            consumer.map_or(0, |consumer| consumer.position.unsigned_abs())
        };
        let status = |stage: &Stage| {
            let (before, own) = (stage.after.iter().filter(|name| *name != JOURNAL), position(&stage.name));
            let ready = before.map(|name| position(name)).min().unwrap_or(committed);
            let running = stage.running();
            let progress = running.as_ref().map(|running| &running.progress);
            let count = |count: fn(&Progress) -> &std::sync::atomic::AtomicU64| {
                progress.map_or(0, |progress| count(progress).load(Ordering::Relaxed))
            };
            build!(StageStatus {
                name: stage.name.clone(),
                kind: stage.kind.clone(),
                position: own,
                lag: committed.saturating_sub(own),
                waiting: ready.saturating_sub(own),
                handled: count(|progress| &progress.handled),
                withheld: count(|progress| &progress.withheld),
                failed: count(|progress| &progress.failed),
                last_error: progress.and_then(|progress| progress.last_error()),
                latency: progress.and_then(|progress| progress.latency()).map(|time| time.as_secs_f64()),
                busy_for: progress.and_then(|progress| progress.busy_for()).map(|time| time.as_secs_f64()),
            })
        };
        self.stages.iter().map(status).collect()
    }

    /// Returns how long each stage's events have taken since the last call, in the order of the stages.
    pub(super) fn take_latencies(&self) -> Vec<Option<Latency>> {
        let take = |stage: &Stage| stage.running().as_ref()?.progress.take_latency();
        self.stages.iter().map(take).collect()
    }
}
