//! Adds and removes stages while the pipeline runs.

use std::fmt;
use std::time::Duration;

use disruptor_topology::Topology;
use thiserror::Error;

use super::One;
use super::erased::AnyWait;
use super::handlers::Handlers;
use super::joining::Joining;
use super::launch::launch;
use super::memory::Dynamic;
use super::new_stage::new_stage;
use super::pollers::{Poller, poller};
use super::problem::{self, Problem};
use super::registry::{Joined, State};
use super::stage::{Role, Stage};
use crate::Sequence;
use crate::control;
use crate::error::{Closed, SpawnError};
use crate::memory::end::Entering;
use crate::memory::{AnyMemory, Memory, wake_all};
use crate::pipeline::start;
use crate::placement::SystemSettings;
use crate::poller::OnDrop;
use crate::progress::END;
use crate::publication::Publication;
use crate::run_plan::RunPlan;
use crate::self_publish::is_own_thread;
use crate::stage::launch::Launch;
use crate::sync::{Arc, Mutex, Ordering, lock};

/// Adds stages to a running pipeline, and removes them. Get it from [`Built::stages`](super::Built::stages)
/// before you start the pipeline. It is cheap to clone, and may outlive the pipeline.
///
/// An added stage receives every event from its starting sequence on, in order and exactly once. The other
/// stages lose no events and keep running. Adding or removing a stage blocks a producer only if the producer
/// needs free slots at that moment.
pub struct Stages<E, P = One> {
    memory: Arc<Dynamic<E, P>>,
    /// The default wait strategy for stages. It is protected by a lock, because a wait strategy doesn't have
    /// to be `Sync`.
    wait: Arc<Mutex<AnyWait>>,
    /// The stack size of each thread in bytes, if it was set.
    stack_size: Option<usize>,
}

/// Why a stage wasn't added. The pipeline hasn't changed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum AddError {
    /// The pipeline hasn't started.
    #[error("the pipeline is not running: start it with `spawn` first, or add the stage to the builder")]
    NotRunning,
    /// The pipeline accepts no more events.
    #[error(transparent)]
    Closed(#[from] Closed),
    /// The stage conflicts with the current stages. The value lists all reasons.
    #[error("the stage cannot be added{}", list(.0))]
    Refused(Vec<Problem>),
    /// The stage's thread couldn't start.
    #[error(transparent)]
    Spawn(#[from] SpawnError),
}

fn list(problems: &[Problem]) -> String {
    problems.iter().map(|problem| format!("\n{problem}")).collect()
}

/// Why a stage wasn't removed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RemoveError {
    /// There is no stage with this name.
    #[error("there is no stage `{name}`; the stages are {}", known.join(", "))]
    Unknown {
        /// The requested name.
        name: String,
        /// The names of the current stages.
        known: Vec<&'static str>,
    },
    /// Other stages wait for this one.
    #[error("`{stage}` cannot be removed while other stages wait for it: first remove {}", by.join(", "))]
    WaitedOn {
        /// The stage's name.
        stage: &'static str,
        /// The stages that wait for it.
        by: Vec<&'static str>,
    },
    /// This is the only stage. Without it, nothing would handle the events.
    #[error("`{stage}` is the only stage: add another one first, or drain the pipeline")]
    Last {
        /// The stage's name.
        stage: &'static str,
    },
    /// The stage is a poller. Drop the poller to remove it.
    #[error("`{stage}` is a poller: drop the poller to remove it")]
    Poller {
        /// The poller's name.
        stage: &'static str,
    },
    /// `remove` was called from a stage of this pipeline. This isn't allowed, because two stages could
    /// deadlock by removing each other.
    #[error("a stage cannot remove stages of its own pipeline: call `remove` on another thread")]
    OwnThread,
    /// The pipeline has ended, and its handlers are collected.
    #[error(transparent)]
    Closed(#[from] Closed),
    /// The stage is still handling a batch. It stops after that batch, and then no longer blocks the
    /// producers. Call `remove` again to get its handler.
    #[error(
        "`{stage}` is still handling a batch after {waited:?}, and will stop after that batch: call `remove` \
         again to get its handler"
    )]
    Overdue {
        /// The stage's name.
        stage: &'static str,
        /// How long the call waited.
        waited: Duration,
    },
}

impl<E: Send + Sync + 'static, P: Publication + 'static> Stages<E, P> {
    pub(super) fn new(memory: Arc<Dynamic<E, P>>, wait: AnyWait, stack_size: Option<usize>) -> Self {
        Self { memory, wait: Arc::new(Mutex::new(wait)), stack_size }
    }

    /// Adds a stage that waits for the producers. Returns the sequence of the first event that the stage
    /// receives, which is the lowest unpublished sequence.
    pub fn add(&self, stage: Stage<E>) -> Result<Sequence, AddError> {
        self.add_after([""; 0], stage)
    }

