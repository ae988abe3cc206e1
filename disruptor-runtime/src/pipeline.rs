//! A declared pipeline, and the two ways to start it.

mod processes;

use std::marker::PhantomData;

use disruptor_topology::{StageRow, Topology};

use crate::Sequence;
use crate::barrier::Barrier;
use crate::error::{RunError, SpawnError};
use crate::memory::end::stage_ended;
use crate::memory::{AnyMemory, Memory, RingMemory, begin_at};
use crate::placement::{Cores, HugePages, SystemSettings};
use crate::poller::NoPollers;
use crate::producer::{Overflow, Producer};
use crate::publication::{Multi, Publication, Single};
use crate::reports::Report;
use crate::run_plan::RunPlan;
use crate::running::Running;
use crate::stage::guests::Host;
use crate::stage::launch::{Collect, Launch, Start, Task};
use crate::sync::{Arc, thread};
use crate::type_tokens::Ring;
use crate::wait::{self, Wait, Waiters};

pub use processes::{PlaceError, Placed};

/// The stages of a declaration. The macro generates the implementation.
///
/// # Safety
/// - `STAGES` describes the stages accurately.
/// - [`launch`](Self::launch) adds exactly these stages. Each uses progress words of its own, and its barrier
///   implies the declared order.
/// - Each stage accesses only the parts of an event that it declares. If two stages may run at the same time,
///   neither writes a part that the other accesses.
/// - `Gates` advances past a sequence only after every stage has handled that sequence.
pub unsafe trait StageSet<M: Memory, W: Wait> {
    /// The pipeline's name.
    const NAME: &'static str = "";
    /// The declared stages, in the order of their words.
    const STAGES: &'static [StageRow];
    /// The barrier that holds back the producers.
    type Gates: Barrier<M> + Default;
    /// The wait types of the first stages.
    type First: Waiters;
    /// The handlers: a struct with a field for each stage.
    type Handlers;
    /// The pollers: a struct with a field for each, or `()` if there are none.
    type Pollers;

    /// Adds every stage to the plan. Returns the function that collects the handlers at the end, and the
    /// pollers.
    ///
    /// # Safety
    /// The plan belongs to a pipeline with these stages, and is still empty.
    unsafe fn launch<'a>(
        self,
        plan: &mut Launch<'a, M, Self>,
    ) -> (Collect<'a, Self::Handlers>, Self::Pollers)
    where
        Self: Sized;
}

/// The type names that the macro gives to a named pipeline.
pub trait Named {
    /// The pipeline's producer.
    type Producer;
    /// The pipeline's pollers, or `()` if there are none.
    type Pollers;
}

/// The producer of a pipeline with the stages `S`.
type ProducerOf<S, M, W> = Producer<(M, <S as StageSet<M, W>>::Gates, W, <S as StageSet<M, W>>::First)>;

/// What `spawn` returns: the producer and the running pipeline.
type Started<S, M, W> = (ProducerOf<S, M, W>, Running<<S as StageSet<M, W>>::Handlers>);

/// What `spawn_with_pollers` returns: the producer, the running pipeline and the pollers.
type WithPollers<S, M, W> =
    (ProducerOf<S, M, W>, Running<<S as StageSet<M, W>>::Handlers>, <S as StageSet<M, W>>::Pollers);

/// Everything that a pipeline with the stages `S` needs to start.
type PreparedOf<'a, S, M, W> =
    Prepared<'a, M, ProducerOf<S, M, W>, <S as StageSet<M, W>>::Handlers, <S as StageSet<M, W>>::Pollers>;

/// A declared pipeline that hasn't started: the value of `disruptor!`.
///
/// Start it with [`spawn`](Self::spawn) to get a producer and a handle to the running pipeline. Or start it
/// with [`run`](Self::run), so that handlers may borrow from the caller.
///
/// The other methods change settings at run time, before the start. Each of them is also available as a
/// setting in the declaration.
#[must_use = "a pipeline does nothing before you call `spawn` or `run`"]
pub struct Pipeline<S, I, E, P, W, const N: usize, const COUNT: usize> {
    stages: S,
    event: I,
    wait: W,
    settings: SystemSettings,
    overflow: Overflow,
    first: Sequence,
    ring: Ring<E, N, COUNT>,
    publication: PhantomData<fn() -> P>,
}

