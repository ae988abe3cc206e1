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
use super::routing::{FirstUnclaimed, Route};
use super::settings::Settings;
use super::shared::Shared;
use super::{Backend, Engine, MessageType, durable, memory, resize, ring};
use crate::{Consumer, Error, Options, Start, Stream};

/// Opens a consumer for each worker of a durable agent. Returns them, and the slowest worker's position.
fn open_consumers<M: MessageType>(
    stream: &Stream,
    settings: &Settings<M>,
    workers: &Workers,
) -> Result<(Vec<Consumer>, Sequence), Error> {
    if settings.workers.is_some() {
        // The workers may have changed since the last start.
        resize::apply(stream, &settings.name, workers, settings.share.name())?;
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

fn agent_error(agent: &str, problem: &str) -> Error {
    Error::Agent { agent: agent.to_owned(), problem: problem.to_owned() }
}

/// Returns the names of an agent's workers. Fails if the agent's name or its number of workers is invalid.
fn worker_names<M: MessageType>(agent: &Settings<M>) -> Result<Vec<String>, Error> {
    let name = &agent.name;
    let is_name = name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if !is_name {
        let problem = "choose a name of ASCII letters, digits and `_`, with a letter first";
        return Err(agent_error(name, problem));
    }
    match agent.workers {
        None => Ok(vec![name.clone()]),
        Some(0) => Err(agent_error(name, "give it at least one worker")),
        Some(count) => Ok((0..count).map(|index| format!("{name}_{index}")).collect()),
    }
}

/// Describes which workers an agent's own workers wait for, in the syntax of a pipeline's chains:
/// `< UPSTREAM -> OWN >`, or just `< OWN >` if the agent waits for no other agent.
fn chain<M: MessageType>(agent: &Settings<M>, workers: &Workers) -> String {
    let own: Vec<&str> = workers[&agent.name].iter().map(String::as_str).collect();
    if agent.after.is_empty() {
        return format!("< {} >", chain_step(&own));
    }
    let upstream: Vec<&str> =
        agent.after.iter().flat_map(|name| &workers[name]).map(String::as_str).collect();
    format!("< {} -> {} >", chain_step(&upstream), chain_step(&own))
}

/// Writes the names of workers as one step of a chain: `a`, or `(a, b)` for several.
fn chain_step(names: &[&str]) -> String {
    match names {
        [name] => (*name).to_owned(),
        _ => format!("({})", names.join(", ")),
    }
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
        let workers = self.checked_workers()?;
        let alerts = self.alerts.take();
        let mut engine = if self.durable.is_some() {
            self.start_durable(&workers)?
        } else {
            self.start_in_memory(&workers)?
        };
        if let Some((limits, hook)) = alerts {
            engine.alert_limits = limits;
            let status_reader = engine.probe();
            // Nothing is ever sent on this channel. The alert thread stops when the engine drops the sender.
            let (stop_on_drop, stop_signal) = channel();
            let watch = move || status_reader.watch(limits, hook, &stop_signal);
            // This thread is never joined, because the user's hook might not return.
            background::spawn(thread::Builder::new().name("alerts".to_owned()), watch)
                .map_err(Error::Thread)?;
            engine.alert_thread_guard = Some(stop_on_drop);
        }
        Ok(engine)
    }

    /// Opens the stream, unless the user has, and starts a thread with a named consumer for each worker.
    fn start_durable(self, workers: &Workers) -> Result<Engine<M>, Error> {
        let started = Instant::now();
        let has_order = self.settings().any(|agent| !agent.after.is_empty());
        let order = has_order.then(|| self.order(workers));
        let ring = self.ring.unwrap_or(self.stream_options.ring);
        let (log, codec) = self.durable.expect("checked before");
        let stream = match log {
            Log::Directory(directory) => Options { order, ring, ..self.stream_options }.open(directory)?,
            Log::Open(stream) => {
                // `after` orders the stream's consumers, and that order can be set only while opening a
                // stream.
                if let Some(agent) = self.agents.iter().find(|agent| !agent.settings.after.is_empty()) {
                    let problem =
                        "`after` needs an engine that opens its own stream; use `durable` instead of `on`";
                    return Err(agent_error(&agent.settings.name, problem));
                }
                stream
            }
        };

        let mut engine = Engine::new(Backend::Durable(stream.clone(), codec), &self.agents);
        let mut places = self.places.place_all_workers(&self.agents, workers)?.into_iter();
        for AgentOptions { settings, factory } in self.agents {
            let settings = Arc::new(settings);
            let names = &workers[&settings.name];
            let (consumers, slowest_position) = open_consumers(&stream, &settings, workers)?;
            // Workers that share messages by load claim each one by advancing this common counter.
            let first_unclaimed = Arc::new(FirstUnclaimed::from(slowest_position));
            for (index, (name, consumer)) in names.iter().zip(consumers).enumerate() {
                let shared = Arc::new(Shared::new(name, &settings.name, started, Some(consumer.stopper())));
                // A worker's lag leaves out the messages to replay until its thread has counted them.
                // `is_starting` shows that the lag may still be too low.
                let may_need_replay = consumer.next_sequence() > 0;
                shared.progress.set_starting(may_need_replay);
                let route =
                    Route::new(Arc::clone(&settings), index, names.len(), Arc::clone(&first_unclaimed));
                let setup = durable::Setup {
                    route,
                    output: engine.output(&settings, &shared),
                    settings: Arc::clone(&settings),
                    factory: Arc::clone(&factory),
                    codec,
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
        let all_names = self.settings().flat_map(|agent| workers[&agent.name].clone()).collect();
        let slots = self.ring.unwrap_or(self.stream_options.ring);
        let (ring, mut pollers) =
            ring::open(slots, &self.memory_ring_settings, &self.order(workers), all_names)?;
        let notes = Arc::clone(&ring.notes);
        let mut engine = Engine::new(Backend::Memory(ring), &self.agents);
        let mut places = self.places.place_all_workers(&self.agents, workers)?.into_iter();
        let mut states = BTreeMap::new();
        for (agent, names) in workers {
            for name in names {
                states.insert(name, Arc::new(Shared::new(name, agent, notes.started, None)));
            }
        }
        let upstream_states = |agent| {
            let names = self.all_upstream_agents(agent).into_iter().flat_map(|upstream| &workers[upstream]);
            names.map(|name| Arc::clone(&states[name])).collect()
        };
        let upstreams: Vec<Vec<_>> = self.settings().map(upstream_states).collect();

        for (AgentOptions { settings, factory }, upstream) in self.agents.into_iter().zip(upstreams) {
            let settings = Arc::new(settings);
            let names = &workers[&settings.name];
            // Workers that share messages by load claim each one by advancing this common counter.
            let first_unclaimed = Arc::new(FirstUnclaimed::default());
            for (index, name) in names.iter().enumerate() {
                let shared = Arc::clone(&states[name]);
                let route =
                    Route::new(Arc::clone(&settings), index, names.len(), Arc::clone(&first_unclaimed));
                let setup = memory::Setup {
                    route,
                    output: engine.output(&settings, &shared),
                    upstream: upstream.clone(),
                    settings: Arc::clone(&settings),
                    shared: Arc::clone(&shared),
                    ring_slots: slots,
                    notes: Arc::clone(&notes),
                    snapshot: None,
                    unreported_dead_letter: None,
                    overtaking: settings.is_urgent_first.then(memory::Overtaking::default),
                };
                let poller = pollers.take(name).expect("each worker has one");
                let factory = Arc::clone(&factory);
                let run = move || {
                    memory::run(setup, poller, |setup, poller| factory.handle_in_memory(setup, poller))
                };
                engine.spawn(shared, places.next().expect("each thread has one"), run)?;
            }
        }
        Ok(engine)
    }

    fn settings(&self) -> impl Iterator<Item = &Settings<M>> {
        self.agents.iter().map(|agent| &agent.settings)
    }

    /// Returns the names of all agents that must handle a message before this one, directly or not.
    fn all_upstream_agents<'a>(&'a self, agent: &'a Settings<M>) -> Vec<&'a String> {
        let mut found: Vec<&String> = agent.after.iter().collect();
        // This is a breadth-first search. `found[visited..]` is its queue.
        let mut visited = 0;
        while visited < found.len() {
            let upstream =
                self.settings().filter(|agent| agent.name == *found[visited]).flat_map(|agent| &agent.after);
            let newly_found: Vec<_> = upstream.filter(|name| !found.contains(name)).collect();
            found.extend(newly_found);
            visited += 1;
        }
        found
    }

    /// Checks the agents' names and options, and returns the names of each agent's workers.
    fn checked_workers(&self) -> Result<Workers, Error> {
        let mut workers = Workers::new();
        for agent in self.settings() {
            let names = worker_names(agent)?;
            if workers.insert(agent.name.clone(), names).is_some() {
                return Err(agent_error(&agent.name, "another agent has this name, so choose another one"));
            }
        }
        // An agent's options may name an agent that was added later, so they are checked in a second pass.
        for agent in self.settings() {
            self.check_options(agent, &workers)?;
        }
        Ok(workers)
    }

    fn check_options(&self, agent: &Settings<M>, workers: &Workers) -> Result<(), Error> {
        let refuse = |problem: &str| Err(agent_error(&agent.name, problem));
        if agent.is_urgent_first && self.durable.is_some() {
            return refuse("a durable stream has one order, so remove `urgent_first`");
        }
        if agent.is_urgent_first && agent.share.is_by_load() {
            return refuse("`urgent_first` needs `workers` instead of `workers_by_load`");
        }
        if let Some(unknown) = agent.after.iter().find(|before| !workers.contains_key(*before)) {
            let problem =
                format!("its upstream agent `{unknown}` doesn't exist: add an agent with that name");
            return refuse(&problem);
        }
        Ok(())
    }

    /// Returns the order of all workers as chains, such as `< check > < check -> (save_0, save_1) >`.
    fn order(&self, workers: &Workers) -> String {
        let chains: Vec<_> = self.settings().map(|agent| chain(agent, workers)).collect();
        chains.join(" ")
    }
}

impl<M: MessageType> Engine<M> {
    fn output(&self, settings: &Settings<M>, shared: &Arc<Shared>) -> Output<M> {
        Output::new(settings, self.publisher(), Arc::clone(shared))
    }

    /// Starts a worker's thread, and waits until the thread has applied the affinity and priority in `place`.
    /// If they can't be applied, this returns the error, but the thread still calls `run`.
    fn spawn(
        &mut self,
        shared: Arc<Shared>,
        place: ThreadPlace,
        run: impl FnOnce() + Send + 'static,
    ) -> Result<(), Error> {
        let name = shared.name.clone();
        self.workers.push(Arc::clone(&shared));
        let (report_placement, placement) = channel();
        let place_and_run = move || {
            // The send can't fail, because `spawn` is waiting for this result.
            let _ = report_placement.send(place.apply());
            shared.thread.measure_current_thread();
            run();
        };
        let thread = thread::Builder::new().name(name.clone()).spawn(place_and_run).map_err(Error::Thread)?;
        self.threads.push(thread);
        match placement.recv() {
            Ok(Err(error)) => Err(Error::Agent { agent: name, problem: error.to_string() }),
            // An outer `Err` means that the thread has ended without sending a result.
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }
}
