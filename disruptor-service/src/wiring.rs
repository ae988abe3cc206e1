//! Connects the stages of a declaration to one run of a service.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_pipeline::producers::{Producer, ProducerTypes};
use disruptor_pipeline::{Batch, HandlerResult, JoinError, Monitor, Running, SpawnError};

use crate::collector::{Collector, Setup};
use crate::config::Config;
use crate::context::Context;
use crate::decisions::Decisions;
use crate::declaration::Declaration;
use crate::failure::{Failure, FailureKind};
use crate::places::Places;
use crate::ports::Ports;
use crate::slot::Slot;
use crate::snapshot::Saved;
use crate::stages::{Effect, Plain, Stateful};
use crate::state::State;

type Launch<D> = dyn Fn(&mut Wiring<D>) -> Result<Launched<D>, Failure> + Send;
type MakeInline<D> = dyn Fn(&mut Wiring<D>) -> Result<Inline<D>, Failure> + Send;

/// Creates the stages of a declaration from fresh clones of the user's handlers.
pub struct Recipe<D: Declaration> {
    pub(crate) launch: Box<Launch<D>>,
    inline: Box<MakeInline<D>>,
    pub(crate) places: Places,
}

impl<D: Declaration> Recipe<D> {
    /// `launch` starts the stages on their threads. `inline` creates the same stages for one thread.
    pub fn new(
        launch: impl Fn(&mut Wiring<D>) -> Result<Launched<D>, Failure> + Send + 'static,
        inline: impl Fn(&mut Wiring<D>) -> Result<Inline<D>, Failure> + Send + 'static,
        places: Places,
    ) -> Self {
        Self { launch: Box::new(launch), inline: Box::new(inline), places }
    }

    /// Creates the stages for one thread.
    pub(crate) fn inline(&self, wiring: &mut Wiring<D>) -> Result<Inline<D>, Failure> {
        (self.inline)(wiring)
    }
}

/// Creates the wrappers of a run's stages.
pub struct Wiring<D: Declaration> {
    pub(crate) ports: Arc<Ports>,
    /// The first sequence that the run reads.
    pub(crate) first: i64,
    /// The states in the snapshot, or `None` if the run replays the whole log.
    pub(crate) states: Option<Vec<Saved>>,
    /// The stages that may be missing from the snapshot.
    pub(crate) new_stages: Vec<String>,
    pub(crate) decisions: Decisions,
    pub(crate) max_output_bytes: usize,
    pub(crate) collector: Option<Setup<D::Reply>>,
    /// The stages that other processes run.
    pub(crate) elsewhere: Vec<usize>,
    /// This process's part, if the run has several processes.
    #[cfg(all(feature = "processes", target_os = "linux"))]
    pub(crate) role: Option<crate::link::Role>,
}

impl<D: Declaration> Wiring<D> {
    pub(crate) fn new(
        ports: Arc<Ports>,
        first: i64,
        states: Option<Vec<Saved>>,
        config: &Config,
        decisions: Decisions,
        max_output_bytes: usize,
    ) -> Self {
        crate::abort::install_hook();
        let new_stages = config.new_stages.clone();
        Self {
            ports,
            first,
            states,
            new_stages,
            decisions,
            max_output_bytes,
            collector: None,
            elsewhere: Vec::new(),
            #[cfg(all(feature = "processes", target_os = "linux"))]
            role: None,
        }
    }