impl<S, I, E, P, W, const N: usize, const COUNT: usize> Pipeline<S, I, E, P, W, N, COUNT>
where
    S: StageSet<RingMemory<E, P, N, COUNT>, W>,
    I: FnMut() -> E,
    P: Publication,
    W: Wait,
{
    /// Pins the stages' threads to these cores, in the order of the stages in the chains. Stages with a
    /// `core` option keep that core.
    ///
    /// The same as the setting `cores`.
    pub fn cores(mut self, cores: impl IntoIterator<Item = usize>) -> Self {
        self.settings.cores = Cores::List(cores.into_iter().collect());
        self
    }

    /// Chooses cores for the stages' threads and pins them. Stages with a `core` option keep that core.
    ///
    /// This method picks isolated cores first, then one hardware thread of each physical core. It prefers
    /// cores near the calling thread. The calling thread's core stays free, so that the calling thread can
    /// publish from that core.
    ///
    /// The candidates are the isolated cores and the cores in the calling thread's affinity mask. If the
    /// calling thread is pinned to a single core, all cores of the container or cgroup are candidates.
    ///
    /// This never fails. If there are too few cores, or the OS refuses to pin a thread, some threads stay
    /// unpinned, and the [plan](Running::plan) contains a warning.
    ///
    /// The same as the setting `cores: auto`.
    pub fn auto_cores(mut self) -> Self {
        self.settings.cores = Cores::Auto;
        self
    }

    /// Gives the stages' threads a real-time priority from 1 to 99 (Linux, `SCHED_FIFO`). While these threads
    /// are runnable, they preempt all normal threads and all real-time threads with a lower priority. If the
    /// OS denies the priority, the threads keep their normal priority, and the [plan](Running::plan) contains
    /// a warning.
    ///
    /// A real-time thread can starve other threads on its core if its wait strategy never sleeps. Pin it to a
    /// core that no other thread needs.
    ///
    /// The same as the setting `priority`.
    pub fn priority(mut self, priority: u8) -> Self {
        self.settings.priority = Some(priority);
        self
    }

    /// Requests huge pages for the ring if `wanted` is true (Linux). They reduce TLB misses in rings of many
    /// megabytes. If the OS has too few huge pages, the [plan](Running::plan) contains a warning.
    ///
    /// The same as the setting `huge_pages`.
    pub fn huge_pages(mut self, wanted: bool) -> Self {
        self.settings.huge_pages = wanted;
        self
    }

    /// Measures each stage's [latency](crate::StageLatency) if `wanted` is true, for
    /// [snapshots](crate::Monitor::snapshot) and Prometheus. About one event per 100 µs is sampled.
    ///
    /// The same as the setting `latency`.
    pub fn latency(mut self, wanted: bool) -> Self {
        self.settings.latency = wanted;
        self
    }

    /// Sets the stack size of the stages' threads, in bytes. The minimum is 64 KiB. Use it for handlers with
    /// large local values or deep recursion. The default is that of the standard library: 2 MiB, or
    /// `RUST_MIN_STACK`.
    ///
    /// The same as the setting `stack_size`.
    pub fn stack_size(mut self, bytes: usize) -> Self {
        self.settings.stack_size = Some(bytes);
        self
    }

    /// Sets what happens to an event that is [offered](Producer::offer) while the ring is full.
    ///
    /// The same as the setting `overflow`.
    pub fn overflow(mut self, rule: Overflow) -> Self {
        self.overflow = rule;
        self
    }

    /// Starts the stream at this sequence instead of 0, to test high sequences.
    #[doc(hidden)]
    pub fn begin_at(mut self, first: Sequence) -> Self {
        self.first = first;
        self
    }

    /// The declared stages and their order, as a constant.
    pub const TOPOLOGY: &'static Topology =
        &Topology { name: S::NAME, ring: N, producers: P::PRODUCERS, stages: S::STAGES };

    /// Returns the declared stages and their order. Draw them with `{}`, `to_mermaid()` or `to_dot()`.
    pub fn topology(&self) -> &'static Topology {
        Self::TOPOLOGY
    }

    /// Starts each stage on its own thread, and returns the producer and the running pipeline.
    ///
    /// This allocates and fills the ring; publishing allocates nothing. When it returns, all threads are
    /// running and pinned.
    ///
    /// With `spawn`, handlers must own the values that they use. A `move` closure that increments a counter
    /// updates its own copy, so the caller doesn't see the result. Instead, keep the counter in a field of a
    /// [`Handler`](crate::Handler), and get the handler back from [`join`](Running::join). Or start the
    /// pipeline with [`run`](Self::run), so that the closure can borrow the counter.
    ///
    /// # Errors
    /// [`SpawnError`], for example if a core, a priority or a thread isn't available, or a batch limit is
    /// larger than the ring. No thread is left running in that case.
    ///
    /// # Panics
    /// If the expression that fills the slots panics.
    pub fn spawn(self) -> Result<Started<S, RingMemory<E, P, N, COUNT>, W>, SpawnError>
    where
        S: StageSet<RingMemory<E, P, N, COUNT>, W, Pollers: NoPollers>,
        // rustc shows this line if a handler borrows.
        S: 'static, // To let handlers borrow, use `run`. Instead of `journal.stage()`, use `into_stage()`.
        E: 'static,
        P: 'static,
    {
        let (producer, running, _) = self.spawn_with_pollers()?;
        Ok((producer, running))
    }

    /// Like [`spawn`](Self::spawn), but also returns the [pollers](crate::Poller) of the stages with the
    /// option `poll`: a struct with a field for each.
    ///
    /// Bind all three values in one `let`, so that any pollers you haven't moved elsewhere are dropped before
    /// the `Running`. Otherwise the `Running` would wait for them.
    ///
    /// # Errors
    /// Like [`spawn`](Self::spawn).
    ///
    /// # Panics
    /// Like [`spawn`](Self::spawn).
    pub fn spawn_with_pollers(self) -> Result<WithPollers<S, RingMemory<E, P, N, COUNT>, W>, SpawnError>
    where
        S: 'static, // To let handlers borrow, use `run_with_pollers`. For a journal, use `into_stage()`.
        E: 'static,
        P: 'static,
    {
        self.spawn_all(None)
    }

    /// Like [`spawn`](Self::spawn), but one thread replaces some of the declared ones.
    #[doc(hidden)]
    pub fn spawn_hosted(
        self,
        host: Option<Host>,
    ) -> Result<Started<S, RingMemory<E, P, N, COUNT>, W>, SpawnError>
    where
        S: StageSet<RingMemory<E, P, N, COUNT>, W, Pollers: NoPollers> + 'static,
        E: 'static,
        P: 'static,
    {
        self.spawn_all(host).map(|(producer, running, _)| (producer, running))
    }

    fn spawn_all(
        self,
        host: Option<Host>,
    ) -> Result<WithPollers<S, RingMemory<E, P, N, COUNT>, W>, SpawnError>
    where
        S: 'static,
        E: 'static,
        P: 'static,
    {
        let Prepared { producer, memory, tasks, collect, pollers, plan } = self.prepare(host)?;
        let (threads, started) = spawn(&*memory, tasks, plan);
        let running = Running::new(memory, threads, collect);
        if let Err(error) = started {
            drop(pollers);
            drop(producer);
            drop(running);
            return Err(error);
        }
        Ok((producer, running, pollers))
    }

    /// Runs the pipeline on scoped threads while `feed` publishes. Handlers and events may borrow anything
    /// that outlives this call. When `feed` returns, the stages handle everything that it has published.
    ///
    /// Returns the result of `feed` and the handlers. If `feed` uses `?`, end it with `Ok::<_, Closed>(())`,
    /// and check its result, too: `pipeline.run(feed)?.0?`.
    ///
    /// # Errors
    /// [`RunError::Spawn`] if the pipeline doesn't start (see [`spawn`](Self::spawn)), in which case `feed`
    /// isn't called. [`RunError::Failed`] if a stage failed.
    ///
    /// # Panics
    /// If `feed` panics. The stages handle the events that it has published, and then the panic propagates.
    // Model checkers have no scoped threads.
    #[cfg(not(any(disruptor_loom, disruptor_shuttle)))]
    pub fn run<R>(
        self,
        feed: impl FnOnce(&mut ProducerOf<S, RingMemory<E, P, N, COUNT>, W>) -> R,
    ) -> Result<(R, S::Handlers), RunError>
    where
        S: StageSet<RingMemory<E, P, N, COUNT>, W, Pollers: NoPollers>,
    {
        self.run_with_pollers(|producer, _| feed(producer))
    }

    /// Like [`run`](Self::run), but also passes the pollers to `feed`, as
    /// [`spawn_with_pollers`](Self::spawn_with_pollers) returns them.
    ///
    /// Pollers that `feed` still owns are dropped when `feed` returns. If `feed` returns or leaks a poller,
    /// this call waits for that poller to end.
    ///
    /// # Errors
    /// Like [`run`](Self::run).
    ///
    /// # Panics
    /// Like [`run`](Self::run).
    // Model checkers have no scoped threads.
    #[cfg(not(any(disruptor_loom, disruptor_shuttle)))]
    pub fn run_with_pollers<R>(
        self,
        feed: impl FnOnce(&mut ProducerOf<S, RingMemory<E, P, N, COUNT>, W>, S::Pollers) -> R,
    ) -> Result<(R, S::Handlers), RunError> {
        let Prepared { producer, memory, tasks, collect, pollers, plan } = self.prepare(None)?;
        let fed = thread::scope(|scope| {
            // Closes the pipeline on every exit from the scope, so that the stages end even if `feed` has
            // leaked a clone of the producer.
            let close = CloseOnDrop(&*memory);
            start(&*memory, tasks, plan, &mut |thread, body| thread.spawn_scoped(scope, body).map(drop))?;
            // Move the producer into its own variable. If it stayed in one struct with the pollers, a pointer
            // to that struct could escape, and the compiler could no longer keep the producer's fields in
            // registers (see `SlowPath`).
            let mut producer = producer;
            let fed = feed(&mut producer, pollers);
            drop(producer);
            drop(close);
            Ok::<R, SpawnError>(fed)
        })?;
        memory.control().reports.flush();
        match memory.control().failure() {
            Some(failure) => Err(RunError::Failed(failure)),
            None => Ok((fed, collect())),
        }
    }

    fn prepare<'a>(
        self,
        host: Option<Host>,
    ) -> Result<PreparedOf<'a, S, RingMemory<E, P, N, COUNT>, W>, SpawnError>
    where
        S: 'a,
        E: 'a,
        P: 'a,
    {
        let mut pages = HugePages::new(self.settings.huge_pages);
        let memory = RingMemory::new(self.ring, Self::TOPOLOGY, self.event, &mut pages);
        if self.settings.latency {
            memory.control().measure_latency();
        }
        if self.first > 0 {
            begin_at(&*memory, self.first);
        }
        wait::prepare::<W>();
        // SAFETY: `StageSet` promises that the gates wait for every stage. This is the only producer that
        // isn't a clone.
        let producer = unsafe { Producer::new(Arc::clone(&memory), S::Gates::default(), self.wait) };
        let producer = producer.with_overflow(self.overflow);
        let mut plan = Launch::new(Arc::clone(&memory));
        plan.host = host;
        // SAFETY: the plan was created for these stages, and is empty.
        let (collect, pollers) = unsafe { self.stages.launch(&mut plan) };
        let (huge_bytes, mut warnings) = pages.made();
        let tasks = plan.into_tasks(&self.settings, &mut warnings)?;
        let plan = RunPlan::new(&*memory, &tasks, huge_bytes, warnings);
        Ok(Prepared { producer, memory, tasks, collect, pollers, plan })
    }
}

