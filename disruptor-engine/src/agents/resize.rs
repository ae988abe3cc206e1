//! Changes the number of a durable agent's workers without losing a message.

use super::builder::Workers;
use crate::consumer::Start;
use crate::error::Error;
use crate::stream::Stream;

/// If the number of workers has changed, makes all workers resume at the slowest worker's position. This is
/// needed because any message may now belong to a different worker.
pub(super) fn apply(stream: &Stream, agent: &str, workers: &Workers) -> Result<(), Error> {
    let names = &workers[agent];
    let is_of_other =
        |name: &String| workers.iter().any(|(other, names)| other != agent && names.contains(name));
    let old: Vec<_> = (0..)
        .map(|index| format!("{agent}_{index}"))
        .take_while(|name| !is_of_other(name))
        .map_while(|name| stream.core().consumers.get(&name).filter(|it| it.position().is_some()))
        .collect();
    let Some(first) =
        old.iter().filter_map(|worker| worker.position()).min().filter(|_| old.len() != names.len())
    else {
        return Ok(());
    };
    // Workers that have handled nothing are left over from an interrupted first start.
    let has_state = old.iter().any(|worker| worker.snapshot().is_some());
    if has_state && old.iter().filter_map(|worker| worker.counts()).any(|(_, it)| it.total() > it.expired) {
        let problem = format!(
            "its state is divided among {} workers: keep that number, or rename the agent to rebuild its \
             state from the log",
            old.len()
        );
        return Err(Error::Agent { agent: agent.to_owned(), problem });
    }
    // The old workers' positions are moved first, and the old workers are removed last. If the change is
    // interrupted, the next start then detects it again.
    for name in names {
        stream.named(name, Start::At(first))?.seek(Start::At(first))?;
    }
    old.iter().skip(names.len()).rev().try_for_each(|worker| stream.remove_consumer(&worker.name))
}
