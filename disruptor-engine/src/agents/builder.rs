//! Checks an engine's agents, and starts them.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Instant;

use disruptor_journal::{Decode, Encode};
use disruptor_runtime::__private::background;
use disruptor_runtime::ThreadPlace;
use disruptor_runtime::wait::Wait;

use super::AlertLimits;
use super::alerts::{Alert, Hook};
use super::codec::Codec;
use super::lanes::Lanes;
use super::options::AgentOptions;
use super::output::Output;
use super::places::{Cores, Places};
use super::publisher::{StreamPublisher, Target};
use super::resize::Workers;
use super::routing::{Route, Taken};
use super::shared::Shared;
use super::{Backend, Engine, MessageType, TypedPublisher, durable, memory, resize};
use crate::{Error, Options, Start, Stream};

/// Collects the agents of an [`Engine`].
#[must_use = "an engine runs after `start`"]
pub struct EngineBuilder<M: MessageType> {
    pub(super) agents: Vec<AgentOptions<M>>,
    pub(super) ring: Option<usize>,
    pub(super) memory: Vec<memory::Configure<M>>,
    durable: Option<(Log, Codec<M>)>,
    pub(super) stream: Options,
    pub(super) alerts: Option<(AlertLimits, Hook)>,
    pub(super) places: Places,
    #[cfg(feature = "config")]
    pub(super) config: Option<crate::config::EngineConfig>,
}

/// The stream of a durable engine.
enum Log {
    Directory(PathBuf),
    Open(Stream),
}

impl<M: MessageType> fmt::Debug for EngineBuilder<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EngineBuilder").field("agents", &self.agents).finish_non_exhaustive()
    }
}

impl<M: MessageType> EngineBuilder<M> {
    pub(super) fn new() -> Self {
        Self {
            agents: Vec::new(),
            ring: None,
            memory: Vec::new(),
            durable: None,
            stream: Options::new(),
            alerts: None,
            places: Places::default(),
            #[cfg(feature = "config")]
            config: None,
        }
    }

    /// Adds an agent. In a durable engine, a new agent starts at the oldest retained message.
    pub fn agent(mut self, agent: AgentOptions<M>) -> Self {
        self.agents.push(agent);
        self
    }

    /// Stores the messages in a stream in this directory. An existing stream is reopened. By default the
    /// engine runs in memory, which is faster but loses all messages and agent state when the engine stops.
    pub fn durable(self, directory: impl Into<PathBuf>) -> Self
    where
        M: Encode + Decode,
    {
        Self { durable: Some((Log::Directory(directory.into()), Codec::new())), ..self }
    }

    /// Runs durable agents on a stream that is already open, such as the outputs of a service. The stream
    /// keeps its options, so [`stream`](Self::stream) and [`ring`](Self::ring) have no effect, and no agent
    /// may use [`after`](AgentOptions::after).
    pub fn on(self, stream: Stream) -> Self
    where
        M: Encode + Decode,
    {
        Self { durable: Some((Log::Open(stream), Codec::new())), ..self }
    }

    /// Sets the options of a durable engine's stream. The engine sets the [`order`](Options::order) option
    /// itself.
    pub fn stream(self, stream: Options) -> Self {
        Self { stream, ..self }
    }

    /// Sets the number of slots in the ring, a power of two. The default is 8,192. Publishers block when that
    /// many messages are waiting for the slowest agent or for the disk.
    pub fn ring(self, slots: usize) -> Self {
        Self { ring: Some(slots), ..self }
    }

    /// Sets the wait strategy for the agents and publishers of an in-memory engine. The default is
    /// [`PhasedBackoff`](disruptor_runtime::wait::PhasedBackoff).
    pub fn wait<W: Wait + Clone>(mut self, wait: W) -> Self {
        self.memory.push(Box::new(move |builder| {
            builder.wait(wait.clone()).producer_wait(wait.clone());
        }));
        self
    }