/// Creates a pipeline with one producer.
///
/// # Safety
/// The macro has generated `stages`, and bound each stage as it is declared.
pub unsafe fn single<E, S, I, W, const N: usize, const COUNT: usize>(
    ring: Ring<E, N, COUNT>,
    stages: S,
    event: I,
    wait: W,
) -> Pipeline<S, I, E, Single, W, N, COUNT>
where
    S: StageSet<RingMemory<E, Single, N, COUNT>, W>,
    I: FnMut() -> E,
    W: Wait,
{
    Pipeline {
        stages,
        event,
        wait,
        settings: SystemSettings::default(),
        overflow: Overflow::default(),
        first: 0,
        ring,
        publication: PhantomData,
    }
}

/// Replaces [`single`] if the macro rejected the declaration. It has the same type and never runs.
///
/// The macro also emits a `compile_error!` with the reason. User code can defeat that, for example with its
/// own crate named `core`. This function then causes a compile error itself, so a rejected declaration never
/// compiles.
///
/// # Panics
/// Always.
pub fn refused_single<E, S, I, W, const N: usize, const COUNT: usize>(
    _: Ring<E, N, COUNT>,
    _: S,
    _: I,
    _: W,
) -> Pipeline<S, I, E, Single, W, N, COUNT>
where
    S: StageSet<RingMemory<E, Single, N, COUNT>, W>,
    I: FnMut() -> E,
    W: Wait,
{
    const { refused(N) }
}

