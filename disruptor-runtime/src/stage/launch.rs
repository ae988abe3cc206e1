//! Turns a declaration into threads. Defines what each stage's thread does, and ensures that either all
//! threads start or none does.

use std::marker::PhantomData;

use crate::barrier::Barrier;
use crate::checkpoint::Checkpoint;
use crate::error::SpawnError;
use crate::memory::{AnyMemory, Memory};
use crate::notes::{Notes, Role};
use crate::panics::drop_quietly;
use crate::placement::{self, Cores, PRIORITIES, Placed, Placement, STACK_SIZES, SystemSettings};
use crate::progress::END;
use crate::replay::Entered;
use crate::run_plan::{RunPlan, Scheduling, ThreadPlan, Warning};
use crate::self_publish::OwnThread;
use crate::stage::guests::{self, Driven, Guest, Host};
use crate::stage::places::Places;
use crate::stage::{self, Apply, At, Fused, HandlerSlot, OnError, Options, Slot, Stage, Tail};
use crate::stage_list::StageList;
use crate::sync::{Arc, Cell, Condvar, Mutex, Ordering, PoisonError, lock, thread};
use crate::wait::{self, Wait, Waiters, Wake};

/// The threads that a pipeline with the stages `S` is about to start.
pub struct Launch<'a, M: 'a, S: 'a> {
    memory: Arc<M>,
    stages: PhantomData<&'a S>,
    tasks: Vec<Task<'a>>,
    places: Cell<Places>,
    pub(crate) host: Option<Host>,
    /// The host's guests, each with its progress words.
    guests: Vec<(Vec<usize>, Box<dyn Guest + 'a>)>,
}

/// Collects the handlers once every thread has ended.
pub type Collect<'a, H> = Box<dyn FnOnce() -> H + Send + 'a>;

/// The work of one thread. It runs the thread's stages if its argument is true. In either case, it then
/// stores their handlers for a join to collect.
type Work<'a> = Box<dyn FnOnce(bool) + Send + 'a>;

/// One thread to start.
pub(crate) struct Task<'a> {
    memory: Arc<dyn AnyMemory + 'a>,
    pub(crate) stage: &'static str,
    /// The progress words of the thread's stages, in order.
    pub(crate) words: Vec<usize>,
    pub(crate) thread: String,
    pub(crate) stack_size: Option<usize>,
    work: Work<'a>,
    pub(crate) placement: Placement,
    batch: Option<usize>,
    wait: String,
}

impl Task<'static> {
    /// Lets the handlers on this thread query their [`Checkpoint`].
    pub(crate) fn with_checkpoint(self) -> Self {
        let (memory, words, work) = (Arc::downgrade(&self.memory), self.words.clone(), self.work);
        let work = Box::new(move |runs| {
            Checkpoint::enter(memory, words);
            work(runs);
        });
        Self { work, ..self }
    }
}

/// Boxes the function that collects the handlers once every thread has ended.
// This is deliberately not a method of `Launch`. A method call in generated code could resolve to a method of
// one of the user's traits, which would give user code access to the `Launch`.
pub fn collected<'a, H>(collect: impl FnOnce() -> H + Send + 'a) -> (Collect<'a, H>, ()) {
    collected_beside((), collect)
}

/// Like [`collected`], for a pipeline with pollers, which it also returns.
pub fn collected_beside<'a, H, L>(
    pollers: L,
    collect: impl FnOnce() -> H + Send + 'a,
) -> (Collect<'a, H>, L) {
    (Box::new(collect), pollers)
}

impl<'a, M: Memory, All> Launch<'a, M, All> {
    pub(crate) fn new(memory: Arc<M>) -> Self {
        Self::with_places(memory, Places::default())
    }

    /// Creates a plan for a process that runs only some of the stages.
    pub(crate) fn with_places(memory: Arc<M>, places: Places) -> Self {
        let (tasks, host, guests) = Default::default();
        Self { memory, stages: PhantomData, tasks, places: Cell::new(places), host, guests }
    }

