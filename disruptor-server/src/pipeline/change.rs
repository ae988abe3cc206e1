//! Handles the backlogs of existing stages when a pipeline's definition changes.
//!
//! A removed stage may lose its consumer only once the new definition is stored. But then that definition no
//! longer tells the stage's consumer from any other. So a copy of the old one stays until the consumers are
//! gone, and every opening of the pipeline looks for it.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use disruptor_api::Definition;
use disruptor_engine::{Error, Stream, system};

use super::flow::{Flow, JOURNAL, REPLICATE};
use super::stored::{keep_previous, read_previous, remove_previous, write_definition};
use crate::util::log;

/// Stores `new` in place of `before`. If that removes stages, a copy of `before` is stored first, so that
/// their consumers can be found after a crash. [`finish`] must follow, now or when the pipeline is next
/// opened.
pub(crate) fn replace_definition(
    directory: &Path,
    before: Option<&Definition>,
    new: &Definition,
) -> io::Result<()> {
    if let Some(before) = before
        && before != new
        && !stage_names(before).is_subset(&stage_names(new))
    {
        keep_previous(directory, before)?;
    }
    write_definition(directory, new)
}

/// Removes the consumers of the stages that `new` no longer has.
///
/// A failure is only logged, and the next opening of the pipeline tries again. The new definition stays,
/// because some stages of the old one may have lost their positions already.
pub(super) fn finish(
    directory: &Path,
    stream: &Stream,
    before: Option<Definition>,
    new: &Definition,
    flow: &Flow,
) {
    // The stored copy may be older than `before`, if an earlier change was interrupted.
    let mut old_definitions: Vec<_> = read_previous(directory).into_iter().chain(before).collect();
    old_definitions.dedup();
    for old in old_definitions.iter().filter(|old| *old != new) {
        if let Err(error) = apply(stream, old, new, flow) {
            log(format_args!(
                "warning: a removed stage of `{}` holds retention back until the next start: {}",
                new.name,
                system::explain(&error)
            ));
            return;
        }
    }
    remove_previous(directory);
}

/// Returns the names of the definition's stages, without the built-in ones. If a new definition lacks one of
/// these names, the change removes that stage's consumer.
fn stage_names(definition: &Definition) -> BTreeSet<String> {
    // Take the names from the flow as well, because custom stages appear only there.
    let flow = definition.flow.as_deref();
    let graph = flow.and_then(|flow| disruptor_topology::parse(flow).ok()).unwrap_or_default();
    let in_flow = graph.stages().map(|stage| graph.name(stage).to_owned());
    let mut names: BTreeSet<String> = in_flow.collect();
    // The built-in stages keep their consumers.
    names.remove(JOURNAL);
    names.remove(REPLICATE);
    // This adds `replicate` back if a local pipeline defines its own stage with that name.
    names.extend(definition.stages.keys().cloned());
    names
}

/// Removes the consumers of stages that are gone, and logs each backlog that the change affects.
fn apply(stream: &Stream, old: &Definition, new: &Definition, flow: &Flow) -> Result<(), Error> {
    let old_stages = stage_names(old);
    let pipeline = &new.name;
    for consumer in stream.consumers() {
        let name = consumer.name.as_str();
        let lag = consumer.lag;
        let position = consumer.position;
        if !old_stages.contains(name) {
            continue;
        }
        let backlog = format!("its backlog of {lag} events from sequence {position} on");
        if flow.graph.stage_named(name).is_none() {
            crate::stages::forget_routed(stream, name)?;
            // Remove the stage's consumer. Otherwise retention would keep its unhandled events forever.
            stream.remove_consumer(name)?;
            if lag > 0 {
                log(format_args!("warning: removing the stage {pipeline}/{name} discards {backlog}"));
            }
            continue;
        }
        let is_changed = |stage: &str| old.stages.get(stage) != new.stages.get(stage);
        // A stage's input depends on the flow, and on the filters and maps of its upstream stages.
        if lag > 0 && (old.flow != new.flow || flow.before(name).any(is_changed)) {
            log(format_args!(
                "the stage {pipeline}/{name} will get {backlog}, filtered by the new definition"
            ));
        }
    }
    Ok(())
}
