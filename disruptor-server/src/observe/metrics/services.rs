//! The metrics of services.

use disruptor_api::{ServiceChannel, ServicePhase, ServiceStatus};

use super::tables::Metric;

/// A metric without a value is omitted.
pub(super) const METRICS: [Metric<ServiceStatus, Option<f64>>; 14] = [
    Metric {
        name: "service_failed",
        help: "1 while the service needs an operator",
        read: |it| Some(u8::from(it.failure.is_some()).into()),
    },
    Metric {
        name: "service_processed",
        help: "Log entries that the service has applied",
        read: |it| Some(it.processed as f64),
    },
    Metric {
        name: "service_lag",
        help: "Committed log entries that the service hasn't applied",
        read: |it| Some((it.committed - it.processed).max(0) as f64),
    },
    Metric {
        name: "service_recovery_ratio",
        help: "The replayed fraction of a running recovery",
        read: |it| Some(it.recovery?.progress),
    },
    Metric {
        name: "service_snapshot_sequence",
        help: "The log sequence of the newest snapshot",
        read: |it| Some(it.snapshot.as_ref()?.sequence as f64),
    },
    Metric {
        name: "service_snapshot_bytes",
        help: "The size of the newest snapshot",
        read: |it| Some(it.snapshot.as_ref()?.bytes as f64),
    },
    Metric {
        name: "service_snapshot_age_seconds",
        help: "The age of the last log entry in the newest snapshot",
        read: |it| {
            let time = humantime::parse_rfc3339(&it.snapshot.as_ref()?.time).ok()?;
            Some(time.elapsed().unwrap_or_default().as_secs_f64())
        },
    },
    Metric {
        name: "service_snapshot_pause_seconds",
        help: "How long a stage paused for the newest snapshot",
        read: |it| Some(it.snapshot.as_ref()?.pause),
    },
    Metric { name: "service_timers", help: "Pending timers", read: |it| Some(it.timers as f64) },
    Metric {
        name: "service_connections",
        help: "Clients with a WebSocket to the service",
        read: |it| Some(it.connections as f64),
    },
    Metric { name: "service_sessions", help: "Open sessions", read: |it| Some(it.sessions as f64) },
    Metric {
        name: "service_dropped_messages",
        help: "Private messages that closed sessions have missed",
        read: |it| Some(it.dropped_messages as f64),
    },
    Metric {
        name: "service_skipped_inputs",
        help: "Inputs that an operator has told the service to skip",
        read: |it| Some(it.skips.len() as f64),
    },
    Metric {
        name: "service_version",
        help: "The version of the service's behaviour",
        read: |it| Some(it.version.into()),
    },
];

/// The metrics with the label `target`.
pub(super) const CHANNEL_METRICS: [Metric<ServiceChannel, f64>; 4] = [
    Metric {
        name: "channel_sent_total",
        help: "Messages that the service has sent to the target",
        read: |it| it.sent as f64,
    },
    Metric {
        name: "channel_backlog",
        help: "Messages that the target hasn't confirmed",
        read: |it| it.backlog as f64,
    },
    Metric {
        name: "channel_stalled_seconds",
        help: "How long the target has taken no messages",
        read: |it| it.stalled,
    },
    Metric {
        name: "channel_halted",
        help: "1 while the channel needs an operator",
        read: |it| u8::from(it.state == "halted").into(),
    },
];

/// The values of the label `phase`.
pub(super) const PHASES: [ServicePhase; 5] = [
    ServicePhase::Detached,
    ServicePhase::Recovering,
    ServicePhase::Standby,
    ServicePhase::Live,
    ServicePhase::Failed,
];
