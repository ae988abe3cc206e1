//! Checks an engine's agents, and starts them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Instant;

use disruptor_runtime::__private::background;
use disruptor_runtime::{Sequence, ThreadPlace};

use super::builder::{EngineBuilder, Log};
use super::options::AgentOptions;
use super::output::Output;
use super::resize::Workers;
use super::routing::{Route, Taken};
use super::settings::Settings;
use super::shared::Shared;
use super::{Backend, Engine, MessageType, durable, memory, resize, ring};
use crate::{Consumer, Error, Options, Start, Stream};

/// The state that each worker shares with the engine, by the worker's name.
type SharedStates = BTreeMap<String, Arc<Shared>>;

fn shared_states(workers: &Workers, started: Instant) -> SharedStates {
    let mut states = BTreeMap::new();
    for (agent, names) in workers {
        for name in names {
            states.insert(name.clone(), Arc::new(Shared::new(name, agent, started, None)));
        }
    }
    states
}

/// Opens a consumer for each worker of a durable agent, after applying a changed number of workers. Also
/// returns the slowest worker's position.
fn open_consumers<M: MessageType>(
    stream: &Stream,
    settings: &Settings<M>,
    workers: &Workers,
) -> Result<(Vec<Consumer>, Sequence), Error> {
    if settings.workers.is_some() {
        resize::apply(stream, &settings.name, workers)?;
    }
    let consumers = workers[&settings.name].iter().map(|name| stream.named(name, Start::First));
    let mut consumers = consumers.collect::<Result<Vec<_>, _>>()?;
    let slowest_position = consumers.iter().map(|consumer| consumer.next_sequence()).min().unwrap_or(0);
    if settings.share.is_by_load() {
        // After a restart, a message may go to a different worker than before. All workers therefore resume
        // at the slowest worker's position, so that no message is skipped.
        for consumer in &mut consumers {
            consumer.seek(Start::At(slowest_position))?;
        }
    }
    Ok((consumers, slowest_position))
}

