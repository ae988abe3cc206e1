//! The ring of an in-memory engine, with a poller for each agent.

mod notes;
mod publisher;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use disruptor_runtime::dynamic::{Builder, DynamicProducer, Handlers, Many, OnDrop, Poller, Pollers, Stage};
use disruptor_runtime::{Monitor, Running};

pub(super) use notes::Notes;
pub(super) use publisher::MemoryPublisher;

use super::MessageType;

use super::shared::Shared;
use crate::Error;
use crate::lock::lock;
use crate::supervise::AgentState;

/// The ring of an in-memory engine.
pub(super) struct Ring<M: MessageType> {
    /// Each publisher gets a clone of this producer.
    producer: Mutex<DynamicProducer<M, Many>>,
    pub(super) monitor: Monitor,
    /// Metadata of some messages, which is kept outside the slots. These aren't a stream's notes.
    pub(super) notes: Arc<Notes>,
    /// Dropping this closes the ring. The ring has no threads of its own, so dropping it doesn't block.
    _running: Running<Handlers>,
}

/// Sets the options of the ring that the user can choose.
pub(super) type Configure<M> = Box<dyn Fn(&mut Builder<M, Many>)>;

type Opened<M> = (Ring<M>, Pollers<M, Many>);

/// Creates the ring, with a poller for each worker. `order` gives the order of the workers as chains, such as
/// `< check -> (save_0, save_1) >`, and must name all of them.
pub(super) fn open<M: MessageType>(
    slots: usize,
    configure: &[Configure<M>],
    order: &str,
    workers: Vec<String>,
) -> Result<Opened<M>, Error> {
    if workers.is_empty() {
        let problems = "it has no agent: add one with `EngineBuilder::agent`".to_owned();
        return Err(Error::Engine { problems });
    }
    let mut builder = Builder::multi(slots, M::default);
    builder.name("engine").room_for(workers.len());
    for configure in configure {
        configure(&mut builder);
    }
    // With `OnDrop::Release`, the ring keeps running when an agent stops and drops its poller.
    builder.chains(order, workers.into_iter().map(|worker| Stage::poller(worker, OnDrop::Release)));
    let built = builder.build().map_err(|error| Error::Engine { problems: error.to_string() })?;
    let started = built.spawn_with_pollers();
    let (producer, running, pollers) =
        started.map_err(|error| Error::Thread(std::io::Error::other(error)))?;
    let monitor = running.monitor();
    let ring =
        Ring { producer: producer.into(), monitor, notes: Arc::new(Notes::new(slots)), _running: running };
    Ok((ring, pollers))
}

impl<M: MessageType> Ring<M> {
    pub(super) fn publisher(&self) -> MemoryPublisher<M> {
        MemoryPublisher::new(lock(&self.producer).clone(), Arc::clone(&self.notes))
    }

    /// Waits until the agents have handled all messages, including those that they publish themselves, and
    /// then closes the ring. Returns false if the deadline passes first.
    pub(super) fn drain(&self, agents: &[Arc<Shared>], deadline: Option<Instant>) -> bool {
        const PAUSE: Duration = Duration::from_millis(1);
        while !self.is_idle(agents) {
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return false;
            }
            std::thread::sleep(PAUSE);
        }
        // `Monitor::drain` closes the ring, and returns without waiting.
        self.monitor.drain();
        true
    }

    /// Whether the agents have handled all messages, including those that they have published. Paused agents
    /// don't count.
    pub(super) fn is_idle(&self, agents: &[Arc<Shared>]) -> bool {
        let published = self.monitor.published();
        // While the agents are being checked, one agent may publish a message for an agent that was already
        // found idle. To detect that, check that the number of published messages hasn't changed.
        agents.iter().all(|agent| self.is_done(agent)) && self.monitor.published() == published
    }

    /// Whether an agent is paused or stopped, or has no message left to handle or to publish.
    fn is_done(&self, agent: &Shared) -> bool {
        let stage_status = self.monitor.stage(&agent.name);
        if matches!(agent.progress.state(), AgentState::Paused | AgentState::Stopped) {
            return true;
        }
        let has_backlog = stage_status.is_some_and(|status| status.backlog != 0);
        // The outbox has the messages that the agent couldn't publish yet because the ring was full. Read it
        // after the backlog, because the handler of the last message can still add to the outbox.
        !has_backlog && agent.outbox_len() == 0
    }
}

pub(super) type AgentPoller<M> = Poller<M, Many>;
