//! The metrics that have one value for each pipeline, stage, group, input or replica.

use std::time::UNIX_EPOCH;

use disruptor_api::{GroupStatus, InputState, InputStatus, PipelineState, PipelineStatus, StageStatus};
use disruptor_cluster::replication::{Details, Role, Status};

use crate::observe::scrub::ScrubState;
use crate::observe::source::StageSample;

/// A metric's name after `disruptor_`, its help text, and the function that reads its value from a `T`.
pub(super) type Metric<T, V = u64> = (&'static str, &'static str, fn(&T) -> V);

/// Like [`Metric`], for a stage.
type StageMetric = (&'static str, &'static str, fn(&StageStatus, &StageSample) -> u64);

/// This server's replica of a pipeline.
#[derive(Debug)]
pub(super) struct Replica {
    pub(super) pipeline: String,
    pub(super) status: Status,
    pub(super) details: Details,
    pub(super) lag_time: std::time::Duration,
}

pub(super) const PIPELINES: [Metric<PipelineStatus>; 2] = [
    ("pipeline_events_total", "Events that the pipeline has accepted", |it| it.events),
    ("pipeline_available", "1 while the pipeline accepts events", |it| {
        let has_ended = it.state == PipelineState::Stopped && !it.source.is_served();
        (it.state != PipelineState::Unavailable && !has_ended).into()
    }),
];

pub(super) const STAGES: [StageMetric; 8] = [
    ("stage_lag", "Events that the stage hasn't handled", |it, _| it.lag),
    ("stage_waiting", "Unhandled events that have passed the stage's upstream stages", |it, _| it.waiting),
    ("stage_handled_total", "Events that the stage handled", |it, _| it.handled),
    ("stage_withheld_total", "Events withheld from downstream stages", |it, _| it.withheld),
    ("stage_failed_total", "Events that the stage dead-lettered", |it, _| it.failed),
    ("stage_errors_total", "Failures of the stage, retried or not", |_, it| it.reading.errors),
    ("stage_restarts_total", "Restarts of the stage", |_, it| it.reading.restarts),
    ("stage_halted", "1 while the stage needs an operator to resume", |_, it| it.reading.is_halted.into()),
];

pub(super) const GROUPS: [Metric<GroupStatus>; 7] = [
    ("group_lag", "Events that the group hasn't finished", |it| it.lag),
    ("group_pending", "Events that are with the group's workers", |it| it.pending),
    ("group_waiting_workers", "Pulls that are waiting for events", |it| it.waiting_workers),
    ("group_acknowledged_total", "Events that workers acknowledged", |it| it.acknowledged),
    ("group_redeliveries_total", "Deliveries of events that had been delivered before", |it| it.redeliveries),
    ("group_dead_total", "Events that the group dead-lettered", |it| it.dead),
    ("group_filtered_total", "Events that upstream stages withheld from the group", |it| it.filtered),
];

pub(super) const INPUTS: [Metric<InputStatus>; 4] = [
    ("input_events_total", "Events that the input published", |it| it.events),
    ("input_skipped_total", "Lines, rows or files that the input skipped", |it| it.skipped),
    ("input_problems", "Files that the input can't read", |it| it.problems.len() as u64),
    ("input_available", "0 while the input is blocked by an error or has failed", |it| {
        (!matches!(it.state, InputState::Waiting | InputState::Failed)).into()
    }),
];

pub(super) const REPLICAS: [Metric<Replica>; 7] = [
    ("replication_is_leader", "1 while this server leads the pipeline", |it| {
        (it.status.role == Role::Leader).into()
    }),
    ("replication_has_leader", "1 while this server knows of a leader", |it| {
        it.status.leader.is_some().into()
    }),
    ("replication_epoch", "Increases with each new leader", |it| it.status.epoch),
    ("replication_lag_events", "Lag of this server's replica, in events", |it| it.status.lag),
    ("replication_lag_seconds", "Since this server's replica last had all events of its leader", |it| {
        it.lag_time.as_secs()
    }),
    ("replication_voters", "Replicas that count for the majority", |it| it.details.voters.len() as u64),
    ("replication_failovers_total", "Changes of leader that this server has seen", |it| it.details.failovers),
];

pub(super) const SCRUBS: [Metric<ScrubState>; 5] = [
    ("scrub_checked_timestamp_seconds", "When the last pass began that found no damage, or 0", |it| {
        it.checked_at.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).map_or(0, |it| it.as_secs())
    }),
    ("scrub_read_bytes_total", "Bytes that the scrub has read", |it| it.read_bytes),
    ("scrub_uncompared_events", "Events that the last pass couldn't compare with a replica", |it| {
        it.uncompared_events
    }),
    ("scrub_repairs_total", "Repairs of the pipeline's files", |it| it.repairs),
    ("scrub_damaged", "1 while a file is damaged, or the replicas differ", |it| {
        (it.damage.is_some() || it.difference.is_some()).into()
    }),
];
