//! Changes how a durable agent's workers share its messages, without losing one.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::consumer::Start;
use crate::error::Error;
use crate::index::hash;
use crate::registry::Named;
use crate::stream::Stream;

/// The names of each agent's workers. An agent without workers counts as its own worker.
pub(super) type Workers = BTreeMap<String, Vec<String>>;

/// Returns the workers that an agent had before: the consumers `AGENT_0`, `AGENT_1` and so on, up to the
/// first name that has no position or that belongs to another agent.
fn former_workers(stream: &Stream, agent: &str, workers: &Workers) -> Vec<Arc<Named>> {
    let mut former = Vec::new();
    loop {
        let name = format!("{agent}_{}", former.len());
        if workers.iter().any(|(other, names)| other != agent && names.contains(&name)) {
            return former;
        }
        match stream.core().consumers.get(&name) {
            Some(worker) if worker.position().is_some() => former.push(worker),
            _ => return former,
        }
    }
}

/// Adapts an agent's consumers to a changed number of workers, or to another way to `share` its messages: all
/// workers resume at the slowest one's position, and the surplus workers are removed. Fails if the former
/// workers have built up state.
pub(super) fn apply(stream: &Stream, agent: &str, workers: &Workers, share: &str) -> Result<(), Error> {
    // An agent's name can be too long for a note.
    let note = format!("share-{:016x}", hash(agent.as_bytes()));
    let stored = stream.note(&note)?;
    let old_share = stored.as_deref().map_or(share.into(), String::from_utf8_lossy);
    redistribute(stream, agent, workers, &old_share, share)?;
    // This comes last, so that the next start repeats an interrupted change.
    if stored.as_deref() == Some(share.as_bytes()) {
        Ok(())
    } else {
        stream.save_note(&note, share.as_bytes())
    }
}

fn redistribute(
    stream: &Stream,
    agent: &str,
    workers: &Workers,
    old_share: &str,
    share: &str,
) -> Result<(), Error> {
    let names = &workers[agent];
    let old = former_workers(stream, agent, workers);
    if old.len() == names.len() && (old_share == share || old.len() == 1) {
        return Ok(());
    }
    // Without former workers, as at the agent's first start, there is nothing to adapt.
    let Some(slowest) = old.iter().filter_map(|worker| worker.position()).min() else { return Ok(()) };
    if have_built_state(&old) {
        let problem = format!(
            "its state is divided among {} workers by `{old_share}`: keep that, or rename the agent to \
             rebuild its state from the log",
            old.len()
        );
        return Err(Error::Agent { agent: agent.to_owned(), problem });
    }
    // Move the positions first, and remove the surplus workers last. If the process crashes in between, the
    // number of workers still differs at the next start, and the change is applied again.
    for name in names {
        // Any message may now belong to a different worker, so no worker may be ahead of the slowest. `named`
        // applies its `Start` only to a new consumer, so `seek` is needed to move an existing one.
        stream.named(name, Start::At(slowest))?.seek(Start::At(slowest))?;
    }
    // Remove the highest index first. `former_workers` stops at the first missing name, so after a crash it
    // wouldn't find the workers beyond a gap.
    for surplus in old.iter().skip(names.len()).rev() {
        stream.remove_consumer(&surplus.name)?;
    }
    Ok(())
}

/// Whether the workers have built up state, so that their number must not change.
fn have_built_state(workers: &[Arc<Named>]) -> bool {
    let has_snapshot = workers.iter().any(|worker| worker.state_end().is_some());
    // A snapshot alone isn't enough. An interrupted first start may have created only some of the workers,
    // with snapshots. If those workers have handled nothing, the next start must be able to add the rest.
    has_snapshot && workers.iter().any(has_handled_a_message)
}

fn has_handled_a_message(worker: &Arc<Named>) -> bool {
    let Some((_position, counts)) = worker.position_and_counts() else { return false };
    // `counts.total()` covers every message before the worker's position. That includes the messages from
    // before the worker started, which count as `expired`.
    counts.total() > counts.expired
}
