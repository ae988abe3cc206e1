//! Where the threads of agents run.

use disruptor_runtime::{PlaceError, ThreadPlace};

use super::MessageType;
use super::options::AgentOptions;
use super::resize::Workers;
use crate::Error;

/// Cores for the agents that have none of their own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Cores {
    /// The OS scheduler decides.
    #[default]
    Any,
    /// The engine chooses them.
    Auto,
    /// Each thread gets one of these, in this order.
    List(Vec<usize>),
}

/// The affinity and priority settings that apply to all agents.
#[derive(Clone, Debug, Default)]
pub(super) struct Places {
    pub(super) cores: Cores,
    pub(super) priority: Option<u8>,
}

impl Places {
    /// Returns the core and the priority of each thread, in the order of the agents and their workers.
    /// `workers` has the names of each agent's workers, and each worker is one thread.
    pub(super) fn place_all_workers<M: MessageType>(
        &self,
        agents: &[AgentOptions<M>],
        workers: &Workers,
    ) -> Result<Vec<ThreadPlace>, Error> {
        // If an agent lists no cores of its own, each of its workers takes the next core from `pool`.
        let list = if let Cores::List(cores) = &self.cores { &cores[..] } else { &[] };
        let mut pool = list.iter();
        let mut places = Vec::new();
        for agent in agents {
            let name = &agent.settings.name;
            self.place_workers(agent, workers[name].len(), &mut pool, &mut places)
                .map_err(|problem| Error::Agent { agent: name.clone(), problem })?;
        }
        // This picks cores only for the threads that have none yet.
        if self.cores == Cores::Auto {
            ThreadPlace::choose_cores(&mut places);
        }
        Ok(places)
    }

    /// Appends a place, which is a core and a priority, for each of an agent's `count` workers. They get the
    /// agent's own cores, or the next ones of `pool` if it has none. With neither, they get no core.
    fn place_workers<M: MessageType>(
        &self,
        agent: &AgentOptions<M>,
        count: usize,
        pool: &mut std::slice::Iter<'_, usize>,
        places: &mut Vec<ThreadPlace>,
    ) -> Result<(), String> {
        let own = &agent.settings.cores;
        if !own.is_empty() && own.len() < count {
            let cores = own.len();
            return Err(format!("it has {count} workers, but only {cores} cores: list one core per worker"));
        }
        let priority = agent.settings.priority.or(self.priority);
        for worker in 0..count {
            let core = own.get(worker).or_else(|| pool.next()).copied();
            if let Cores::List(list) = &self.cores
                && !list.is_empty()
                && core.is_none()
            {
                return Err(format!("no core is left for it: `cores` lists only {}", list.len()));
            }
            places.push(thread_place(core, priority).map_err(|error| error.to_string())?);
        }
        Ok(())
    }
}

fn thread_place(core: Option<usize>, priority: Option<u8>) -> Result<ThreadPlace, PlaceError> {
    let mut place = ThreadPlace::default();
    if let Some(core) = core {
        place = place.core(core)?;
    }
    if let Some(priority) = priority {
        place = place.priority(priority)?;
    }
    Ok(place)
}
