//! Starts a pipeline that was built at run time.

use std::collections::BTreeMap;
use std::fmt;

use disruptor_topology::Topology;

use super::erased::AnyWait;
use super::handlers::Handlers;
use super::launch::launch;
use super::memory::{Dynamic, Gates};
use super::pollers::{Pollers, poller};
use super::registry::{Joined, State};
use super::stage::{Role, Stage};
use super::stages::Stages;
use super::{DynamicProducer, One};
use crate::error::SpawnError;
use crate::memory::Memory;
use crate::monitor::Monitor;
use crate::pipeline::spawn;
use crate::placement::SystemSettings;
use crate::producer::{Overflow, Producer};
use crate::publication::Publication;
use crate::run_plan::{RunPlan, Warning};
use crate::running::Running;
use crate::stage::launch::Launch;
use crate::sync::Arc;

/// A pipeline that [`Builder::build`](super::Builder::build) has checked, and that hasn't started. Start it
/// with [`spawn`](Self::spawn).
#[must_use = "a pipeline does nothing before you call `spawn`"]
pub struct Built<E, P = One> {
    pub(super) memory: Arc<Dynamic<E, P>>,
    pub(super) stages: Vec<(Stage<E>, Joined)>,
    pub(super) wait: AnyWait,
    pub(super) producer_wait: AnyWait,
    pub(super) overflow: Overflow,
    pub(super) settings: SystemSettings,
    /// The number of bytes on huge pages, if they were requested, and warnings about them.
    pub(super) pages: (Option<usize>, Vec<Warning>),
}

/// What `spawn_with_pollers` returns: the producer, the running pipeline and the pollers.
type WithPollers<E, P> = (DynamicProducer<E, P>, Running<Handlers>, Pollers<E, P>);

impl<E: Send + Sync + 'static, P: Publication + 'static> Built<E, P> {
    /// Returns the stages and their order. Draw them with `{}`, `to_mermaid()` or `to_dot()`. Each distinct
    /// topology that this method returns stays allocated for the life of the process.
    #[must_use]
    pub fn topology(&self) -> &'static Topology {
        self.memory.cold().control.stage_list.topology()
    }

    /// Returns a handle that adds and removes stages while the pipeline runs.
    #[must_use]
    pub fn stages(&self) -> Stages<E, P> {
        Stages::new(Arc::clone(&self.memory), self.wait.clone(), self.settings.stack_size)
    }

    /// Returns a handle that monitors the pipeline, and that can stop it from another thread.
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        let memory: Arc<Dynamic<E, P>> = Arc::clone(&self.memory);
        Monitor::new(memory)
    }

    /// Starts each stage on its own thread, and returns the producer and the running pipeline. When it
    /// returns, all threads are running and pinned.
    ///
    /// # Errors
    /// [`SpawnError`], in which case no thread is left running. [`SpawnError::Pollers`] if the pipeline has
    /// pollers: start it with [`spawn_with_pollers`](Self::spawn_with_pollers).
    pub fn spawn(self) -> Result<(DynamicProducer<E, P>, Running<Handlers>), SpawnError> {
        let pollers = self.stages.iter().filter(|(stage, _)| matches!(stage.role, Role::Poller(_)));
        let stages: Vec<_> = pollers.map(|(stage, _)| stage.name.clone()).collect();
        if !stages.is_empty() {
            return Err(SpawnError::Pollers { stages });
        }
        let (producer, running, _) = self.spawn_with_pollers()?;
        Ok((producer, running))
    }

    /// Like [`spawn`](Self::spawn), but also returns the pollers. Bind all three values in one `let`, so that
    /// any pollers you haven't moved elsewhere are dropped before the `Running`. Otherwise the `Running`
    /// would wait for them.
    ///
    /// # Errors
    /// [`SpawnError`], in which case no thread is left running.
    pub fn spawn_with_pollers(self) -> Result<WithPollers<E, P>, SpawnError> {
        let Self { memory, stages, wait, producer_wait, overflow, settings, pages } = self;
        // SAFETY: the gates are the stages for which no other stage waits; `add_gates` and the functions that
        // change the gates ensure this. This is the only producer that isn't a clone.
        let producer = unsafe { Producer::new(Arc::clone(&memory), Gates::default(), producer_wait) };
        let producer = producer.with_overflow(overflow);
        let mut plan = Launch::new(Arc::clone(&memory));
        let mut pollers = Pollers(BTreeMap::new());
        let mut ids = Vec::new();
        for (stage, joined) in stages {
            if let Role::Poller(on_drop) = stage.role {
                let wait = stage.wait.map_or(wait.clone(), |own| own.in_pipeline(memory.wakes()));
                // SAFETY: the registry gives each word to one stage only, with the words that the stage waits
                // for.
                let poller = unsafe { poller(Arc::clone(&memory), &joined, wait, on_drop) };
                pollers.0.insert(stage.name, poller);
            } else {
                ids.push((joined.id, launch(&mut plan, stage, &joined, &wait)));
            }
        }
        let (huge_bytes, mut warnings) = pages;
        let tasks = plan.into_tasks(&settings, &mut warnings)?;
        let plan = RunPlan::new(&*memory, &tasks, huge_bytes, warnings);
        let (threads, started) = spawn(&*memory, tasks, plan);
        {
            let mut registry = memory.registry();
            for (id, handlers) in ids {
                if let Some(member) = registry.member(id) {
                    (member.handlers, member.state) = (handlers, State::Live);
                }
            }
            registry.started = started.is_ok();
        }
        let collect = Arc::clone(&memory);
        let running = Running::new(memory, threads, Box::new(move || Handlers::collect(&*collect)));
        if let Err(error) = started {
            drop(pollers);
            drop(producer);
            drop(running);
            return Err(error);
        }
        Ok((producer, running, pollers))
    }
}

impl<E, P> fmt::Debug for Built<E, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Built").field("stages", &self.stages).finish_non_exhaustive()
    }
}
