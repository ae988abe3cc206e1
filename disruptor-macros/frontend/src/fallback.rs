//! The fallback plan for a declaration with errors. No stage in it waits on another stage. The expansion
//! keeps its normal type, which avoids follow-on errors, and it contains the user's expressions, so rustc
//! still checks them. The plan never runs, because the expansion also contains the compile errors.

use disruptor_syntax::{Body, ExpansionPlan, PlannedStage};

use crate::lower::Lowered;

/// Plans each stage so that it waits only on the producer, and the producer waits on every stage. A shard
/// stays a shard, because its options and handler have other types than those of a plain stage, and rustc
/// would report false errors.
pub(crate) fn plan(body: &Body, lowered: &Lowered) -> ExpansionPlan {
    let (mut stages, mut all) = (vec![], vec![]);
    for name in lowered.names() {
        let clause = body.clause(name);
        all.push(stages.len());
        let polled = clause.and_then(|clause| clause.options.poll);
        let workers = lowered.shards.valid_workers(name, clause).filter(|_| polled.is_none());
        stages.push(PlannedStage {
            name: name.clone(),
            upstreams: vec![],
            followers: vec![],
            previous_on_thread: None,
            next_on_thread: None,
            workers: workers.cloned(),
            polled,
            event_shared: false,
            shared_fields: vec![],
            race: None,
        });
    }
    ExpansionPlan { is_valid: false, stages, gates: all.clone(), first: all }
}