    /// Returns true if some stages run in other processes.
    #[cfg(all(feature = "processes", target_os = "linux"))]
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.role.is_some()
    }

    /// Creates the wrapper of a plain stage. `stage` is an index into [`Declaration::STAGES`].
    pub fn plain(&mut self, stage: usize) -> Plain {
        let name = D::STAGES[stage].name;
        Plain { name, guard: self.ports.signals.guard(name), ports: Arc::clone(&self.ports) }
    }

    /// Creates a worker of a stage with state, and loads the worker's part of the snapshot.
    pub fn state<S: State>(&mut self, stage: usize, worker: usize, state: S) -> Result<Stateful<S>, Failure> {
        let (name, workers) = (D::STAGES[stage].name, D::STAGES[stage].workers);
        let is_saved = self.states.iter().flatten().any(|saved| saved.stage == name);
        let is_new = !is_saved && self.new_stages.iter().any(|new| new == name);
        let first = self.decisions.new_stages.get(name).copied().unwrap_or(if is_new { i64::MAX } else { 0 });
        let mut stateful = Stateful {
            name,
            guard: self.ports.signals.guard(name),
            first,
            initial: Arc::new(Mutex::new(state.clone())),
            state,
            context: Context::new(name, worker, workers, self.max_output_bytes),
            ports: Arc::clone(&self.ports),
            port: self.ports.worker(stage, worker),
            skips: self.decisions.of_stage(name),
        };
        let Some(states) = &mut self.states else { return Ok(stateful) };
        let mut saved: Vec<_> = states.iter_mut().filter(|saved| saved.stage == name).collect();
        let reason = match saved.len() {
            0 if first > 0 && first >= self.first => return Ok(stateful),
            0 => "the snapshot has no state for this stage; `new_stage` lets a new stage start empty"
                .to_owned(),
            found if found != workers => {
                format!("the snapshot has {found} workers, and this build has {workers}")
            }
            _ => match stateful.restore(&std::mem::take(&mut saved[worker].bytes)) {
                Ok(()) => return Ok(stateful),
                Err(reason) => format!("the snapshot can't be loaded: {reason}"),
            },
        };
        Err(Failure::new(FailureKind::Snapshot, reason).at(self.first).in_stage(name))
    }

    /// Creates the wrapper of a stage with an effect.
    pub fn effect(&mut self, stage: usize, takes_end_of_batch: bool) -> Effect {
        let name = D::STAGES[stage].name;
        let port = self.ports.effects.iter().position(|port| port.stage == stage);
        Effect {
            name,
            guard: self.ports.signals.guard(name),
            ports: Arc::clone(&self.ports),
            port: port.expect("the declaration lists this effect"),
            next: self.first,
            works_in_batches: takes_end_of_batch,
            is_in_batch: false,
            leads: false,
            skips: self.decisions.of_stage(name),
        }
    }

    /// Creates the last stage.
    ///
    /// # Panics
    /// Panics if the run already has a collector.
    pub fn collector(&mut self) -> Collector<D> {
        Collector::new(self.collector.take().expect("a ring has one collector"), Arc::clone(&self.ports))
    }
}

/// The producer of a service's ring. The feeder makes one dynamic call for each batch.
pub(crate) trait Feed<E>: Send {
    /// Returns false if the ring is closed.
    fn publish(&mut self, count: usize, fill: &mut dyn FnMut(Batch<'_, Slot<E>>)) -> bool;
}

impl<E, T: ProducerTypes<Event = Slot<E>>> Feed<E> for Producer<T>
where
    Self: Send,
{
    fn publish(&mut self, count: usize, fill: &mut dyn FnMut(Batch<'_, Slot<E>>)) -> bool {
        self.publish_batch(count, fill).is_ok()
    }
}

/// A running ring.
pub struct Launched<D: Declaration> {
    pub(crate) feed: Box<dyn Feed<D::Event>>,
    pub(crate) monitor: Monitor,
    /// Waits for the stages to finish, and drops them. After the timeout, it halts the stages instead.
    pub(crate) join: Box<dyn FnOnce(Duration)>,
}

impl<D: Declaration> Launched<D> {
    /// Takes the result of `Pipeline::spawn`.
    pub fn new<T, H>(spawned: Result<(Producer<T>, Running<H>), SpawnError>) -> Result<Self, Failure>
    where
        T: ProducerTypes<Event = Slot<D::Event>> + 'static,
        Producer<T>: Send,
        H: 'static,
    {
        let (producer, running) = spawned.map_err(Failure::storage)?;
        let monitor = running.monitor();
        let join = Box::new(move |timeout| {
            // Ignore stage failures here, because the monitor reports them. If a handler never returns, its
            // thread is abandoned.
            if let Err(JoinError::Overdue(overdue)) = running.may_be_idle().drain_within(timeout) {
                drop(overdue.running.halt_within(timeout));
            }
        });
        Ok(Self { feed: Box::new(producer), monitor, join })
    }
}

/// Runs a slot through all stages.
type Handle<E> = dyn FnMut(&mut Slot<E>) -> HandlerResult;

/// The stages of a declaration in topological order, for one thread. There is no collector.
#[non_exhaustive]
pub struct Inline<D: Declaration> {
    /// Creates the event of a slot.
    pub event: Box<dyn FnMut() -> D::Event>,
    /// Runs a slot through all stages.
    pub handle: Box<Handle<D::Event>>,
}

impl<D: Declaration> Inline<D> {
    /// Creates the inline stages from the two functions.
    pub fn new(
        event: impl FnMut() -> D::Event + 'static,
        handle: impl FnMut(&mut Slot<D::Event>) -> HandlerResult + 'static,
    ) -> Self {
        Self { event: Box::new(event), handle: Box::new(handle) }
    }
}
