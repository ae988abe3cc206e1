//! Starts a pipeline in one of several processes.

use std::io;
use std::mem::needs_drop;

use thiserror::Error;

use super::{Pipeline, StageSet, WithPollers, spawn};
use crate::asymmetric;
use crate::barrier::Barrier;
use crate::error::SpawnError;
use crate::member::Member;
use crate::memory::end::stage_ended;
use crate::memory::{Memory, RingMemory, passed_before};
use crate::notes::{Notes, Role};
use crate::producer::{Overflow, Producer};
use crate::progress;
use crate::publication::Publication;
use crate::run_plan::{RunPlan, Warning};
use crate::running::Running;
use crate::segment::{Layout, Segment};
use crate::stage::launch::{Collect, Launch, Task};
use crate::stage::places::{Places, Wanted};
use crate::sync::{Arc, Ordering};
use crate::wait::{self, Wait, Waiters};

impl<S, I, E, P, W, const N: usize, const COUNT: usize> Pipeline<S, I, E, P, W, N, COUNT>
where
    S: StageSet<RingMemory<E, P, N, COUNT>, W> + 'static,
    I: FnMut() -> E,
    E: 'static,
    P: Publication + 'static,
    W: Wait,
{
    /// The layout of the memory that processes share.
    #[doc(hidden)]
    pub const LAYOUT: Layout = RingMemory::<E, P, N, COUNT>::LAYOUT;

    /// Creates the pipeline's memory in a segment, and plans the threads and pollers of this process. Starts
    /// nothing.
    ///
    /// # Safety
    /// The segment was created for this type of pipeline. Events have no pointers, and any event that another
    /// process writes is valid in this process.
    #[doc(hidden)]
    pub unsafe fn place(
        mut self,
        segment: Arc<dyn Segment>,
        wanted: Wanted,
    ) -> Result<Placed<S, I, E, P, W, N, COUNT>, PlaceError> {
        const { assert!(!needs_drop::<E>() && !needs_drop::<P>(), "what processes share has no destructor") };
        // SAFETY: the caller upholds the same contract.
        let memory = unsafe { RingMemory::in_segment(self.ring, Self::TOPOLOGY, &mut self.event, segment)? };
        if self.settings.latency {
            memory.cold().control.measure_latency();
        }
        wait::prepare::<W>();
        asymmetric::register_between_processes();
        let mut plan = Launch::with_places(Arc::clone(&memory), Places::new(wanted));
        // SAFETY: the plan was created for these stages, and is empty.
        let (collect, pollers) = unsafe { self.stages.launch(&mut plan) };
        let places = plan.places();
        let (elsewhere, polled, mut warnings) = (places.elsewhere.clone(), places.polled.clone(), Vec::new());
        let holders = places.holders.clone();
        let mut roles = vec![(None, Role::Thread(<W as Waiters>::WAKE))];
        roles.extend(places.roles.iter().map(|(word, role)| (Some(*word), *role)));
        let Self { event, wait, overflow, settings, .. } = self;
        let tasks = plan.into_tasks(&settings, &mut warnings)?;
        if settings.huge_pages {
            let reason = "the ring is in a file that several processes share".to_owned();
            warnings.push(Warning::HugePagesRefused { reason });
        }
        let plan = RunPlan::new(&*memory, &tasks, None, warnings);
        Ok(Placed {
            memory,
            event,
            wait,
            overflow,
            tasks,
            elsewhere,
            polled,
            holders,
            roles,
            collect,
            pollers,
            plan,
        })
    }
}