    /// Adds the poller with this word. Returns true if this process owns the poller.
    pub(crate) fn polls(&self, word: usize, role: Role) -> bool {
        let mut places = self.places.take();
        places.add(word, role, false);
        let polls = places.polls(&*self.memory.cold().control.stage_list, word);
        self.places.set(places);
        polls
    }

    /// Returns where the stages added so far run.
    pub(crate) fn places(&mut self) -> &mut Places {
        self.places.get_mut()
    }

    pub(crate) fn memory(&self) -> &M {
        &self.memory
    }

    /// Returns the memory for a poller to hold.
    pub(crate) fn shared_memory(&self) -> Arc<M> {
        Arc::clone(&self.memory)
    }

    /// Adds a stage that waits for `barrier`. The fused stages in `tail` run after it, on the same thread.
    /// `F` lists the wait strategies of its waiters.
    ///
    /// # Safety
    /// The requirements of the stage's loop apply. Only one stage may use `word`, and `barrier` may let a
    /// sequence through only when the stage may access that event as declared.
    pub(crate) unsafe fn stage<B, F, A, W, X, T>(
        &mut self,
        mut stage: Stage<A, W, X>,
        word: usize,
        barrier: B,
        mut tail: T,
    ) -> Slot<<A::HandlerSlot as HandlerSlot>::Back>
    where
        B: Barrier<M> + 'a,
        F: Waiters,
        A: Apply<M::Event> + 'a,
        W: Wait + 'a,
        X: OnError + Send + 'a,
        T: Tail<M> + 'a,
    {
        wait::prepare::<W>();
        let handler = Slot::new();
        let slot = handler.clone();
        let mut words = vec![word];
        tail.words(&mut words);
        let mut away = Vec::new();
        if stage.apply.is_elsewhere() {
            away.push(word);
        }
        tail.elsewhere(&mut away);
        if !self.runs(&words, &away, <W as Waiters>::WAKE, &stage.options) {
            handler.put(stage.apply.into_handler_slot().give_back());
            tail.give_back();
            return slot;
        }
        self.places.get_mut().add_handler::<A::HandlerSlot>(word, &stage.options);
        let (options, wait) = (stage.options.clone(), stage.wait.name());
        let (at, memory) = (self.at(word), Arc::clone(&self.memory));
        stage.find_earlier_stages(&*memory, word);
        if W::MAY_BE_GUEST && self.host.as_ref().is_some_and(|host| host.words.contains(&word)) {
            // SAFETY: the stage gets only the events that `barrier` has let through, as on its own thread.
            let guest = unsafe {
                Driven::new(memory, barrier, Fused::<A, W, X, _, F, T>::new(at, stage, handler, tail))
            };
            self.guests.push((words, Box::new(guest)));
            return slot;
        }
        let work = Box::new(move |begins: bool| {
            if begins {
                // SAFETY: the caller upholds the same contract.
                unsafe { stage::run::<M, B, F, A, W, X, T>(&memory, at, &mut stage, &mut tail, barrier) };
            }
            let Stage { apply, wait, on_error, .. } = stage;
            handler.put(apply.into_handler_slot().give_back());
            tail.give_back();
            drop_quietly(wait);
            drop_quietly(on_error);
        });
        self.add(words, options, wait, work);
        slot
    }

    /// Returns true if the thread of the stages with these words runs in this process: see [`Places::runs`].
    /// `wake` and `options` belong to the first stage.
    fn runs(&mut self, words: &[usize], away: &[usize], wake: Wake, options: &Options) -> bool {
        let places = self.places.get_mut();
        places.add(words[0], Role::Thread(wake), options.sees_withheld);
        let runs = places.runs(&*self.memory.cold().control.stage_list, words, away);
        if !runs {
            // The thread runs in another process. Add a placeholder for it, so that all processes assign the
            // pipeline's cores to the threads in the same way.
            self.add(words.to_vec(), options.clone(), String::new(), Box::new(drop));
        }
        runs
    }

