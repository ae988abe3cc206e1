//! The metrics that have one value for each pipeline, stage, group, input or replica.

use std::time::UNIX_EPOCH;

use disruptor_api::{GroupStatus, InputState, InputStatus, PipelineState, PipelineStatus, StageStatus};
use disruptor_cluster::replication::{Details, Role, Status};

use crate::observe::scrub::Record;
use crate::observe::source::StageSample;

/// A metric whose value is read from a `T`.
pub(super) struct Metric<T, V = u64> {
    /// The name after `disruptor_`.
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) read: fn(&T) -> V,
}

/// Like [`Metric`], for a stage.
pub(super) struct StageMetric {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) read: fn(&StageStatus, &StageSample) -> u64,
}

/// This server's replica of a pipeline.
#[derive(Debug)]
pub(super) struct Replica {
    pub(super) pipeline: String,
    pub(super) status: Status,
    pub(super) details: Details,
}

pub(super) const PIPELINES: [Metric<PipelineStatus>; 2] = [
    Metric {
        name: "pipeline_events_total",
        help: "Events that the pipeline has accepted",
        read: |it| it.events,
    },
    Metric {
        name: "pipeline_available",
        help: "1 while the pipeline accepts events",
        read: |it| {
            let has_ended = it.state == PipelineState::Stopped && !it.source.is_served();
            (it.state != PipelineState::Unavailable && !has_ended).into()
        },
    },
];

pub(super) const STAGES: [StageMetric; 8] = [
    StageMetric { name: "stage_lag", help: "Events that the stage hasn't handled", read: |it, _| it.lag },
    StageMetric {
        name: "stage_waiting",
        help: "Unhandled events that have passed the stage's upstream stages",
        read: |it, _| it.waiting,
    },
    StageMetric {
        name: "stage_handled_total",
        help: "Events that the stage handled",
        read: |it, _| it.handled,
    },
    StageMetric {
        name: "stage_withheld_total",
        help: "Events withheld from downstream stages",
        read: |it, _| it.withheld,
    },
    StageMetric {
        name: "stage_failed_total",
        help: "Events that the stage dead-lettered",
        read: |it, _| it.failed,
    },
    StageMetric {
        name: "stage_errors_total",
        help: "Failures of the stage, retried or not",
        read: |_, it| it.reading.errors,
    },
    StageMetric {
        name: "stage_restarts_total",
        help: "Restarts of the stage",
        read: |_, it| it.reading.restarts,
    },
    StageMetric {
        name: "stage_halted",
        help: "1 while the stage needs an operator to resume",
        read: |_, it| it.reading.is_halted.into(),
    },
];

pub(super) const GROUPS: [Metric<GroupStatus>; 7] = [
    Metric { name: "group_lag", help: "Events that the group hasn't finished", read: |it| it.lag },
    Metric { name: "group_pending", help: "Events that are with the group's workers", read: |it| it.pending },
    Metric {
        name: "group_waiting_workers",
        help: "Pulls that are waiting for events",
        read: |it| it.waiting_workers,
    },
    Metric {
        name: "group_acknowledged_total",
        help: "Events that workers acknowledged",
        read: |it| it.acknowledged,
    },
    Metric {
        name: "group_redeliveries_total",
        help: "Deliveries of events that had been delivered before",
        read: |it| it.redeliveries,
    },
    Metric { name: "group_dead_total", help: "Events that the group dead-lettered", read: |it| it.dead },
    Metric {
        name: "group_filtered_total",
        help: "Events that upstream stages withheld from the group",
        read: |it| it.filtered,
    },
];

pub(super) const INPUTS: [Metric<InputStatus>; 4] = [
    Metric { name: "input_events_total", help: "Events that the input published", read: |it| it.events },
    Metric {
        name: "input_skipped_total",
        help: "Lines, rows or files that the input skipped",
        read: |it| it.skipped,
    },
    Metric {
        name: "input_problems",
        help: "Files that the input can't read",
        read: |it| it.problems.len() as u64,
    },
    Metric {
        name: "input_available",
        help: "0 while the input is blocked by an error or has failed",
        read: |it| (!matches!(it.state, InputState::Waiting | InputState::Failed)).into(),
    },
];

pub(super) const REPLICAS: [Metric<Replica>; 6] = [
    Metric {
        name: "replication_is_leader",
        help: "1 while this server leads the pipeline",
        read: |it| (it.status.role == Role::Leader).into(),
    },
    Metric {
        name: "replication_has_leader",
        help: "1 while this server knows of a leader",
        read: |it| it.status.leader.is_some().into(),
    },
    Metric { name: "replication_epoch", help: "Increases with each new leader", read: |it| it.status.epoch },
    Metric {
        name: "replication_lag_events",
        help: "Lag of this server's replica, in events",
        read: |it| it.status.lag,
    },
    Metric {
        name: "replication_voters",
        help: "Replicas that count for the majority",
        read: |it| it.details.voters.len() as u64,
    },
    Metric {
        name: "replication_failovers_total",
        help: "Changes of leader that this server has seen",
        read: |it| it.details.failovers,
    },
];

pub(super) const SCRUBS: [Metric<Record>; 5] = [
    Metric {
        name: "scrub_checked_timestamp_seconds",
        help: "When the last pass began that found no damage, or 0",
        read: |it| {
            it.checked_at.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).map_or(0, |it| it.as_secs())
        },
    },
    Metric {
        name: "scrub_read_bytes_total",
        help: "Bytes that the scrub has read",
        read: |it| it.read_bytes,
    },
    Metric {
        name: "scrub_uncompared_events",
        help: "Events that the last pass couldn't compare with a replica",
        read: |it| it.uncompared_events,
    },
    Metric { name: "scrub_repairs_total", help: "Repairs of the pipeline's files", read: |it| it.repairs },
    Metric {
        name: "scrub_damaged",
        help: "1 while a file is damaged, or the replicas differ",
        read: |it| (it.damage.is_some() || it.difference.is_some()).into(),
    },
];