/// Why a pipeline can't run in a segment.
#[derive(Debug, Error)]
pub enum PlaceError {
    /// The segment can't be mapped.
    #[error(transparent)]
    Segment(#[from] io::Error),
    /// The stages can't run with this placement.
    #[error(transparent)]
    Spawn(#[from] SpawnError),
}

/// A pipeline in a segment, before it starts in this process.
pub struct Placed<S, I, E, P, W, const N: usize, const COUNT: usize>
where
    S: StageSet<RingMemory<E, P, N, COUNT>, W>,
    P: Publication,
    W: Wait,
{
    memory: Arc<RingMemory<E, P, N, COUNT>>,
    event: I,
    wait: W,
    overflow: Overflow,
    tasks: Vec<Task<'static>>,
    /// The progress words of the stages that run in other processes.
    elsewhere: Vec<usize>,
    /// The progress words of the pollers that this process owns.
    polled: Vec<usize>,
    holders: Vec<(usize, &'static str)>,
    /// The role of each stage, by progress word, and of the producer, as compiled into this process.
    roles: Vec<(Option<usize>, Role)>,
    collect: Collect<'static, S::Handlers>,
    pollers: S::Pollers,
    plan: RunPlan,
}

impl<S, I, E, P, W, const N: usize, const COUNT: usize> Placed<S, I, E, P, W, N, COUNT>
where
    S: StageSet<RingMemory<E, P, N, COUNT>, W> + 'static,
    I: FnMut() -> E,
    E: 'static,
    P: Publication + 'static,
    W: Wait,
{
    /// Returns the progress words of the stages that this process runs on threads.
    pub fn words(&self) -> Vec<usize> {
        self.tasks.iter().flat_map(|task| &task.words).copied().collect()
    }

    /// Returns the name of a stage's handler type, if the handler holds data and the stage has had events.
    /// Whoever polls a stage may hold anything.
    pub fn holder(&self, word: usize) -> Option<&'static str> {
        let handler = self.holders.iter().find(|(holder, _)| *holder == word).map(|(_, handler)| *handler);
        let handler = handler.or(self.polled.contains(&word).then_some("poller"))?;
        // Relaxed: the caller has the stage's seat, whose file lock orders the last write before this load.
        (progress::count(self.memory.stage(word).word.load(Ordering::Relaxed)) > 0).then_some(handler)
    }

    /// Returns the progress words of the pollers that this process has requested.
    pub fn polled(&self) -> &[usize] {
        &self.polled
    }

    /// Returns the progress words of the stages that run in other processes.
    pub fn elsewhere(&self) -> Vec<usize> {
        self.elsewhere.clone()
    }

    /// Compares this process's wait strategies and threads with those recorded in the segment. Returns the
    /// first difference as two lines of text: one describes the segment, and the other describes this
    /// process.
    pub fn difference(&self) -> Option<(String, String)> {
        let notes = Notes::of(&*self.memory);
        self.roles.iter().find_map(|(word, here)| {
            let there = notes.role(*word).filter(|there| there != here)?;
            let stage =
                word.map(|word| format!("stage {}", self.memory.cold().control.stage_list.name_of(word)));
            let part = stage.as_deref().unwrap_or("producer");
            Some((format!("{part}: {there}"), format!("{part}: {here}")))
        })
    }

    /// Records how this process runs the producer and each stage, for later processes to compare. Call this
    /// only while no other process has the segment open.
    pub fn note_roles(&self) {
        let notes = Notes::of(&*self.memory);
        self.roles.iter().for_each(|(word, role)| notes.set_role(*word, *role));
    }

    /// Returns a handle for the thread that keeps this process in sync with the others.
    pub fn member(&self) -> Member {
        Member::new(Arc::clone(&self.memory) as _)
    }

    /// Repairs events after a crash of the stage with this word. Calls `repair` for each event that the stage
    /// may have left half written. The second argument is a newly created event, from which to copy initial
    /// values.
    ///
    /// # Safety
    /// No process runs the stage. `repair` touches only the fields that the stage writes.
    pub unsafe fn repair(&mut self, word: usize, repair: &mut dyn FnMut(*mut E, *const E)) {
        let memory = &*self.memory;
        // Relaxed: no thread writes the word now. The process that last wrote it has died, and the file lock
        // orders that write before this load.
        let next = progress::count(memory.stage(word).word.load(Ordering::Relaxed));
        let fresh = (self.event)();
        for sequence in next..progress::count(passed_before(memory, word, next)) {
            repair(memory.slot(sequence as usize), &raw const fresh);
        }
    }

    /// Starts the stages of this process. The pipeline doesn't end when the returned handle is dropped.
    ///
    /// # Safety
    /// No other process runs any of these stages.
    pub unsafe fn attach(self) -> Result<(Running<S::Handlers>, S::Pollers), SpawnError> {
        let Self { memory, tasks, elsewhere, collect, pollers, plan, .. } = self;
        let running = start(memory, tasks, &elsewhere, collect, plan)?;
        Ok((running.attached(), pollers))
    }

    fn take_over(&mut self) {
        let memory = &*self.memory;
        let left = progress::count(S::Gates::default().poll(memory, 0, N));
        memory.head().take_over(left, &mut |sequence| {
            // SAFETY: the producer that claimed the slot is dead, and no stage reads the slot before it is
            // published. The event type has no destructor, so overwriting the old value is fine.
            unsafe { memory.slot(sequence as usize).write((self.event)()) };
        });
        // The dead producer may have marked a sequence without publishing it. A live event may get it now.
        if let Some(replayed) = Notes::replayed(memory) {
            Notes::set_replayed(memory, replayed.min(memory.head().claimed()));
        }
    }

    /// Starts the stages of this process, and returns the producer. If an earlier producer's process has
    /// died, the new producer resumes after the last event that the dead producer published.
    ///
    /// # Safety
    /// No other process runs any of these stages, or has a producer.
    pub unsafe fn create(mut self) -> Result<WithPollers<S, RingMemory<E, P, N, COUNT>, W>, PlaceError> {
        if self.memory.cold().segment.as_ref().is_none_or(|segment| !segment.is_new()) {
            self.take_over();
        }
        let memory = self.memory;
        let running = start(Arc::clone(&memory), self.tasks, &self.elsewhere, self.collect, self.plan)?;
        // SAFETY: `StageSet` promises that the gates wait for every stage. The caller guarantees that there
        // is no other producer.
        let producer = unsafe { Producer::new(memory, S::Gates::default(), self.wait) };
        Ok((producer.with_overflow(self.overflow), running, self.pollers))
    }
}

/// Starts the threads of this process.
fn start<M: Memory + 'static, H>(
    memory: Arc<M>,
    tasks: Vec<Task<'static>>,
    elsewhere: &[usize],
    collect: Collect<'static, H>,
    plan: RunPlan,
) -> Result<Running<H>, SpawnError> {
    memory.control().join();
    // Wake all waiters, in case a wake-up was lost. The previous process may have died between advancing a
    // progress word and waking its readers, without any other process noticing. `take_over` sends no
    // wake-ups.
    memory.signals(&mut |signal| signal.wake_anyway());
    // Count the stages of other processes as running, so that a join also waits for them.
    elsewhere.iter().for_each(|word| memory.control().started(*word));
    let tasks = tasks.into_iter().map(Task::with_checkpoint).collect();
    let (threads, started) = spawn(&*memory, tasks, plan);
    let running = Running::new(Arc::clone(&memory) as _, threads, collect);
    if let Err(error) = started {
        elsewhere.iter().for_each(|word| stage_ended(&*memory, *word));
        // Drop the handle without draining the pipeline, which keeps running in the other processes.
        drop(running.attached());
        return Err(error);
    }
    Ok(running)
}
