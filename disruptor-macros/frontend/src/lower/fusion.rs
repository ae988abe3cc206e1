//! Checks stages that are fused on one thread: `a + b`.

use disruptor_syntax::{Body, Options, Report, Subject, WrittenOption};
use disruptor_topology::Plan;

use super::Lowered;
use crate::parse::not_fused;

/// A fused stage never waits, because only the first stage of a thread polls for events. Any other stage that
/// it depends on must therefore be upstream of the stage that it is fused to. Only the first stage on a
/// thread can have thread options.
pub(super) fn check(body: &Body, lowered: &Lowered, plan: &Plan, report: &mut Report) {
    let name = |id| lowered.graph.name(id);
    for (at, (first, second, place)) in lowered.fused.iter().enumerate() {
        let before = &lowered.fused[..at];
        if before.iter().any(|(a, b, _)| (a, b) == (first, second)) {
            continue;
        }
        // Check for shards again, because a stage that is fused in one chain may be declared as a shard in
        // another chain.
        let mut shards = [first, second].into_iter().map(|id| &lowered.stages[id.index()]);
        if let Some(shard) = shards.find(|stage| lowered.shards.workers(stage).is_some()) {
            let (text, help) = not_fused(shard);
            report.error(*place, text, help);
            continue;
        }
        let (first_name, second_name) = (name(*first), name(*second));
        if let Some((_, other, _)) = before.iter().find(|(a, ..)| a == first) {
            let text = format!("`{first_name}` is fused with both `{}` and `{second_name}`", name(*other));
            report.error(
                *place,
                text,
                format!("fuse them in sequence: `{first_name} + {} + {second_name}`", name(*other)),
            );
        } else if let Some(other) = plan.upstreams(*second).iter().find(|other| *other != first) {
            let text = format!(
                "`{second_name}` runs on the thread of `{first_name}` but also waits on `{}`",
                name(*other)
            );
            let help = format!(
                "let `{first_name}` wait on `{other}`, `{other} -> {first_name} + {second_name}`, or give \
                 `{second_name}` its own thread, `{first_name} -> {second_name}`",
                other = name(*other)
            );
            report.error(*place, text, help);
        }
        if let Some(clause) = body.clause_named(second_name).filter(|clause| !clause.is_polled()) {
            let head = name(lowered.first_on_thread(*first));
            for WrittenOption { name: option, place, .. } in of_a_thread(&clause.options) {
                let text = format!(
                    "`{second_name}` runs on the thread of `{first_name}` and can't have its own `{option}`"
                );
                let help = format!("move `{option}` to `{head}`, the first stage of the thread");
                report.error(place, text, help);
            }
        }
    }
}

/// Returns the written options that only the first stage of a thread can have.
pub(super) fn of_a_thread(options: &Options) -> Vec<WrittenOption<'_>> {
    let mut written = options.written();
    written.retain(|option| matches!(option.subject, Subject::Thread | Subject::Wait));
    written
}
