//! The status of a pipeline's consumer groups.

use disruptor_api::{GroupStatus, TimeSpan, build};
use disruptor_engine::{GroupInfo, Stream};

pub(crate) fn status(info: GroupInfo) -> GroupStatus {
    let GroupInfo { options, counts, .. } = info;
    build!(GroupStatus {
        name: info.name,
        ack_wait: TimeSpan(options.ack_wait),
        attempts: options.attempts,
        after: options.after,
        max_pending: options.max_pending,
        position: info.position.unsigned_abs(),
        lag: info.lag,
        waiting: info.waiting,
        blocked: info.is_blocked,
        pending: info.pending,
        waiting_workers: info.waiting_workers,
        acknowledged: counts.acknowledged,
        redeliveries: counts.redeliveries,
        dead: counts.dead,
        filtered: counts.filtered,
        skipped: counts.skipped,
        expired: counts.expired,
        problem: info.problem,
    })
}

pub(crate) fn statuses(stream: &Stream) -> Vec<GroupStatus> {
    stream.groups().into_iter().map(status).collect()
}
