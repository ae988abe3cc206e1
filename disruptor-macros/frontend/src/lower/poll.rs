//! Checks polled stages, which run on the caller's thread.

use disruptor_syntax::{Arg, Body, Report, StageClause, Subject, WrittenOption};
use disruptor_topology::{Access, Mode, Target};

use super::Lowered;

/// A polled stage has no handler and no thread of its own, and it can't write.
pub(super) fn check(body: &Body, lowered: &Lowered, report: &mut Report) {
    for clause in body.stages.iter().filter(|clause| clause.is_polled()) {
        let name = &clause.name;
        let driven = format!("`{name}` is a polled stage, so it can't");
        if let Some(handler) = &clause.handler {
            let help = format!("leave out `= …`: the closure of `pollers.{name}.poll(…)` handles its events");
            report.error(handler.place(), format!("{driven} have a handler"), help);
        }
        let options = clause.options.written();
        for WrittenOption { name: option, place, .. } in
            options.into_iter().filter(|option| option.subject != Subject::Wait)
        {
            let help = "leave it out: a polled stage can only have `poll` and `wait`";
            report.error(place, format!("{driven} have the option `{option}`"), help);
        }
        if let Some(workers) = lowered.shards.workers(name) {
            report.error(
                workers.place,
                format!("{driven} be a shard"),
                format!("write `{name}` in the chain, without brackets"),
            );
        }
        let id = lowered.graph.stage_named(&name.to_string());
        let fused = lowered.fused.iter().find(|(first, second, _)| Some(*first) == id || Some(*second) == id);
        if let Some((.., place)) = fused {
            report.error(*place, format!("{driven} share a thread"), "write `->` instead of `+`");
        }
        if !clause.has_error {
            list(clause, report);
        }
    }
}

/// A poller reads the whole event or one field.
fn list(clause: &StageClause, report: &mut Report) {
    let (name, Some(args)) = (&clause.name, &clause.args) else { return };
    if let Some((access, place)) = clause.accesses().find(|(access, _)| access.writes()) {
        let to_read = Access { mode: Mode::Read, ..access.clone() };
        let text = format!("a polled stage can't write, but the argument list of `{name}` has `{access}`");
        report.error(place, text, format!("list it as `{to_read}`"));
        return;
    }
    let fits = matches!(&args[..], [Arg::Access { access, .. }] if !matches!(access.target, Target::Batch));
    if !fits {
        let text = format!("`{name}` is polled, so its argument list must name one field or the whole event");
        let help = format!(
            "write `{name}(&field)`, or `{name}` without a list; the closure of `poll` also gets the \
             sequence and the end of the batch"
        );
        report.error(clause.list.unwrap_or(name.span()), text, help);
    }
}
