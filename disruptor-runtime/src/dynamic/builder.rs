//! Describes a pipeline at run time, and builds it.

use std::fmt;
use std::marker::PhantomData;

use disruptor_topology::parse;

use super::built::Built;
use super::erased::AnyWait;
use super::memory::Dynamic;
use super::new_stage::new_stage;
use super::problem::{self, BuildError, MAX_SLOTS, Problem};
use super::registry::Registry;
use super::stage::Stage;
use super::{Many, One};
use crate::Sequence;
use crate::memory::{Memory, begin_at};
use crate::placement::{Cores, HugePages, SystemSettings};
use crate::producer::Overflow;
use crate::publication::Publication;
use crate::stack::with_room_for;
use crate::sync::{Arc, UnsafeCell};
use crate::wait::{PhasedBackoff, Wait};

/// The default number of progress words. Each stage and each worker needs one.
const DEFAULT_WORDS: usize = 64;

/// Builds a pipeline whose stages are known only at run time. The [module](super) has an example.
///
/// 1. Create the builder with [`single`](Self::single) or [`multi`](Builder::multi), for one or several
///    producers.
/// 2. Add the stages: in code with [`handle_events_with`](Self::handle_events_with) and
///    [`after`](Self::after), or from a string with [`chains`](Self::chains).
/// 3. Call [`build`](Self::build). It returns all errors in the description at once, each with a suggested
///    fix.
/// 4. Start the pipeline with [`Built::spawn`].
///
/// Events must be `Send` and `Sync`, as any two stages may read them at the same time.
#[must_use = "a builder does nothing before `build`"]
pub struct Builder<E, P = One> {
    ring: usize,
    event: Box<dyn FnMut() -> E>,
    name: String,
    wait: AnyWait,
    producer_wait: AnyWait,
    wakes: bool,
    overflow: Overflow,
    settings: SystemSettings,
    room: usize,
    first: Sequence,
    stages: Vec<(Stage<E>, Vec<String>)>,
    arrows: Vec<(String, String)>,
    problems: Vec<Problem>,
    producers: PhantomData<fn() -> P>,
}

impl<E: Send + Sync + 'static> Builder<E> {
    /// Describes a pipeline with one producer. `ring` is the number of slots, and must be a power of two.
    /// `event` creates the initial event for each slot.
    pub fn single(ring: usize, event: impl FnMut() -> E + 'static) -> Self {
        Self::new(ring, event)
    }
}

impl<E: Send + Sync + 'static> Builder<E, Many> {
    /// Describes a pipeline with several producers. To get more producers, clone the producer that the
    /// pipeline returns. `ring` and `event` mean the same as for [`single`](Builder::single).
    pub fn multi(ring: usize, event: impl FnMut() -> E + 'static) -> Self {
        Self::new(ring, event)
    }
}

impl<E: Send + Sync + 'static, P: Publication + 'static> Builder<E, P> {
    fn new(ring: usize, event: impl FnMut() -> E + 'static) -> Self {
        Self {
            ring,
            event: Box::new(event),
            name: String::new(),
            wait: AnyWait::new(PhasedBackoff::default()),
            producer_wait: AnyWait::new(PhasedBackoff::default()),
            wakes: false,
            overflow: Overflow::default(),
            settings: SystemSettings::default(),
            room: DEFAULT_WORDS,
            first: 0,
            stages: Vec::new(),
            arrows: Vec::new(),
            problems: Vec::new(),
            producers: PhantomData,
        }
    }

    /// Sets the pipeline's name. It appears in drawings, and at the beginning of the thread names.
    pub fn name(&mut self, name: impl Into<String>) -> &mut Self {
        self.name = name.into();
        self
    }

    /// Sets how stages wait for events, unless a stage has its own wait strategy. The default is
    /// [`PhasedBackoff`].
    pub fn wait<W: Wait + Clone>(&mut self, wait: W) -> &mut Self {
        self.wait = AnyWait::new(wait);
        self
    }

    /// Sets how producers wait for free slots. The default is [`PhasedBackoff`].
    pub fn producer_wait<W: Wait + Clone>(&mut self, wait: W) -> &mut Self {
        self.producer_wait = AnyWait::new(wait);
        self
    }

    /// Sets what happens to an event that is [offered](crate::Producer::offer) while the ring is full.
    pub fn overflow(&mut self, rule: Overflow) -> &mut Self {
        self.overflow = rule;
        self
    }

    /// Pins the stages' threads to these cores, in the order in which the stages were added. Stages with a
    /// core of their own keep it.
    pub fn cores(&mut self, cores: impl IntoIterator<Item = usize>) -> &mut Self {
        self.settings.cores = Cores::List(cores.into_iter().collect());
        self
    }

