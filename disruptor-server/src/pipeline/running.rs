//! The threads of a pipeline's stages: starts, stops and describes them.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_engine::{BoxError, Event, Start, Stopper, Stream};

use super::definition::Definition;
use super::exec::Exec;
use super::file::{self, Files};
use super::flow::{JOURNAL, REPLICATE};
use super::nats::Nats;
use super::own::Own;
use super::pure::Pure;
use super::route::Route;
use super::stage::StageDefinition;
use super::topology::kind;
use super::view::View;
use super::webhook::Webhook;
use super::worker::{Latency, Progress, Recipe, Worker};
use super::{Plan, StageKinds, StageStatus, Verdict};

/// How often an own stage can fail for an event.
const ATTEMPTS: u32 = 5;

/// The longest pause between two attempts of a stage that doesn't say otherwise.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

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
    pub(super) fn new(directory: &Path, definition: &Definition, plan: &Plan, kinds: &StageKinds) -> Self {
        let stage = |name: &str| Stage {
            name: name.to_owned(),
            kind: kind(definition, name),
            after: plan.flow.after(name).map(str::to_owned).collect(),
            recipe: recipe(directory, definition, plan, kinds, name),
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
            StageStatus {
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
            }
        };
        self.stages.iter().map(status).collect()
    }

    /// Returns how long each stage's events have taken since the last call, in the order of the stages.
    pub(super) fn take_latencies(&self) -> Vec<Option<Latency>> {
        let take = |stage: &Stage| stage.running().as_ref()?.progress.take_latency();
        self.stages.iter().map(take).collect()
    }
}

/// Returns how a stage is created. The definition was checked before.
fn recipe(directory: &Path, definition: &Definition, plan: &Plan, kinds: &StageKinds, name: &str) -> Recipe {
    let plain = |make| Recipe { make, attempts: ATTEMPTS, longest_pause: LONGEST_PAUSE };
    let source = format!("{}/{name}", definition.name);
    let kinds = kinds.clone();
    match definition.stages.get(name) {
        Some(StageDefinition::Filter(_) | StageDefinition::Map(_)) => {
            let itself = View::new(plan.pure.get(name).cloned().into_iter().collect());
            plain(Arc::new(move || Ok(Box::new(Pure::new(itself.clone())))))
        }
        Some(StageDefinition::Route(_)) if !kinds.is_trial => {
            let router = plan.routers[name].clone();
            plain(Arc::new(move || Ok(Box::new(Route::new(router.clone(), &kinds, source.clone())))))
        }
        Some(stage) if kinds.is_trial && !matches!(stage, StageDefinition::Own(_)) => {
            plain(Arc::new(|| Ok(Box::new(Own(Box::new(pass))))))
        }
        Some(StageDefinition::File(stage)) => {
            let (place, stage) = (file::place(directory, name, stage), stage.clone());
            plain(Arc::new(move || Ok(Box::new(Files::open(place.clone(), &stage)?))))
        }
        Some(StageDefinition::Http(stage)) => {
            let definition = stage.clone();
            Recipe {
                make: Arc::new(move || Ok(Box::new(Webhook::new(&definition, &kinds)))),
                attempts: stage.attempts,
                longest_pause: stage.longest_pause.0,
            }
        }
        Some(StageDefinition::Nats(stage)) => {
            let stage = stage.clone();
            plain(Arc::new(move || Ok(Box::new(Nats::new(stage.clone(), kinds.clone(), source.clone())?))))
        }
        Some(StageDefinition::Exec(stage)) => {
            let definition = stage.clone();
            Recipe {
                make: Arc::new(move || Ok(Box::new(Exec::new(definition.clone(), &kinds, source.clone())))),
                attempts: stage.attempts,
                longest_pause: LONGEST_PAUSE,
            }
        }
        other => {
            let kind = if let Some(StageDefinition::Own(kind)) = other { kind } else { name };
            let make = Arc::clone(kinds.own(kind).expect("the definition was checked"));
            plain(Arc::new(move || Ok(Box::new(Own(make())))))
        }
    }
}

/// Lets every event pass, in place of a stage that would do something with it.
fn pass(_: &Event<'_>) -> Result<Verdict, BoxError> {
    Ok(Verdict::Pass)
}
