//! The status of a pipeline's consumer groups.

use disruptor_api::{GroupStatus, TimeSpan, build};
use disruptor_engine::{GroupInfo, Stream};

pub(crate) fn status(info: GroupInfo) -> GroupStatus {
    let GroupInfo {
        name,
        options,
        position,
        lag,
        waiting,
        is_blocked,
        pending,
        waiting_workers,
        counts,
        problem,
        ..
    } = info;
    build!(GroupStatus {
        name,
        ack_wait: TimeSpan(options.ack_wait),
        attempts: options.attempts,
        after: options.after,
        max_pending: options.max_pending,
        position: position.unsigned_abs(),
        lag,
        waiting,
        blocked: is_blocked,
        pending,
        waiting_workers,
        acknowledged: counts.acknowledged,
        redeliveries: counts.redeliveries,
        dead: counts.dead,
        filtered: counts.filtered,
        skipped: counts.skipped,
        expired: counts.expired,
        problem,
    })
}

pub(crate) fn statuses(stream: &Stream) -> Vec<GroupStatus> {
    stream.groups().into_iter().map(status).collect()
}