    /// Chooses cores for the stages' threads and pins them; see
    /// [`Pipeline::auto_cores`](crate::Pipeline::auto_cores).
    pub fn auto_cores(&mut self) -> &mut Self {
        self.settings.cores = Cores::Auto;
        self
    }

    /// Gives the stages' threads a real-time priority; see [`Pipeline::priority`](crate::Pipeline::priority).
    pub fn priority(&mut self, priority: u8) -> &mut Self {
        self.settings.priority = Some(priority);
        self
    }

    /// Requests huge pages for the ring; see [`Pipeline::huge_pages`](crate::Pipeline::huge_pages).
    pub fn huge_pages(&mut self, wanted: bool) -> &mut Self {
        self.settings.huge_pages = wanted;
        self
    }

    /// Measures each stage's latency; see [`Pipeline::latency`](crate::Pipeline::latency).
    pub fn latency(&mut self, wanted: bool) -> &mut Self {
        self.settings.latency = wanted;
        self
    }

    /// Sets the stack size of the stages' threads, in bytes; see
    /// [`Pipeline::stack_size`](crate::Pipeline::stack_size).
    pub fn stack_size(&mut self, bytes: usize) -> &mut Self {
        self.settings.stack_size = Some(bytes);
        self
    }

    /// Sets how many stages and workers the pipeline can have at a time, including those added later. The
    /// default is 64. Each worker of a pool counts. A pipeline can never have more than 64 *stages*.
    pub fn room_for(&mut self, stages_and_workers: usize) -> &mut Self {
        self.room = stages_and_workers;
        self
    }

    /// Makes the pipeline send wake-ups even if none of its initial stages has a blocking wait strategy. Call
    /// this if you will add stages with a blocking wait strategy later. Without wake-ups, those stages sleep
    /// for 50 µs at a time instead of parking.
    pub fn wake_ups(&mut self) -> &mut Self {
        self.wakes = true;
        self
    }