    /// Adds the thread of the stages with these words. `options` and `wait` belong to the first stage.
    // This is a separate function from `stage`, so that it isn't monomorphized for every stage.
    fn add(&mut self, words: Vec<usize>, options: Options, wait: String, work: Work<'a>) {
        self.tasks.push(Task::new(Arc::clone(&self.memory) as _, words, options, wait, work));
    }

    /// Returns the name and the word of the stage with this word.
    pub(crate) fn at(&self, word: usize) -> At {
        At { name: self.memory.cold().control.stage_list.name_of(word), word }
    }

    /// Returns the tasks, each with its placement: see [`place`].
    pub(crate) fn into_tasks(
        self,
        settings: &SystemSettings,
        warnings: &mut Vec<Warning>,
    ) -> Result<Vec<Task<'a>>, SpawnError> {
        let (cold, places) = (self.memory.cold(), self.places.into_inner());
        places.check(&*cold.control.stage_list, cold.segment.is_some())?;
        let host = self.host.map(|host| Task::of_host(Arc::clone(&self.memory) as _, host, self.guests));
        place(&*self.memory, (self.tasks, host), &places.elsewhere, settings, warnings)
    }
}

/// Decides where each thread runs, and fails if a required setting isn't available. Adds a warning for each
/// optional part of `settings` that is unavailable. Omits the tasks whose words are in `elsewhere`.
// The functions below aren't generic over a pipeline's types, so they are compiled only once.
fn place<'a>(
    memory: &dyn AnyMemory,
    (mut tasks, host): (Vec<Task<'a>>, Option<Task<'a>>),
    elsewhere: &[usize],
    settings: &SystemSettings,
    warnings: &mut Vec<Warning>,
) -> Result<Vec<Task<'a>>, SpawnError> {
    let (cores, ring) = (placement::cores(), memory.ring());
    if let Some(priority) = settings.priority
        && !PRIORITIES.contains(&priority)
    {
        return Err(SpawnError::NoSuchPriority { priority });
    }
    if let Some(bytes) = settings.stack_size.filter(|bytes| !STACK_SIZES.contains(bytes)) {
        return Err(SpawnError::StackSize { bytes });
    }
    let has_cores = share_cores(memory, &mut tasks, &settings.cores, warnings)?;
    tasks.extend(host);
    tasks.iter_mut().for_each(|task| task.stack_size = settings.stack_size);
    tasks.retain(|task| !elsewhere.contains(&task.words[0]));
    let mut threads = placements(&mut tasks);
    if !has_cores {
        placement::warn_if_caller_is_pinned(&threads, warnings);
    }
    placement::unpin_if_unsupported(&mut threads, warnings);
    for (_, placement) in threads {
        placement.priority = settings.priority;
        placement.take_core();
    }
    for task in &tasks {
        if let Some(core) = task.placement.core
            && !cores.contains(&core)
        {
            return Err(SpawnError::NoSuchCore { stage: task.stage, core, cores });
        }
        if task.thread.contains('\0') {
            return Err(SpawnError::ThreadName { stage: task.stage, name: task.thread.clone() });
        }
        if let Some(batch) = task.batch
            && !(1..=ring).contains(&batch)
        {
            return Err(SpawnError::BatchLimit { stage: task.stage, batch, ring });
        }
    }
    Ok(tasks)
}

