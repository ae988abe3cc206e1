//! Decides which stages share a thread. Explicitly fused stages (`a + b`) always do. More stages are fused if
//! a limit such as `threads: 2` requires it.

use disruptor_syntax::{Body, Expr, Options, Report};
use disruptor_topology::{Fusing, Plan, StageId, fuse};

use super::Lowered;
use super::fusion::of_a_thread;

/// Returns the stages of each thread in order.
pub(super) fn of(body: &Body, lowered: &Lowered, plan: &Plan, report: &mut Report) -> Vec<Vec<StageId>> {
    let setting = body.settings.threads.as_ref();
    let most = setting.and_then(|threads| most(threads, report));
    let mut fusing = Fusing::default();
    for (first, second, _) in &lowered.fused {
        fusing.pairs.push((*first, *second));
    }
    let mut polled = 0;
    for name in lowered.names() {
        let workers = lowered.shards.workers(name);
        let options = body.clause(name).map(|clause| &clause.options);
        // If a shard's worker count isn't a literal, an error is reported below. No other stage can share the
        // thread of a polled stage, so a polled stage is treated as a shard with one worker. Its thread
        // belongs to the user, and doesn't count towards the `threads` limit.
        let is_polled = options.is_some_and(|options| options.poll.is_some());
        polled += usize::from(is_polled);
        let alone = usize::from(is_polled);
        fusing.workers.push(workers.map_or(alone, |workers| workers.number().unwrap_or(1)));
        fusing.leads.push(options.is_some_and(leads));
        if let (Some(_), Some(workers)) = (most, workers)
            && workers.number().is_none()
        {
            let text = format!("`threads` needs the number of workers of `{name}` as a literal");
            report.error(
                workers.place,
                text,
                format!("write it as a number, `[{name}; 4]`, or leave out `threads`"),
            );
        }
    }
    match fuse(plan, &fusing, most.map_or(usize::MAX, |most| most.saturating_add(polled))) {
        Ok(threads) => threads,
        Err(least) => {
            let least = least - polled;
            let place = setting.map_or_else(|| proc_macro2::Span::call_site().into(), Expr::place);
            let text = format!("these stages need at least {least} threads");
            let help = format!(
                "write `threads: {least};`: each worker of a shard and each stage with a `core`, `wait`, \
                 `batch`, `name` or `timeout` needs its own thread. Also, only the first stage of a thread \
                 can wait on other threads"
            );
            report.error(place, text, help);
            vec![]
        }
    }
}

/// Returns true if a stage with these options must be the first on its thread. That includes a stage with a
/// `timeout`, because the timeout comes from the first stage's wait strategy.
pub(super) fn leads(options: &Options) -> bool {
    options.timeout.is_some() || !of_a_thread(options).is_empty()
}

/// Returns the number of threads, or reports that it isn't a literal above zero.
fn most(threads: &Expr, report: &mut Report) -> Option<usize> {
    let most = threads.number().and_then(|most| usize::try_from(most).ok()).filter(|most| *most > 0);
    if most.is_none() {
        let text = "`threads` must be a literal number above zero";
        report.error(threads.place(), text, "write `threads: 2;`");
    }
    most
}