    /// Pins agents to these cores, in the order in which the agents were added. Agents that have their own
    /// [cores](AgentOptions::cores) are skipped.
    pub fn cores(mut self, cores: impl IntoIterator<Item = usize>) -> Self {
        self.places.cores = Cores::List(cores.into_iter().collect());
        self
    }

    /// Chooses cores for the agents that have none of their own; see
    /// [`Pipeline::auto_cores`](disruptor_runtime::Pipeline::auto_cores).
    pub fn auto_cores(mut self) -> Self {
        self.places.cores = Cores::Auto;
        self
    }

    /// Sets the real-time priority of all agents that have no [priority](AgentOptions::priority) of their
    /// own.
    pub fn priority(mut self, priority: u8) -> Self {
        self.places.priority = Some(priority);
        self
    }

    /// Requests huge pages for the ring of an in-memory engine. If the OS has none, the engine starts without
    /// them.
    pub fn huge_pages(mut self, wanted: bool) -> Self {
        self.memory.push(Box::new(move |builder| {
            builder.huge_pages(wanted);
        }));
        self
    }

    /// Calls `hook` when an agent is stuck, falls behind or keeps failing. The hook runs on its own thread,
    /// and is called once for each problem unless the problem clears and recurs.
    ///
    /// `.on_alert(AlertLimits::default(), |alert| eprintln!("{alert}"))`
    pub fn on_alert(self, limits: AlertLimits, hook: impl FnMut(&Alert) + Send + 'static) -> Self {
        Self { alerts: Some((limits, Box::new(hook))), ..self }
    }

    /// Starts all agents.
    ///
    /// # Errors
    /// Returns [`Error::Agent`] or [`Error::Order`] if the agents' options are inconsistent. A durable engine
    /// also returns the errors of [`Options::open`].
    pub fn start(mut self) -> Result<Engine<M>, Error> {
        #[cfg(feature = "config")]
        self.apply_config()?;
        let workers = self.workers()?;
        let alerts = self.alerts.take();
        let mut engine = if self.durable.is_some() {
            self.start_durable(&workers)?
        } else {
            self.start_in_memory(&workers)?
        };
        if let Some((limits, hook)) = alerts {
            engine.alert_limits = limits;
            let (probe, (end, stops)) = (engine.probe(), channel());
            let watch = move || probe.watch(limits, hook, &stops);
            // This thread is never joined, because the user's hook might not return.
            background::spawn(thread::Builder::new().name("alerts".to_owned()), watch)
                .map_err(Error::Thread)?;
            engine.alerts = Some(end);
        }
        Ok(engine)
    }

    fn start_durable(self, workers: &Workers) -> Result<Engine<M>, Error> {
        let started = Instant::now();
        let is_ordered = self.agents.iter().any(|agent| !agent.after.is_empty());
        let order = is_ordered.then(|| self.order(workers));
        let (log, codec) = self.durable.expect("checked before");
        let ring = self.ring.unwrap_or(self.stream.ring);
        let stream = match (log, self.agents.iter().find(|agent| !agent.after.is_empty())) {
            (Log::Directory(directory), _) => Options { order, ring, ..self.stream }.open(directory)?,
            (Log::Open(stream), None) => stream,
            (Log::Open(_), Some(agent)) => {
                let problem =
                    "`after` needs an engine that opens its own stream; use `durable` instead of `on`";
                return Err(Error::Agent { agent: agent.name.clone(), problem: problem.to_owned() });
            }
        };
        let mut engine = Engine::new(Backend::Durable(stream.clone(), codec), &self.agents);
        let mut places = self.places.of(&self.agents, workers)?.into_iter();
        for options in self.agents {
            let options = Arc::new(options);
            let names = &workers[&options.name];
            if options.workers.is_some() {
                resize::apply(&stream, &options.name, workers)?;
            }
            let consumers = names.iter().map(|name| stream.named(name, Start::First));
            let mut consumers = consumers.collect::<Result<Vec<_>, _>>()?;
            let first = consumers.iter().map(|consumer| consumer.next_sequence()).min().unwrap_or(0);
            let taken = Arc::new(Taken::from(first));
            if options.share.is_by_load() {
                // After a restart, a message may go to a different worker than before. All workers therefore
                // resume at the slowest worker's position, so that no message is skipped.
                consumers.iter_mut().try_for_each(|consumer| consumer.seek(Start::At(first)))?;
            }
            for (index, (name, consumer)) in names.iter().zip(consumers).enumerate() {
                let shared = Arc::new(Shared::new(name, &options.name, started, Some(consumer.stopper())));
                let route = Route::new(Arc::clone(&options), (index, names.len()), Arc::clone(&taken));
                let output = engine.output(&options, &shared);
                // Assume that the agent has messages to replay, until its thread has checked.
                shared.progress.set_starting(consumer.next_sequence() > 0);
                let setup = durable::Setup {
                    options: Arc::clone(&options),
                    route,
                    codec,
                    output,
                    shared: Arc::clone(&shared),
                };
                let place = places.next().expect("each thread has one");
                engine.spawn(shared, place, move || durable::run(setup, consumer))?;
            }
        }
        Ok(engine)
    }