    /// Adds a stage that waits for the stages with these names. Returns the sequence of the first event that
    /// it gets.
    pub fn add_after<N: Into<String>>(
        &self,
        after: impl IntoIterator<Item = N>,
        stage: Stage<E>,
    ) -> Result<Sequence, AddError> {
        if let Role::Poller(_) = stage.role {
            return Err(AddError::Refused(vec![problem::poller_as_stage(&stage.name)]));
        }
        // Clone the wait strategy before adding the stage, because cloning runs user code.
        let wait = lock(&self.wait).clone();
        // Until the new threads have started, this guard keeps the pipeline from ending and dropping the
        // events in its ring.
        let _entering = self.enter()?;
        let (joined, from) = self.join(after, &stage)?;
        // The code below runs the user's code, which may panic.
        let joining = Joining { memory: &self.memory, joined: &joined };
        let mut plan = Launch::new(Arc::clone(&self.memory));
        let handlers = launch(&mut plan, stage, &joined, &wait);
        let control = &self.memory.cold().control;
        let settings = SystemSettings { stack_size: self.stack_size, ..SystemSettings::default() };
        let mut warnings = Vec::new();
        let tasks = plan.into_tasks(&settings, &mut warnings)?;
        let plan = RunPlan::new(&*self.memory, &tasks, None, warnings);
        start(&*self.memory, tasks, plan, &mut |thread, body| {
            control.keep_thread(joined.id, thread.spawn(body)?);
            Ok(())
        })?;
        // The threads have started, so the stage stays.
        std::mem::forget(joining);
        if let Some(member) = self.memory.registry().member(joined.id) {
            (member.handlers, member.state) = (handlers, State::Live);
        }
        Ok(from)
    }

    /// Adds a poller that waits for the producers. Drive it on your own thread.
    pub fn poller(&self, name: impl Into<String>, on_drop: OnDrop) -> Result<Poller<E, P>, AddError> {
        self.poller_after([""; 0], name, on_drop)
    }

    /// Adds a poller that waits for the stages with these names.
    pub fn poller_after<N: Into<String>>(
        &self,
        after: impl IntoIterator<Item = N>,
        name: impl Into<String>,
        on_drop: OnDrop,
    ) -> Result<Poller<E, P>, AddError> {
        let stage = Stage::poller(name, on_drop);
        // Cloned first, as in `add_after`.
        let wait = lock(&self.wait).clone();
        let _entering = self.enter()?;
        let (joined, _) = self.join(after, &stage)?;
        // SAFETY: the registry gives each word to one stage only, with the words that the stage waits for.
        Ok(unsafe { poller(Arc::clone(&self.memory), &joined, wait, on_drop) })
    }

