//! Models: parts of the runtime that are small enough for loom to explore every interleaving of their
//! threads, up to a bound.
//!
//! The models use the real code, not copies: the real memory with a ring of two slots, real producers, and
//! threads that run the real stage loop. Built pipelines are used through the public interface. Only the
//! start of a pipeline, where threads rendezvous before the first event, isn't explored. Each model states
//! its bounds; `docs/internals/models.md` lists the bounds that all models share.
//!
//! Each event is a loom `UnsafeCell`. A model fails if two threads access a slot without an ordering between
//! the accesses, or if a thread waits forever. Loom reports a race by panicking, and a stage catches panics.
//! The models therefore call [`Model::ends_well`], which fails if any stage has panicked.

mod abort;
mod barriers;
mod between;
mod blocking;
mod built;
mod declared;
mod end;
mod failure;
mod filter;
mod multi;
mod release;
mod single;
mod stop;
mod tap;
#[cfg(feature = "async")]
mod tasks;
mod writers;

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use disruptor_topology::{Producers, StageRow, Topology};
use loom::cell;

use crate::barrier::Barrier;
use crate::failure::Failure;
use crate::memory::{AnyMemory, Memory, RingMemory};
use crate::placement::HugePages;
use crate::poller::{OnDrop, Poller, WholeEvent};
use crate::producer::{Producer, ProducerTypes};
use crate::publication::{Multi, Publication, Single};
use crate::stage::{At, ByMut, ByRef, HandleMut, Handler, Stage, event, given, ring, run};
use crate::sync::{Arc, Ordering, Tally, thread};
use crate::wait::{Blocking, Wait, Waiters, Yielding};
use crate::{Closed, Sequence};

/// The number of slots in every model's ring. This is the smallest size at which a batch can wrap around.
const RING: usize = 2;

/// A timeout that never expires, because time doesn't pass in a model.
const FOREVER: Duration = Duration::from_secs(1 << 32);

/// Runs a model in every interleaving of its threads with at most this many preemptions (switches away from a
/// thread that could have continued). `LOOM_MAX_PREEMPTIONS` overrides the number.
fn check(preemptions: usize, model: impl Fn() + Sync + Send + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = builder.preemption_bound.or(Some(preemptions));
    builder.max_branches = 10_000;
    let orders = Arc::new(Tally::new(0));
    let tried = Arc::clone(&orders);
    builder.check(move || {
        tried.fetch_add(1, Ordering::Relaxed);
        model();
    });
    println!("{} orders", orders.load(Ordering::Relaxed));
}

/// An event of the models.
#[derive(Debug, Default)]
pub struct Event(cell::UnsafeCell<u64>);

// SAFETY: loom fails a model in which two threads access the value at the same time and one of them writes.
unsafe impl Sync for Event {}

impl Event {
    fn set(&mut self, value: u64) {
        // SAFETY: as above.
        self.0.with_mut(|place| unsafe { *place = value });
    }

    fn get(&self) -> u64 {
        // SAFETY: as above.
        self.0.with(|place| unsafe { *place })
    }
}

/// The memory of a declared pipeline.
struct Model<P, const STAGES: usize>(Arc<RingMemory<Event, P, RING, STAGES>>);

/// A producer of the pipeline.
type Producing<P, G, W, F, const STAGES: usize> = Producer<(RingMemory<Event, P, RING, STAGES>, G, W, F)>;

/// A poller of the pipeline.
type Polled<P, B, W, const STAGES: usize> = Poller<RingMemory<Event, P, RING, STAGES>, B, W, WholeEvent>;

/// A thread that runs a stage and returns the values that it has read.
type Running = thread::JoinHandle<Vec<u64>>;

const fn row(name: &'static str, after: &'static [usize]) -> StageRow {
    StageRow { name, after, gates: false, access: &[], workers: 1 }
}

/// The models use only two things from this topology: the names of the stages, and which stages may withhold
/// events from which other stages.
static STAGES: Topology = Topology {
    name: "",
    ring: RING,
    producers: Producers::Single,
    stages: &[row("a", &[]), row("b", &[0]), row("c", &[1])],
};

impl<const STAGES: usize> Model<Single, STAGES> {
    fn single() -> Self {
        Self::new()
    }
}

impl<const STAGES: usize> Model<Multi<RING>, STAGES> {
    fn multi() -> Self {
        Self::new()
    }
}

