//! The limits of a pipeline's own settings.

use disruptor_api::{ByteSize, Definition, Problem};

use crate::services::is_plain_name;

/// The default number of slots in the queue.
pub(super) const DEFAULT_QUEUE_SLOTS: usize = 1 << 13;

/// The largest queue that a definition can ask for.
const MAX_RING_SLOTS: usize = 1 << 24;

/// Returns the errors that concern the pipeline itself, not its stages.
pub(crate) fn problems(definition: &Definition) -> Vec<Problem> {
    let mut problems = Vec::new();
    if definition.name.len() > 100 || !is_plain_name(&definition.name) {
        let text = format!("`{}` can't be a pipeline's name", definition.name.escape_debug());
        problems.push(Problem::new(text).at("/name").help("use 1 to 100 ASCII letters, digits, `-` and `_`"));
    }
    if let Some(replicas) = definition.replicas {
        if replicas < 3 {
            let text = format!("with {replicas} replicas, the loss of one server would stop the pipeline");
            problems
                .push(Problem::new(text).at("/replicas").help("choose at least 3, or `consistency: local`"));
        } else if definition.consistency == Some(disruptor_api::Consistency::Local) {
            let text = "a local pipeline has no replicas";
            problems.push(Problem::new(text).at("/replicas").help("remove `replicas`, or `consistency`"));
        }
    }
    if let Some(size) = definition.size
        && (!size.is_power_of_two() || size > MAX_RING_SLOTS)
    {
        let suggestion = size.min(MAX_RING_SLOTS).next_power_of_two();
        let help = format!("choose a power of two up to {MAX_RING_SLOTS}, such as {suggestion}");
        problems.push(Problem::new(format!("a queue can't have {size} slots")).at("/size").help(help));
    }
    let (kib, mib) = (1_u64 << 10, 1_u64 << 20);
    if let Some(ByteSize(size)) = definition.max_event
        && !(kib..=128 * mib).contains(&size)
    {
        let text = format!("`max_event` is out of range: {}", ByteSize(size));
        problems.push(Problem::new(text).at("/max_event").help("choose a size from 1 KiB to 128 MiB"));
    }
    problems
}
