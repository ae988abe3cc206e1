//! The metrics of services.

use disruptor_api::{ServiceChannel, ServicePhase, ServiceStatus};

use super::tables::Metric;

/// A metric without a value is omitted.
pub(super) const METRICS: [Metric<ServiceStatus, Option<f64>>; 14] = [
    ("service_failed", "1 while the service needs an operator", |it| {
        Some(u8::from(it.failure.is_some()).into())
    }),
    ("service_processed", "Log entries that the service has applied", |it| Some(it.processed as f64)),
    ("service_lag", "Committed log entries that the service hasn't applied", |it| {
        Some((it.committed - it.processed).max(0) as f64)
    }),
    ("service_recovery_ratio", "The replayed fraction of a running recovery", |it| {
        Some(it.recovery?.progress)
    }),
    ("service_snapshot_sequence", "The log sequence of the newest snapshot", |it| {
        Some(it.snapshot.as_ref()?.sequence as f64)
    }),
    ("service_snapshot_bytes", "The size of the newest snapshot", |it| {
        Some(it.snapshot.as_ref()?.bytes as f64)
    }),
    ("service_snapshot_age_seconds", "The age of the last log entry in the newest snapshot", |it| {
        let time = humantime::parse_rfc3339(&it.snapshot.as_ref()?.time).ok()?;
        Some(time.elapsed().unwrap_or_default().as_secs_f64())
    }),
    ("service_snapshot_pause_seconds", "How long a stage paused for the newest snapshot", |it| {
        Some(it.snapshot.as_ref()?.pause)
    }),
    ("service_timers", "Pending timers", |it| Some(it.timers as f64)),
    ("service_connections", "Clients with a WebSocket to the service", |it| Some(it.connections as f64)),
    ("service_sessions", "Open sessions", |it| Some(it.sessions as f64)),
    ("service_dropped_messages", "Private messages that closed sessions have missed", |it| {
        Some(it.dropped_messages as f64)
    }),
    ("service_skipped_inputs", "Inputs that an operator has told the service to skip", |it| {
        Some(it.skips.len() as f64)
    }),
    ("service_version", "The version of the service's behaviour", |it| Some(it.version.into())),
];

/// The metrics with the label `target`.
pub(super) const CHANNEL_METRICS: [Metric<ServiceChannel, f64>; 4] = [
    ("channel_sent_total", "Messages that the service has sent to the target", |it| it.sent as f64),
    ("channel_backlog", "Messages that the target hasn't confirmed", |it| it.backlog as f64),
    ("channel_stalled_seconds", "How long the target has taken no messages", |it| it.stalled),
    ("channel_halted", "1 while the channel needs an operator", |it| u8::from(it.state == "halted").into()),
];

/// The values of the label `phase`.
pub(super) const PHASES: [ServicePhase; 5] = [
    ServicePhase::Detached,
    ServicePhase::Recovering,
    ServicePhase::Standby,
    ServicePhase::Live,
    ServicePhase::Failed,
];