/// Assigns the cores from the `cores` setting to the threads of all processes. Returns false if the setting
/// provides no cores.
fn share_cores(
    memory: &dyn AnyMemory,
    tasks: &mut [Task<'_>],
    cores: &Cores,
    warnings: &mut Vec<Warning>,
) -> Result<bool, SpawnError> {
    match cores {
        Cores::Auto => {
            // The automatic choice depends on where the calling thread runs, so it could differ between
            // processes. The process that creates the ring therefore records its choice, and the others adopt
            // it.
            let notes = Notes::of(memory);
            let noted: Option<Vec<_>> = tasks.iter().map(|task| notes.core(task.words[0])).collect();
            match noted {
                Some(noted) => placement::adopt_cores(&mut placements(tasks), &noted, warnings),
                None => placement::choose_cores(&mut placements(tasks), warnings),
            }
            if memory.segment().is_some_and(|segment| segment.is_new()) {
                tasks.iter().for_each(|task| notes.set_core(task.words[0], task.placement.core));
            }
        }
        Cores::List(given) if !given.is_empty() => {
            let without: Vec<_> = tasks.iter_mut().filter(|task| task.placement.core.is_none()).collect();
            if without.len() > given.len() {
                return Err(SpawnError::TooFewCores { threads: without.len(), cores: given.clone() });
            }
            for (task, core) in without.into_iter().zip(given) {
                (task.placement.core, task.placement.required) = (Some(*core), true);
            }
        }
        Cores::Unpinned | Cores::List(_) => return Ok(false),
    }
    Ok(true)
}

/// Returns the name and the placement of each thread.
fn placements<'t>(tasks: &'t mut [Task<'_>]) -> Vec<(&'t str, &'t mut Placement)> {
    tasks.iter_mut().map(|task| (task.thread.as_str(), &mut task.placement)).collect()
}

impl<'a> Task<'a> {
    fn new(
        memory: Arc<dyn AnyMemory + 'a>,
        words: Vec<usize>,
        options: Options,
        wait: String,
        work: Work<'a>,
    ) -> Self {
        let Options { core, batch, name, .. } = options;
        let stage_list = &*memory.control().stage_list;
        let worker = stage_list.label(words[0]);
        let thread = match (name, stage_list.pipeline()) {
            (Some(name), _) => name,
            (None, "") => worker,
            (None, pipeline) => format!("{pipeline}/{worker}"),
        };
        let placement = Placement::on(core);
        Self {
            stage: stage_list.name_of(words[0]),
            memory,
            words,
            thread,
            stack_size: None,
            work,
            placement,
            batch,
            wait,
        }
    }

    fn of_host(
        memory: Arc<dyn AnyMemory + 'a>,
        host: Host,
        list: Vec<(Vec<usize>, Box<dyn Guest + 'a>)>,
    ) -> Self {
        assert!(!list.is_empty() && list.len() == host.words.len(), "each word of a host names a guest");
        let words = list.iter().flat_map(|(words, _)| words).copied().collect();
        let list = list.into_iter().map(|(words, guest)| (words[0], guest)).collect();
        let (options, own) =
            (Options { core: host.core, name: Some(host.name), ..Options::default() }, Arc::clone(&memory));
        let work = Box::new(move |begins| guests::host(&*own, list, host.work, begins));
        Self::new(memory, words, options, "-".to_owned(), work)
    }

    /// Returns a builder for the thread, with its name and its stack size.
    pub(crate) fn thread(&self) -> thread::Builder {
        let thread = thread::Builder::new().name(self.thread.clone());
        match self.stack_size {
            Some(bytes) => thread.stack_size(bytes),
            None => thread,
        }
    }

    /// Returns the body of the thread with this number. The thread pins itself to its core, and starts
    /// handling events once all threads have applied their affinity and priority.
    pub(crate) fn body(self, number: usize, start: Arc<Start>) -> impl FnOnce() + Send + 'a {
        let Self { memory, stage, words, work, placement, .. } = self;
        // Don't run stages that have already ended in an earlier process. Relaxed: the earlier process stored
        // the end flag before it released the stages' locks, and this process now holds those locks.
        let has_ended = memory.segment().is_some()
            && words.iter().all(|word| memory.words(*word).word.load(Ordering::Relaxed) & END != 0);
        move || {
            // Mark this thread as running these stages, so that it is detected if it publishes into its own
            // full ring. The mark must stay as long as user code runs here, including the handlers'
            // destructors.
            let own = OwnThread::mark(&*memory, words);
            // SAFETY: the guard is dropped below, or by a panic.
            let entered = unsafe { Entered::new(&*memory) };
            work(start.ready(stage, number, &placement) && !has_ended);
            drop(entered);
            // Whoever sees the end may start another pipeline, which should find the core free.
            drop(placement);
            own.end();
        }
    }

    /// Describes what the thread will run, before its affinity and priority are applied.
    pub(crate) fn plan(&self, stage_list: &dyn StageList, ring: usize) -> ThreadPlan {
        ThreadPlan {
            stages: self.words.iter().map(|word| stage_list.label(*word)).collect(),
            thread: self.thread.clone(),
            core: None,
            scheduling: Scheduling::Ordinary,
            wait: self.wait.clone(),
            after: stage_list.after(self.words[0]),
            batch: self.batch.filter(|batch| *batch < ring),
        }
    }
}

impl RunPlan {
    /// Describes the threads and their stages, before affinity and priority are applied.
    pub(crate) fn new(
        memory: &dyn AnyMemory,
        tasks: &[Task<'_>],
        huge_bytes: Option<usize>,
        warnings: Vec<Warning>,
    ) -> Self {
        let (stage_list, ring) = (&*memory.control().stage_list, memory.ring());
        let threads = tasks.iter().map(|task| task.plan(stage_list, ring)).collect();
        let stack_size = tasks.first().and_then(|task| task.stack_size);
        Self { pipeline: stage_list.pipeline().to_owned(), ring, huge_bytes, stack_size, threads, warnings }
    }

    /// Records where the threads run, in their order.
    pub(crate) fn record_placements<'a>(
        &mut self,
        placements: impl Iterator<Item = (&'a Placement, &'a Placed)>,
    ) {
        let mut ordinary: Option<(u8, Vec<String>, String)> = None;
        for (row, (placement, placed)) in self.threads.iter_mut().zip(placements) {
            (row.core, row.scheduling) = (placed.core, placed.scheduling);
            if let (true, Some(core)) = (placed.refused, placement.core) {
                self.warnings.push(Warning::CoreRefused { thread: row.thread.clone(), core });
            }
            if let (Some(reason), Some(priority)) = (&placed.priority_error, placement.priority) {
                let (_, threads, _) = ordinary.get_or_insert_with(|| (priority, Vec::new(), reason.clone()));
                threads.push(row.thread.clone());
            }
        }
        if let Some((priority, threads, reason)) = ordinary {
            self.warnings.push(Warning::PriorityRefused { priority, threads, reason });
        }
    }
}

/// The point at which the threads wait for each other before the first event. No thread begins unless every
/// thread has applied its affinity and priority.
#[derive(Debug, Default)]
pub(crate) struct Start {
    state: Mutex<Gathering>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Gathering {
    /// The numbers of the threads that have arrived, and where they run.
    ready: Vec<(usize, Placed)>,
    refused: Option<&'static str>,
    go: Option<bool>,
}

impl Start {
    /// Applies the calling thread's affinity and priority, and waits for the other threads. Returns true if
    /// the thread may begin.
    fn ready(&self, stage: &'static str, thread: usize, placement: &Placement) -> bool {
        let placed = placement.apply();
        let mut state = lock(&self.state);
        if placement.required && placed.refused {
            state.refused.get_or_insert(stage);
        }
        state.ready.push((thread, placed));
        self.changed.notify_all();
        loop {
            if let Some(go) = state.go {
                return go;
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Waits until `threads` threads have applied their affinity and priority, and returns where each thread
    /// runs. If that failed for a stage, returns the stage's name, and no thread may begin.
    pub(crate) fn gather(&self, threads: usize) -> Result<Vec<Placed>, &'static str> {
        let mut state = lock(&self.state);
        while state.ready.len() < threads {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        if let Some(stage) = state.refused {
            return Err(stage);
        }
        let mut placed = std::mem::take(&mut state.ready);
        placed.sort_unstable_by_key(|(thread, _)| *thread);
        Ok(placed.into_iter().map(|(_, placed)| placed).collect())
    }

    /// Lets all threads begin.
    pub(crate) fn go(&self) {
        lock(&self.state).go = Some(true);
        self.changed.notify_all();
    }

    /// Makes all threads exit without handling any events.
    pub(crate) fn cancel(&self) {
        lock(&self.state).go = Some(false);
        self.changed.notify_all();
    }
}
