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
    /// Returns the affinity and priority of each thread, in the order of the agents and their workers. The
    /// workers of an agent without cores of its own take the next ones from the shared list, if there is one.
    pub(super) fn of<M: MessageType>(
        &self,
        agents: &[AgentOptions<M>],
        workers: &Workers,
    ) -> Result<Vec<ThreadPlace>, Error> {
        let shared = if let Cores::List(cores) = &self.cores { &cores[..] } else { &[] };
        let mut shared_left = shared.iter().copied();
        let mut places = Vec::new();
        for AgentOptions { settings: agent, .. } in agents {
            let wrong = |problem: String| Error::Agent { agent: agent.name.clone(), problem };
            let count = workers[&agent.name].len();
            if !agent.cores.is_empty() && agent.cores.len() < count {
                let cores = agent.cores.len();
                return Err(wrong(format!(
                    "it has {count} workers, but only {cores} cores: list one core per worker"
                )));
            }
            for index in 0..count {
                let core = agent.cores.get(index).copied().or_else(|| shared_left.next());
                if core.is_none() && !shared.is_empty() {
                    return Err(wrong(format!(
                        "no core is left for it: `cores` lists only {}",
                        shared.len()
                    )));
                }
                let priority = agent.priority.or(self.priority);
                places.push(thread_place(core, priority).map_err(|error| wrong(error.to_string()))?);
            }
        }
        if self.cores == Cores::Auto {
            ThreadPlace::choose_cores(&mut places);
        }
        Ok(places)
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