/// Like [`refused_single`], for [`multi`].
///
/// # Panics
/// Always.
pub fn refused_multi<E, S, I, W, const N: usize, const COUNT: usize>(
    _: Ring<E, N, COUNT>,
    _: S,
    _: I,
    _: W,
) -> Pipeline<S, I, E, Multi<N>, W, N, COUNT>
where
    S: StageSet<RingMemory<E, Multi<N>, N, COUNT>, W>,
    I: FnMut() -> E,
    W: Wait,
{
    const { refused(N) }
}

/// Fails the compilation when it is evaluated as a constant. The unused parameter makes the caller's constant
/// generic, so the compiler evaluates it only if the caller is actually used.
const fn refused(_ring: usize) -> ! {
    panic!("this pipeline's declaration was refused, and something hides the compile error that says why")
}

/// Creates a pipeline with several producers.
///
/// # Safety
/// The same as for [`single`].
pub unsafe fn multi<E, S, I, W, const N: usize, const COUNT: usize>(
    ring: Ring<E, N, COUNT>,
    stages: S,
    event: I,
    wait: W,
) -> Pipeline<S, I, E, Multi<N>, W, N, COUNT>
where
    S: StageSet<RingMemory<E, Multi<N>, N, COUNT>, W>,
    I: FnMut() -> E,
    W: Wait,
{
    Pipeline {
        stages,
        event,
        wait,
        settings: SystemSettings::default(),
        overflow: Overflow::default(),
        first: 0,
        ring,
        publication: PhantomData,
    }
}