    /// Adds stages that wait for the producers. Returns them as a group, to which you can add downstream
    /// stages.
    pub fn handle_events_with(&mut self, stages: impl IntoIterator<Item = Stage<E>>) -> Group<'_, E, P> {
        self.add(stages, Vec::new())
    }

    /// Returns the stages with these names as a group, to which you can add downstream stages. The named
    /// stages may be added before or after this call.
    pub fn after<N: Into<String>>(&mut self, names: impl IntoIterator<Item = N>) -> Group<'_, E, P> {
        let names = names.into_iter().map(Into::into).collect();
        Group { builder: self, names }
    }

    /// Makes the stage `to` wait for the stage `from`. Both stages must be added separately.
    pub fn arrow(&mut self, from: impl Into<String>, to: impl Into<String>) -> &mut Self {
        self.arrows.push((from.into(), to.into()));
        self
    }

    /// Adds stages in the order that a string describes, for example from a config file: `< a -> (b, c) ->
    /// d > < b -> e >`. The syntax is the same as in `disruptor!`.
    ///
    /// Write a pool as `[work; 4]`. In a pipeline that is built at run time, each stage has its own thread,
    /// so `a + b` means `a -> b`. [`build`](Self::build) reports errors in the string.
    pub fn chains(&mut self, chains: &str, stages: impl IntoIterator<Item = Stage<E>>) -> &mut Self {
        let given: Vec<_> = stages.into_iter().collect();
        match parse(chains) {
            Err(findings) => {
                self.problems.extend(findings.iter().map(|finding| problem::in_text(finding, chains)))
            }
            Ok(graph) => {
                for stage in graph.stages() {
                    let (name, count) = (graph.name(stage), graph.workers(stage));
                    match given.iter().find(|stage| stage.name == name).map(Stage::workers) {
                        None => self.problems.push(problem::not_given(name)),
                        Some(workers) if count > 1 && workers != count => {
                            self.problems.push(problem::other_count(name, count, workers));
                        }
                        Some(_) => {}
                    }
                }
                let arrow = |(_, from, to)| (graph.name(from).to_owned(), graph.name(to).to_owned());
                self.arrows.extend(graph.edges().map(arrow));
                let unused = given.iter().filter(|stage| graph.stage_named(&stage.name).is_none());
                self.problems.extend(unused.map(|stage| problem::not_in_chains(&stage.name)));
            }
        }
        self.stages.extend(given.into_iter().map(|stage| (stage, Vec::new())));
        self
    }

    fn add(&mut self, stages: impl IntoIterator<Item = Stage<E>>, after: Vec<String>) -> Group<'_, E, P> {
        let mut names = Vec::new();
        for stage in stages {
            names.push(stage.name.clone());
            self.stages.push((stage, after.clone()));
        }
        Group { builder: self, names }
    }

    /// Starts the stream at this sequence instead of 0, to test high sequences.
    #[doc(hidden)]
    pub fn begin_at(&mut self, first: Sequence) -> &mut Self {
        self.first = first;
        self
    }

    /// Checks the description, then allocates and fills the ring.
    ///
    /// # Errors
    /// [`BuildError`] with every error in the description: cycles, stages that write events while another
    /// stage accesses them, unknown or duplicate names, a missing stage, or an invalid ring size.
    ///
    /// # Panics
    /// If the function that fills the slots panics.
    pub fn build(self) -> Result<Built<E, P>, BuildError> {
        let Self { ring, event, mut problems, .. } = self;
        let mut registry = Registry::new(&self.name, ring, P::PRODUCERS, self.room);
        let new_stages: Vec<_> = self.stages.iter().map(|(stage, after)| new_stage(stage, after)).collect();
        let joined = registry.join(&new_stages, &self.arrows).unwrap_or_else(|found| {
            problems.extend(found);
            Vec::new()
        });
        if !ring.is_power_of_two() || ring > MAX_SLOTS {
            problems.push(problem::ring(ring));
        }
        if !problems.is_empty() {
            return Err(BuildError { problems });
        }
        let mut pages = HugePages::new(self.settings.huge_pages);
        let slots = fill(ring, event, &mut pages)
            .ok_or_else(|| BuildError { problems: vec![problem::memory(ring, size_of::<E>())] })?;
        let stages: Vec<_> = self.stages.into_iter().map(|(stage, _)| stage).zip(joined).collect();
        let wakes = self.wakes
            || self.wait.blocks
            || self.producer_wait.blocks
            || stages.iter().any(|(stage, _)| stage.wait.as_ref().is_some_and(|wait| wait.blocks));
        let memory = Arc::new(Dynamic::new(slots, registry, wakes));
        if self.first > 0 {
            begin_at(&*memory, self.first);
            memory.begin_gates();
        }
        let wait = self.wait.in_pipeline(wakes);
        let producer_wait = self.producer_wait.in_pipeline(wakes);
        if self.settings.latency {
            memory.cold().control.measure_latency();
        }
        for (_, joined) in &stages {
            // Nothing is published yet, so all stages begin with the first event.
            memory.add_gates(&joined.words, if joined.gates { &joined.words } else { &[] });
        }
        Ok(Built {
            memory,
            stages,
            wait,
            producer_wait,
            overflow: self.overflow,
            settings: self.settings,
            pages: pages.made(),
        })
    }
}

/// Creates the slots. Returns `None` if there isn't enough memory.
fn fill<E>(
    ring: usize,
    mut event: Box<dyn FnMut() -> E>,
    pages: &mut HugePages,
) -> Option<Box<[UnsafeCell<E>]>> {
    let mut slots: Vec<UnsafeCell<E>> = Vec::new();
    slots.try_reserve_exact(ring).ok()?;
    pages.before_writing_all(slots.as_mut_ptr(), ring);
    with_room_for::<E, _>(|| slots.resize_with(ring, || UnsafeCell::new(event())));
    Some(slots.into_boxed_slice())
}

/// A group of stages of a [`Builder`], to which you can add downstream stages.
pub struct Group<'a, E, P = One> {
    builder: &'a mut Builder<E, P>,
    names: Vec<String>,
}

impl<E: Send + Sync + 'static, P: Publication + 'static> Group<'_, E, P> {
    /// Adds stages that each wait for the whole group. Returns them as the next group.
    pub fn then(self, stages: impl IntoIterator<Item = Stage<E>>) -> Self {
        self.builder.add(stages, self.names)
    }

    /// The same as [`then`](Self::then).
    pub fn and_then(self, stages: impl IntoIterator<Item = Stage<E>>) -> Self {
        self.then(stages)
    }

    /// Adds the stages with these names to the group.
    pub fn and<N: Into<String>>(mut self, names: impl IntoIterator<Item = N>) -> Self {
        self.names.extend(names.into_iter().map(Into::into));
        self
    }
}

impl<E, P> fmt::Debug for Builder<E, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("name", &self.name)
            .field("ring", &self.ring)
            .field("stages", &self.stages)
            .finish_non_exhaustive()
    }
}

impl<E, P> fmt::Debug for Group<'_, E, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Group").field(&self.names).finish()
    }
}