    /// Keeps the events of a running pipeline alive while a stage is being added. Fails if the pipeline has
    /// ended.
    fn enter(&self) -> Result<Entering<'_, Dynamic<E, P>>, Closed> {
        Entering::new(&*self.memory).ok_or_else(|| self.memory.cold().control.closed())
    }

    /// Adds a stage to the registry and the gates. Returns the first sequence that it gets.
    fn join<N: Into<String>>(
        &self,
        after: impl IntoIterator<Item = N>,
        stage: &Stage<E>,
    ) -> Result<(Joined, Sequence), AddError> {
        let after: Vec<String> = after.into_iter().map(Into::into).collect();
        let control = &self.memory.cold().control;
        let mut registry = self.memory.registry();
        if registry.closed || control.state() != control::State::Open {
            drop(registry);
            return Err(control.closed().into());
        }
        if !registry.started {
            return Err(AddError::NotRunning);
        }
        let joined = registry
            .join(&[new_stage(stage, &after)], &[])
            .map_err(AddError::Refused)?
            .pop()
            .expect("one stage was added");
        // Keep the new stage's upstream stages as gates too. They may be behind the sequence at which the new
        // stage starts, so the new gate alone wouldn't protect their events.
        let from = self.memory.add_gates(&joined.words, &joined.words);
        Ok((joined, from))
    }

    /// Removes a stage that no other stage waits for. The stage ends after its current batch, and leaves
    /// later events unhandled. Returns its handler.
    pub fn remove(&self, name: &str) -> Result<Handlers, RemoveError> {
        self.remove_by(name, None)
    }

    /// Like [`remove`](Self::remove), but waits no longer than `limit`.
    ///
    /// # Errors
    /// [`RemoveError`]. After [`RemoveError::Overdue`], the stage still ends when it has handled its batch.
    pub fn remove_within(&self, limit: Duration, name: &str) -> Result<Handlers, RemoveError> {
        self.remove_by(name, Some(limit))
    }

    fn remove_by(&self, name: &str, limit: Option<Duration>) -> Result<Handlers, RemoveError> {
        let control = &self.memory.cold().control;
        if is_own_thread(&*self.memory) {
            return Err(RemoveError::OwnThread);
        }
        let Leaving { id, stage, words, starts } = self.ask_to_leave(name)?;
        wake_all(&*self.memory);
        if !control.wait_for(&starts, limit) {
            return Err(RemoveError::Overdue { stage, waited: limit.unwrap_or_default() });
        }
        words.iter().for_each(|word| self.memory.detach(id, *word));
        let labels: Vec<_> = words.iter().map(|word| control.stage_list.label(*word)).collect();
        let mut registry = self.memory.registry();
        if registry.closed {
            drop(registry);
            return Err(control.closed().into());
        }
        let Some((member, words)) = registry.leave(id) else {
            // Another thread has removed the stage in the meantime.
            let known = registry.members.iter().map(|member| member.name).collect();
            return Err(RemoveError::Unknown { name: name.to_owned(), known });
        };
        self.memory.reuse(&mut registry, words);
        drop(registry);
        labels.iter().for_each(|label| control.leave_plan(label));
        let threads = control.threads_of(id);
        if limit.is_none() {
            // Join the threads only if there is no timeout. The threads may still be running destructors,
            // which could take longer than the timeout.
            threads.into_iter().for_each(|thread| drop(thread.join()));
        }
        Ok(Handlers::of(&mut [member]))
    }

    /// Tells a stage to end after its current batch.
    fn ask_to_leave(&self, name: &str) -> Result<Leaving, RemoveError> {
        let mut registry = self.memory.registry();
        if registry.closed {
            drop(registry);
            return Err(self.memory.cold().control.closed().into());
        }
        let Some(member) =
            registry.members.iter().find(|member| member.name == name && member.state != State::Starting)
        else {
            let known = registry.members.iter().map(|member| member.name).collect();
            return Err(RemoveError::Unknown { name: name.to_owned(), known });
        };
        let (id, stage, words) = (member.id, member.name, member.words.clone());
        let leaves = member.state == State::Leaving;
        if member.poller {
            return Err(RemoveError::Poller { stage });
        }
        let by: Vec<_> = registry
            .members
            .iter()
            .filter(|other| other.after.contains(&id))
            .map(|other| other.name)
            .collect();
        if !by.is_empty() {
            return Err(RemoveError::WaitedOn { stage, by });
        }
        // At least one other stage must remain. Stages that are still starting don't count, because they may
        // fail to start. Removing a stage that is already being removed is always allowed.
        let mut others = registry.members.iter().filter(|member| member.id != id);
        if !leaves && !others.any(|other| other.state == State::Live) {
            return Err(RemoveError::Last { stage });
        }
        let upstreams = registry.upstreams(id);
        if let Some(member) = registry.member(id) {
            member.state = State::Leaving;
        }
        for &word in &words {
            self.memory.mark_leaving(word);
            // Acquire: pairs with the Release store of the stage's end flag. A running stage replaces its own
            // gate when it sees `leaving`. A stage that has already ended can't, so replace its gate here.
            if self.memory.stage(word).word.load(Ordering::Acquire) & END != 0 {
                self.memory.replace_gate(word, &upstreams, || ());
            }
            // Relaxed: the stage polls this flag repeatedly. The caller wakes parked stages afterwards.
            self.memory.removal(word).leaving.store(true, Ordering::Relaxed);
        }
        // Look up which threads currently use these words. Do it while the registry is locked, so that the
        // words can't be reassigned to another stage in the meantime.
        let starts = self.memory.cold().control.starts(&words);
        Ok(Leaving { id, stage, words, starts })
    }

    /// Returns the current stages and their order; see [`Built::topology`](super::Built::topology).
    #[must_use]
    pub fn topology(&self) -> &'static Topology {
        self.memory.cold().control.stage_list.topology()
    }
}

/// A stage whose removal has been requested.
struct Leaving {
    id: u64,
    stage: &'static str,
    words: Vec<usize>,
    /// The progress word and the launch number of each of the stage's threads. The launch number identifies a
    /// thread even if its word is later reused by another stage.
    starts: Vec<(usize, u64)>,
}

impl<E: Send + Sync, P: Publication> Dynamic<E, P> {
    /// Once a removed stage has ended, replaces its gate with the words of its upstream stages. Does nothing
    /// if the stage isn't being removed, or if the gate is already replaced.
    pub(super) fn detach(&self, id: u64, word: usize) {
        {
            let mut registry = self.registry();
            if registry.member(id).is_none_or(|member| member.state != State::Leaving) {
                return;
            }
            self.replace_gate(word, &registry.upstreams(id), || ());
        }
        // Producers may be parked at the old gates.
        wake_all(self);
    }

    /// Resets words that no stage reads any more, and makes them available to new stages.
    pub(super) fn reuse(&self, registry: &mut super::Registry, words: Vec<usize>) {
        // Relaxed: the registry is locked, and no thread reads the word.
        for &word in &words {
            let removal = self.removal(word);
            removal.leaving.store(false, Ordering::Relaxed);
            *lock(&removal.forward) = None;
            self.stage(word).reset();
            self.local(word).withheld.clear();
            self.local(word).latency.clear();
        }
        registry.free.extend(words);
    }
}

impl<E, P> Clone for Stages<E, P> {
    fn clone(&self) -> Self {
        Self { memory: Arc::clone(&self.memory), wait: Arc::clone(&self.wait), stack_size: self.stack_size }
    }
}

impl<E, P> fmt::Debug for Stages<E, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stages").finish_non_exhaustive()
    }
}