impl<P: Publication + 'static, const STAGES: usize> Model<P, STAGES> {
    fn new() -> Self {
        let ring = ring(event::<Event>());
        let memory = RingMemory::new(ring, &self::STAGES, Event::default, &mut HugePages::new(false));
        // Prevents the events from being dropped when the last stage ends. Only the models in `end` test that
        // behaviour.
        memory.control().end.enter();
        Self(memory)
    }

    /// Returns the first producer, with the gates `G` and the wait strategy `wait`. `F` lists the wait
    /// strategies of the first stages.
    fn producer<G, F: Waiters, W: Wait>(&self, wait: W) -> Producing<P, G, W, F, STAGES>
    where
        G: Barrier<RingMemory<Event, P, RING, STAGES>> + Default,
    {
        // SAFETY: each model names the last stages as gates, and calls this once.
        unsafe { Producer::new(Arc::clone(&self.0), G::default(), wait) }
    }

    /// Returns a producer that yields while it waits, for a pipeline whose first stages also yield.
    fn yielding<G>(&self) -> Producing<P, G, Yielding, Yielding, STAGES>
    where
        G: Barrier<RingMemory<Event, P, RING, STAGES>> + Default,
    {
        self.producer(yields())
    }

    /// Starts a stage that records the values of its events. It waits for `B`, and `F` lists the wait
    /// strategies of the stages that wait for it.
    fn reads<B, F: Waiters>(&self, word: usize, wait: impl Wait) -> Running
    where
        B: Barrier<RingMemory<Event, P, RING, STAGES>> + Default,
    {
        self.handles::<B, F, _>(word, wait, |_| ())
    }

    /// Like `reads`, but also passes each value to `handle`, which may fail, release or withhold it.
    fn handles<B, F: Waiters, R: crate::stage::Outcome>(
        &self,
        word: usize,
        wait: impl Wait,
        mut handle: impl FnMut(u64) -> R + Send + 'static,
    ) -> Running
    where
        B: Barrier<RingMemory<Event, P, RING, STAGES>> + Default,
    {
        let memory = Arc::clone(&self.0);
        thread::spawn(move || {
            let mut seen = Vec::new();
            let handler = |event: &Event, _: Sequence, _: bool| {
                let value = event.get();
                let outcome = handle(value);
                seen.push(value);
                outcome
            };
            run_stage::<_, B, F, _>(&memory, word, handler, wait);
            seen
        })
    }

    /// Starts a stage that multiplies each event's value by ten.
    fn writes<B, F: Waiters>(&self, word: usize, wait: impl Wait) -> thread::JoinHandle<()>
    where
        B: Barrier<RingMemory<Event, P, RING, STAGES>> + Default,
    {
        let memory = Arc::clone(&self.0);
        thread::spawn(move || {
            let handler = |event: &mut Event| {
                let value = event.get();
                event.set(value * 10);
            };
            run_writing_stage::<_, B, F, _, _>(&memory, word, handler, wait);
        })
    }

    /// Returns a poller that waits for `B`. `F` lists the wait strategies of the stages that wait for it.
    fn poller<B, F: Waiters, W: Wait>(&self, word: usize, wait: W, on_drop: OnDrop) -> Polled<P, B, W, STAGES>
    where
        B: Barrier<RingMemory<Event, P, RING, STAGES>> + Default,
    {
        let waits = (wait, F::WAKE);
        // SAFETY: each model gives a progress word to one stage or poller only, with a barrier for the events
        // that it reads.
        unsafe { Poller::new(Arc::clone(&self.0), word, B::default(), waits, WholeEvent, on_drop) }
    }

    fn failure(&self) -> Option<Failure> {
        self.0.control().failure()
    }

    /// Asserts that no stage has failed, either by itself or because loom found an error on its thread.
    fn ends_well(&self) {
        assert!(self.failure().is_none(), "{:?}", self.failure());
    }
}

/// Runs the real stage loop with a handler that reads.
fn run_stage<M, B, F, H>(memory: &M, word: usize, handler: H, wait: impl Wait)
where
    M: Memory<Event = Event>,
    B: Barrier<M> + Default,
    F: Waiters,
    H: Handler<Event> + Send,
{
    let mut stage = Stage::new(ByRef::new(given(handler))).wait(wait);
    stage.find_earlier_stages(memory, word);
    let at = At { name: STAGES.stages[word].name, word };
    // SAFETY: each model gives a progress word to one stage only, with a barrier for the events that it
    // reads.
    unsafe { run::<M, B, F, _, _, _, ()>(memory, at, &mut stage, &mut (), B::default()) };
}

/// Runs the real stage loop with a handler that writes.
fn run_writing_stage<M, B, F, H, Kind>(memory: &M, word: usize, handler: H, wait: impl Wait)
where
    M: Memory<Event = Event>,
    B: Barrier<M> + Default,
    F: Waiters,
    H: HandleMut<Event, Kind> + Send,
{
    let mut stage = Stage::new(ByMut::new(given(handler))).wait(wait);
    let at = At { name: STAGES.stages[word].name, word };
    // SAFETY: as above, and no stage runs in parallel with a writing stage.
    unsafe { run::<M, B, F, _, _, _, ()>(memory, at, &mut stage, &mut (), B::default()) };
}

/// Waits for a thread to end. A stage returns the values that it has read.
fn join<T>(thread: thread::JoinHandle<T>) -> T {
    thread.join().expect("no panic")
}

fn yields() -> Yielding {
    Yielding::default()
}

/// Parks at the first empty poll.
fn parks() -> Blocking {
    Blocking::after(0)
}

impl<Types: ProducerTypes<Event = Event>> Producer<Types> {
    fn try_send(&mut self, value: u64) -> Result<Sequence, Closed> {
        self.publish(|event| event.set(value))
    }

    fn send(&mut self, value: u64) -> Sequence {
        self.try_send(value).expect("it is open")
    }

    fn send_each(&mut self, values: RangeInclusive<u64>) {
        values.for_each(|value| _ = self.send(value));
    }

    /// Publishes `first` and the next value as one batch.
    fn send_pair(&mut self, first: u64) -> Range<Sequence> {
        self.publish_batch(2, |events| events.zip(first..).for_each(|(event, value)| event.set(value)))
            .expect("it is open")
    }

    fn send_until_refused(&mut self) -> Closed {
        (1..).find_map(|value| self.try_send(value).err()).expect("the pipeline closes")
    }
}