    fn start_in_memory(self, workers: &Workers) -> Result<Engine<M>, Error> {
        let names = self.agents.iter().flat_map(|agent| workers[&agent.name].clone()).collect();
        let slots = self.ring.unwrap_or(self.stream.ring);
        let (ring, mut pollers) = memory::open(slots, &self.memory, &self.order(workers), names)?;
        let notes = Arc::clone(&ring.notes);
        let mut engine = Engine::new(Backend::Memory(ring), &self.agents);
        let mut places = self.places.of(&self.agents, workers)?.into_iter();
        let shared =
            |agent, name: &String| (name.clone(), Arc::new(Shared::new(name, agent, notes.started, None)));
        let all: BTreeMap<String, Arc<Shared>> = (workers.iter())
            .flat_map(|(agent, names)| names.iter().map(move |name| shared(agent, name)))
            .collect();
        let before: BTreeMap<String, Vec<Arc<Shared>>> = (self.agents.iter())
            .map(|agent| {
                let before = self.all_before(agent).into_iter().flat_map(|before| &workers[before]);
                (agent.name.clone(), before.map(|name| Arc::clone(&all[name])).collect())
            })
            .collect();
        for options in self.agents {
            let options = Arc::new(options);
            let names = &workers[&options.name];
            let taken = Arc::new(Taken::default());
            for (index, name) in names.iter().enumerate() {
                let shared = Arc::clone(&all[name]);
                let place = memory::Place {
                    route: Route::new(Arc::clone(&options), (index, names.len()), Arc::clone(&taken)),
                    output: engine.output(&options, &shared),
                    before: before[&options.name].clone(),
                    options: Arc::clone(&options),
                    shared: Arc::clone(&shared),
                    ring: slots,
                    notes: Arc::clone(&notes),
                    state: None,
                    dead: None,
                    overtaking: options.is_urgent_first.then(memory::Overtaking::default),
                };
                let poller = pollers.take(name).expect("each worker has one");
                engine.spawn(shared, places.next().expect("each thread has one"), move || {
                    memory::run(place, poller)
                })?;
            }
        }
        Ok(engine)
    }

    /// Returns the names of all agents that must handle a message before this one, directly or not.
    fn all_before<'a>(&'a self, agent: &'a AgentOptions<M>) -> Vec<&'a String> {
        let mut found: Vec<&String> = agent.after.iter().collect();
        let mut next = 0;
        while let Some(name) = found.get(next) {
            let after =
                self.agents.iter().filter(|agent| agent.name == **name).flat_map(|agent| &agent.after);
            let new: Vec<_> = after.filter(|before| !found.contains(before)).collect();
            found.extend(new);
            next += 1;
        }
        found
    }

