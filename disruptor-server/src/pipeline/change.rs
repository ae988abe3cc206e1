//! Handles the backlogs of existing stages when a pipeline's definition changes.
//!
//! Each stage has a named consumer. The consumer of a removed stage may be deleted only after the new
//! definition is stored. But the new definition doesn't name that stage, so after a crash, its consumer would
//! look like any other. A copy of the old definition is therefore kept until those consumers are gone, and
//! every opening of the pipeline looks for that copy.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use disruptor_api::Definition;
use disruptor_engine::{ConsumerInfo, Error, Stream, system};

use super::flow::{Flow, JOURNAL, REPLICATE};
use super::stored::{keep_previous, read_previous, remove_previous, write_definition};
use crate::util::log;

/// Stores the definition `new` in place of `before`. [`clean_up_removed_stages`] must follow, now or when the
/// pipeline is next opened.
pub(crate) fn replace_definition(
    directory: &Path,
    before: Option<&Definition>,
    new: &Definition,
) -> io::Result<()> {
    if let Some(before) = before
        && before != new
        && !stage_names(before).is_subset(&stage_names(new))
    {
        // Store a copy of `before` first, so that the removed stages are known even after a crash.
        keep_previous(directory, before)?;
    }
    write_definition(directory, new)
}

/// Completes a change of definition, by removing the consumers of the stages that `new` no longer has.
///
/// `before` is the definition that `new` has just replaced, if any. `flow` is the order of `new`'s stages.
/// Returns the names of the removed stages.
pub(super) fn clean_up_removed_stages(
    directory: &Path,
    stream: &Stream,
    before: Option<Definition>,
    new: &Definition,
    flow: &Flow,
) -> BTreeSet<String> {
    // If an earlier change was interrupted, there may be a stored copy of an even older definition.
    let mut old_definitions: Vec<_> = read_previous(directory).into_iter().chain(before).collect();
    old_definitions.dedup();
    old_definitions.retain(|old| old != new);
    let old_stages = old_definitions.iter().flat_map(stage_names);
    let removed_stages = old_stages.filter(|name| flow.graph.stage_named(name).is_none()).collect();
    for old in &old_definitions {
        if let Err(error) = update_consumers(stream, old, new, flow) {
            log(format_args!(
                "warning: a removed stage of `{}` holds retention back until the next start: {}",
                new.name,
                system::explain(&error)
            ));
            // Only log the error. Failing would restore the old definition, although some of its stages may
            // have lost their positions already. The next opening of the pipeline tries again.
            return removed_stages;
        }
    }
    // `replace_definition` may have stored a copy of the old definition, which only a retry would need.
    remove_previous(directory);
    removed_stages
}

/// Returns the names of the definition's stages. The built-in stages `journal` and `replicate` are left out,
/// because a change never removes their consumers.
fn stage_names(definition: &Definition) -> BTreeSet<String> {
    // Don't filter these names: a pipeline that isn't replicated may define its own stage `replicate`.
    let defined = definition.stages.keys().cloned();
    // Take the names from the flow as well, because custom stages appear only there.
    let flow = definition.flow.as_deref();
    let graph = flow.and_then(|flow| disruptor_topology::parse(flow).ok()).unwrap_or_default();
    let in_flow = graph.stages().map(|stage| graph.name(stage).to_owned());
    let not_built_in = in_flow.filter(|name| name != JOURNAL && name != REPLICATE);
    defined.chain(not_built_in).collect()
}

/// Removes the consumers of the stages that `old` has and `new` doesn't. Logs each stage whose backlog is
/// discarded, or may be filtered differently from now on. `flow` is the order of `new`'s stages.
fn update_consumers(stream: &Stream, old: &Definition, new: &Definition, flow: &Flow) -> Result<(), Error> {
    let old_stages = stage_names(old);
    let pipeline = &new.name;
    for consumer in stream.consumers() {
        let name = consumer.name.as_str();
        // Leave all other consumers alone, such as those of groups and of new stages.
        if !old_stages.contains(name) {
            continue;
        }
        if flow.graph.stage_named(name).is_none() {
            remove_stage(stream, pipeline, &consumer)?;
        } else if consumer.lag > 0 && may_input_change(name, old, new, flow) {
            let backlog = describe_backlog(&consumer);
            log(format_args!(
                "the stage {pipeline}/{name} will get {backlog}, filtered by the new definition"
            ));
        }
    }
    Ok(())
}

/// Removes what the stream keeps for a stage that is gone, and warns if that discards a backlog.
pub(super) fn remove_stage(stream: &Stream, pipeline: &str, consumer: &ConsumerInfo) -> Result<(), Error> {
    let name = consumer.name.as_str();
    // A stage that routes events records in the stream which of them its targets have received. Clear that
    // record, so that a later stage with the same name starts from scratch.
    crate::stages::forget_routed(stream, name)?;
    // Remove the stage's consumer. Otherwise retention would keep its unhandled events forever.
    stream.remove_consumer(name)?;
    if consumer.lag > 0 {
        let backlog = describe_backlog(consumer);
        log(format_args!("warning: removing the stage {pipeline}/{name} discards {backlog}"));
    }
    Ok(())
}

/// Whether `stage` may receive different events under `new` than under `old`. That depends on the order of
/// the stages, and on the filters and maps upstream of `stage`. `flow` is the order in `new`.
fn may_input_change(stage: &str, old: &Definition, new: &Definition, flow: &Flow) -> bool {
    let is_changed = |upstream: &str| old.stages.get(upstream) != new.stages.get(upstream);
    old.flow != new.flow || flow.before(stage).any(is_changed)
}

fn describe_backlog(consumer: &ConsumerInfo) -> String {
    format!("its backlog of {} events from sequence {} on", consumer.lag, consumer.position)
}