/// Everything that a pipeline needs to start.
struct Prepared<'a, M, Q, H, L> {
    producer: Q,
    memory: Arc<M>,
    tasks: Vec<Task<'a>>,
    collect: Collect<'a, H>,
    pollers: L,
    plan: RunPlan,
}

struct CloseOnDrop<'a>(&'a dyn AnyMemory);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

struct CancelOnDrop<'a>(&'a Start);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// The body of a task's thread.
type Body<'a> = Box<dyn FnOnce() + Send + 'a>;

/// Starts each task on its own thread. Returns the threads, even if the start failed.
pub(crate) fn spawn(
    memory: &dyn AnyMemory,
    tasks: Vec<Task<'static>>,
    plan: RunPlan,
) -> (Vec<thread::JoinHandle<()>>, Result<(), SpawnError>) {
    let mut threads = Vec::with_capacity(tasks.len());
    let started =
        start(memory, tasks, plan, &mut |thread, body| thread.spawn(body).map(|it| threads.push(it)));
    (threads, started)
}

/// Starts each task with `thread`, and waits until all threads have applied their affinity and priority.
pub(crate) fn start<'a>(
    memory: &dyn AnyMemory,
    tasks: Vec<Task<'a>>,
    mut plan: RunPlan,
    thread: &mut dyn FnMut(thread::Builder, Body<'a>) -> std::io::Result<()>,
) -> Result<(), SpawnError> {
    let start = Arc::new(Start::default());
    // The threads wait for each other before they start. If spawning one of them panics, this guard tells the
    // others to exit.
    let cancel = CancelOnDrop(&start);
    let count = tasks.len();
    let placements: Vec<_> = tasks.iter().map(|task| (task.stage, task.placement.clone())).collect();
    for (number, task) in tasks.into_iter().enumerate() {
        let (stage, words, builder) = (task.stage, task.words.clone(), task.thread());
        words.iter().for_each(|word| memory.control().started(*word));
        if let Err(source) = thread(builder, Box::new(task.body(number, Arc::clone(&start)))) {
            words.iter().for_each(|word| stage_ended(memory, *word));
            return Err(SpawnError::Thread { stage, source });
        }
    }
    let placed = start.gather(count).map_err(|stage| {
        let core =
            placements.iter().find(|(name, _)| *name == stage).and_then(|(_, placement)| placement.core);
        SpawnError::PinRefused { stage, core: core.unwrap_or_default() }
    })?;
    plan.record_placements(placements.iter().map(|(_, placement)| placement).zip(&placed));
    // Store the run plan before the stages start, so that handlers can read it from their first event on.
    memory.control().set_plan(plan);
    memory.control().reports.send(Report::Started(&memory.control().plan()));
    start.go();
    std::mem::forget(cancel);
    Ok(())
}