    fn workers(&self) -> Result<Workers, Error> {
        let wrong = |agent: &str, problem: &str| Error::Agent {
            agent: agent.to_owned(),
            problem: problem.to_owned(),
        };
        let mut workers = BTreeMap::new();
        for AgentOptions { name, workers: count, .. } in &self.agents {
            let is_name = name.starts_with(|first: char| first.is_ascii_alphabetic())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
            if !is_name {
                return Err(wrong(
                    name,
                    "choose a name of ASCII letters, digits and `_`, with a letter first",
                ));
            }
            let names = match count {
                None => vec![name.clone()],
                Some(0) => return Err(wrong(name, "give it at least one worker")),
                Some(count) => (0..*count).map(|index| format!("{name}_{index}")).collect(),
            };
            if workers.insert(name.clone(), names).is_some() {
                return Err(wrong(name, "another agent has this name, so choose another one"));
            }
        }
        for agent in &self.agents {
            if agent.is_urgent_first && self.durable.is_some() {
                return Err(wrong(&agent.name, "a durable stream has one order, so remove `urgent_first`"));
            }
            if agent.is_urgent_first && agent.share.is_by_load() {
                return Err(wrong(
                    &agent.name,
                    "`urgent_first` needs `workers` instead of `workers_by_load`",
                ));
            }
            if let Some(unknown) = agent.after.iter().find(|before| !workers.contains_key(*before)) {
                let problem =
                    format!("its upstream agent `{unknown}` doesn't exist: add an agent with that name");
                return Err(wrong(&agent.name, &problem));
            }
        }
        Ok(workers)
    }

    /// Returns the order of all workers as chains.
    fn order(&self, workers: &Workers) -> String {
        let group = |names: Vec<&str>| match &names[..] {
            [name] => (*name).to_owned(),
            names => format!("({})", names.join(", ")),
        };
        let names = |agent: &String| workers[agent].iter().map(String::as_str);
        let chains = self.agents.iter().map(|agent| {
            let own = group(names(&agent.name).collect());
            let before: Vec<_> = agent.after.iter().flat_map(names).collect();
            if before.is_empty() { format!("< {own} >") } else { format!("< {} -> {own} >", group(before)) }
        });
        chains.collect::<Vec<_>>().join(" ")
    }
}

impl<M: MessageType> Backend<M> {
    /// Creates a publisher for an agent or a user.
    pub(super) fn publisher(&self, lanes: &Arc<Lanes>) -> TypedPublisher<M> {
        let target = match self {
            Self::Memory(ring) => Target::Memory(ring.publisher()),
            Self::Durable(stream, codec) => Target::Durable(StreamPublisher::new(stream.publisher(), *codec)),
        };
        TypedPublisher::new(target, Arc::clone(lanes))
    }
}

impl<M: MessageType> Engine<M> {
    fn output(&self, options: &AgentOptions<M>, shared: &Arc<Shared>) -> Output<M> {
        Output::new(&options.name, self.publisher(), options.outbox, Arc::clone(shared))
    }

    /// Starts a thread, and waits until its affinity and priority are applied.
    fn spawn(
        &mut self,
        shared: Arc<Shared>,
        place: ThreadPlace,
        run: impl FnOnce() + Send + 'static,
    ) -> Result<(), Error> {
        let name = shared.name.clone();
        self.agents.push(Arc::clone(&shared));
        let (placed, result) = channel();
        let run = move || {
            // The send can't fail, because `spawn` is waiting for this result.
            let _ = placed.send(place.apply());
            shared.thread.begin();
            run();
        };
        let thread = thread::Builder::new().name(name.clone()).spawn(run).map_err(Error::Thread)?;
        self.threads.push(thread);
        let refused = result.recv().ok().and_then(Result::err);
        refused.map_or(Ok(()), |error| Err(Error::Agent { agent: name, problem: error.to_string() }))
    }
}
