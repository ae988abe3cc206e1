//! The alerts about consumer groups. The engine's rules for stages detect the problems.

use std::time::{Duration, SystemTime};

use disruptor_api::{AlertKind, AlertLevel, GroupStatus};
use disruptor_engine::health::{Reading, Tracker};
use disruptor_engine::{AlertLimits, AlertReason};

use super::finding::{Finding, level};

/// How much longer than its `ack_wait` a group may go without finishing an event. Workers come and go, so
/// these times are longer than those of stages.
const WARNING_AFTER: Duration = Duration::from_secs(30);
const CRITICAL_AFTER: Duration = Duration::from_secs(600);

/// Describes a group as if it were a stage, so that the engine's rules for stages can judge it.
pub(super) fn reading(group: &GroupStatus) -> Reading {
    let GroupStatus { lag, waiting, redeliveries, .. } = *group;
    // Measure progress by the number of finished events. The group's real position stands still while one
    // event is retried, although other events are finished.
    Reading { position: group.finished(), lag, waiting, errors: redeliveries, ..Reading::default() }
}

/// Returns how long a group may go without finishing an event: `busy_for` until a warning, and
/// `critical_after` until a critical alert. Both include `ack_wait`, the time that a worker has for an event.
pub(super) fn limits(group: &GroupStatus) -> AlertLimits {
    let ack_wait = group.ack_wait.0;
    AlertLimits::default().critical_after(ack_wait + CRITICAL_AFTER).busy_for(ack_wait + WARNING_AFTER)
}

/// Returns the worst problem of a group. `tracker` has the group's recent readings.
pub(super) fn judge(
    group: &GroupStatus,
    tracker: &Tracker,
    limits: &AlertLimits,
    now: SystemTime,
) -> Option<Finding> {
    let GroupStatus { name, lag, pending, .. } = group;
    if let Some(problem) = &group.problem {
        let text = format!("The group {name} can't deliver events: {problem}");
        let help = "Fix the cause. No events are skipped meanwhile.";
        return Some(Finding::new(AlertLevel::Critical, AlertKind::Halted, text, help));
    }
    // The worst violation comes first.
    let violation = *tracker.violations(limits).first()?;
    let events = |count: u64| if count == 1 { "1 event".to_owned() } else { format!("{count} events") };
    let behind = events(*lag);
    let held = events(*pending);
    let workers_hold_nothing = *pending == 0;
    let found = |kind, text, help: &str| Finding::new(level(violation.is_critical), kind, text, help);
    let finding = match violation.reason {
        AlertReason::Behind => found(
            AlertKind::Backlog,
            format!("The group {name} is {behind} behind"),
            "Add workers, or pull larger batches. Events with the same key go to one worker at a time.",
        ),
        AlertReason::Errors => found(
            AlertKind::Failing,
            format!("The group {name} has to deliver many events again"),
            "Check the workers' logs. If the workers are slow, raise `ack_wait`, or pull smaller batches.",
        ),
        // Any other reason means that the group makes no progress. A `blocked` group has `max_pending`
        // unfinished events, and can deliver none.
        _ if workers_hold_nothing && group.blocked => found(
            AlertKind::NoProgress,
            format!("The group {name} is blocked by events that wait for a retry, and is {behind} behind"),
            "Acknowledge or reject the events that workers have returned, beginning at the group's \
             `position`. Or raise `max_pending`, so that other events can pass.",
        ),
        _ if workers_hold_nothing => found(
            AlertKind::NoProgress,
            format!("No worker is pulling from the group {name}, which is {behind} behind"),
            "Start a worker, or delete the group. Retention keeps every event that the group hasn't finished.",
        ),
        _ => found(
            AlertKind::NoProgress,
            format!("The workers of the group {name} have {held}, but acknowledge none"),
            "Check whether the workers are stuck or keep crashing.",
        ),
    };
    let since = violation.duration.and_then(|duration| now.checked_sub(duration));
    Some(finding.with_events(*lag).with_since(since))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use disruptor_api::{TimeSpan, build};

    use super::*;

    fn find(seconds: u64, at: impl Fn(u64) -> GroupStatus) -> Option<Finding> {
        let at = |second| build!(GroupStatus { ack_wait: TimeSpan(Duration::from_secs(30)), ..at(second) });
        let start = Instant::now();
        let mut tracker = Tracker::new(reading(&at(0)), start);
        for second in 1..=seconds {
            tracker.record(reading(&at(second)), start + Duration::from_secs(second));
        }
        judge(&at(seconds), &tracker, &limits(&at(seconds)), SystemTime::now())
    }

    fn after(seconds: u64, at: impl Fn(u64) -> GroupStatus) -> Option<(AlertKind, AlertLevel)> {
        find(seconds, at).map(|finding| (finding.alert.kind, finding.alert.level))
    }

    #[test]
    fn a_group_is_reported_if_it_stands_still_falls_behind_or_repeats_events() {
        let abandoned = |_| build!(GroupStatus { lag: 5, waiting: 5 });
        assert_eq!(after(59, abandoned), None);
        assert_eq!(after(60, abandoned), Some((AlertKind::NoProgress, AlertLevel::Warning)));
        assert_eq!(after(630, abandoned), Some((AlertKind::NoProgress, AlertLevel::Critical)));
        assert_eq!(after(630, |_| build!(GroupStatus { lag: 5 })), None, "it waits for its stage");
        assert_eq!(after(630, |it| build!(GroupStatus { lag: 5, waiting: 5, acknowledged: it * 9 })), None);
        let blocked = find(60, |_| build!(GroupStatus { lag: 9, waiting: 5, blocked: true }));
        assert!(blocked.is_some_and(|it| it.alert.text.contains("is blocked")));
        let slow = |it| build!(GroupStatus { lag: 900, waiting: 900, acknowledged: it });
        assert_eq!(after(40, slow), Some((AlertKind::Backlog, AlertLevel::Warning)));
        let failing = |it| build!(GroupStatus { acknowledged: it, redeliveries: it * 9 });
        assert_eq!(after(40, failing), Some((AlertKind::Failing, AlertLevel::Warning)));
    }
}