impl<M: MessageType> EngineBuilder<M> {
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
            let probe = engine.probe();
            let (end, stops) = channel();
            let watch = move || probe.watch(limits, hook, &stops);
            // This thread is never joined, because the user's hook might not return.
            background::spawn(thread::Builder::new().name("alerts".to_owned()), watch)
                .map_err(Error::Thread)?;
            engine.alerts = Some(end);
        }
        Ok(engine)
    }

    /// Opens the stream, unless the user has, and starts a thread with a named consumer for each worker.
    fn start_durable(self, workers: &Workers) -> Result<Engine<M>, Error> {
        let started = Instant::now();
        let agent_with_upstream =
            self.agents.iter().map(|agent| &agent.settings).find(|agent| !agent.after.is_empty());
        let order = if agent_with_upstream.is_some() { Some(self.order(workers)) } else { None };
        let (log, codec) = self.durable.expect("checked before");
        let ring = self.ring.unwrap_or(self.stream.ring);
        let stream = match (log, agent_with_upstream) {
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
        for AgentOptions { settings, factory } in self.agents {
            let settings = Arc::new(settings);
            let names = &workers[&settings.name];
            let (consumers, slowest_position) = open_consumers(&stream, &settings, workers)?;
            let taken = Arc::new(Taken::from(slowest_position));
            for (index, (name, consumer)) in names.iter().zip(consumers).enumerate() {
                let shared = Arc::new(Shared::new(name, &settings.name, started, Some(consumer.stopper())));
                let route = Route::new(Arc::clone(&settings), index, names.len(), Arc::clone(&taken));
                let output = engine.output(&settings, &shared);
                // Assume that the agent has messages to replay, until its thread has checked.
                shared.progress.set_starting(consumer.next_sequence() > 0);
                let setup = durable::Setup {
                    settings: Arc::clone(&settings),
                    factory: Arc::clone(&factory),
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

    /// Creates the ring, and starts a thread with a poller for each worker.
    fn start_in_memory(self, workers: &Workers) -> Result<Engine<M>, Error> {
        let names = self.settings().flat_map(|agent| workers[&agent.name].clone()).collect();
        let slots = self.ring.unwrap_or(self.stream.ring);
        let (ring, mut pollers) = ring::open(slots, &self.memory, &self.order(workers), names)?;
        let notes = Arc::clone(&ring.notes);
        let mut engine = Engine::new(Backend::Memory(ring), &self.agents);
        let mut thread_places = self.places.of(&self.agents, workers)?.into_iter();
        let states = shared_states(workers, notes.started);
        let upstream_states = self.upstream_states(workers, &states);
        for AgentOptions { settings, factory } in self.agents {
            let settings = Arc::new(settings);
            let names = &workers[&settings.name];
            let taken = Arc::new(Taken::default());
            for (index, name) in names.iter().enumerate() {
                let shared = Arc::clone(&states[name]);
                let place = memory::Place {
                    route: Route::new(Arc::clone(&settings), index, names.len(), Arc::clone(&taken)),
                    output: engine.output(&settings, &shared),
                    before: upstream_states[&settings.name].clone(),
                    settings: Arc::clone(&settings),
                    shared: Arc::clone(&shared),
                    ring: slots,
                    notes: Arc::clone(&notes),
                    state: None,
                    dead: None,
                    overtaking: if settings.is_urgent_first {
                        Some(memory::Overtaking::default())
                    } else {
                        None
                    },
                };
                let poller = pollers.take(name).expect("each worker has one");
                let factory = Arc::clone(&factory);
                let run = move || {
                    memory::run(place, poller, |place, poller| factory.handle_in_memory(place, poller))
                };
                engine.spawn(shared, thread_places.next().expect("each thread has one"), run)?;
            }
        }
        Ok(engine)
    }

    fn settings(&self) -> impl Iterator<Item = &Settings<M>> {
        self.agents.iter().map(|agent| &agent.settings)
    }

    /// Returns, for each agent, the states of all workers that must handle a message before it.
    fn upstream_states(
        &self,
        workers: &Workers,
        states: &SharedStates,
    ) -> BTreeMap<String, Vec<Arc<Shared>>> {
        let mut by_agent = BTreeMap::new();
        for agent in self.settings() {
            let names = self.all_before(agent).into_iter().flat_map(|upstream| &workers[upstream]);
            let upstream: Vec<_> = names.map(|name| Arc::clone(&states[name])).collect();
            by_agent.insert(agent.name.clone(), upstream);
        }
        by_agent
    }

    /// Returns the names of all agents that must handle a message before this one, directly or not.
    fn all_before<'a>(&'a self, agent: &'a Settings<M>) -> Vec<&'a String> {
        let mut found: Vec<&String> = agent.after.iter().collect();
        let mut next = 0;
        while let Some(name) = found.get(next) {
            let after = self.settings().filter(|agent| agent.name == **name).flat_map(|agent| &agent.after);
            let new: Vec<_> = after.filter(|before| !found.contains(before)).collect();
            found.extend(new);
            next += 1;
        }
        found
    }

    /// Checks the agents' names and options, and returns the names of each agent's workers.
    fn workers(&self) -> Result<Workers, Error> {
        let wrong = |agent: &str, problem: &str| Error::Agent {
            agent: agent.to_owned(),
            problem: problem.to_owned(),
        };
        let mut workers = BTreeMap::new();
        for Settings { name, workers: count, .. } in self.settings() {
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
        for agent in self.settings() {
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

    /// Returns the order of all workers as chains, such as `< check > < check -> (save_0, save_1) >`.
    fn order(&self, workers: &Workers) -> String {
        let group = |names: Vec<&str>| match &names[..] {
            [name] => (*name).to_owned(),
            names => format!("({})", names.join(", ")),
        };
        let names = |agent: &String| workers[agent].iter().map(String::as_str);
        let chains = self.settings().map(|agent| {
            let own = group(names(&agent.name).collect());
            let before: Vec<_> = agent.after.iter().flat_map(names).collect();
            if before.is_empty() { format!("< {own} >") } else { format!("< {} -> {own} >", group(before)) }
        });
        chains.collect::<Vec<_>>().join(" ")
    }
}

impl<M: MessageType> Engine<M> {
    fn output(&self, settings: &Settings<M>, shared: &Arc<Shared>) -> Output<M> {
        Output::new(settings, self.publisher(), Arc::clone(shared))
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
        match result.recv() {
            Ok(Err(error)) => Err(Error::Agent { agent: name, problem: error.to_string() }),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }
}
