//! The alerts about stages and agents. The engine's rules detect the problems, and this module writes the
//! messages.

use std::time::SystemTime;

use disruptor_api::{AlertKind, AlertLevel, SourceKind, StageStatus};
use disruptor_engine::health::{Tracker, Trend, Violation};
use disruptor_engine::{AgentState, AlertLimits, AlertReason};

use super::finding::{Finding, level};
use crate::observe::source::StageSample;

/// What the server knows about a stage.
pub(super) struct Stage<'a> {
    pub(super) source: SourceKind,
    pub(super) status: &'a StageStatus,
    pub(super) details: &'a StageSample,
    pub(super) tracker: &'a Tracker,
    /// The number of events that the stage has recently dead-lettered, if the stage is embedded.
    pub(super) recent_dead_letters: u64,
}

impl Stage<'_> {
    /// Returns the worst problem of the stage, if any. An exceeded limit takes priority over other problems.
    pub(super) fn judge(&self, limits: &AlertLimits, now: SystemTime) -> Option<Finding> {
        let finding = match self.tracker.violations(limits).first() {
            Some(worst) => self.violation_finding(worst, now),
            None => self.pause_stop_or_dead_letters()?,
        };
        Some(finding.in_stage(&self.status.name))
    }

    /// Writes the alert for a limit that the stage exceeds.
    fn violation_finding(&self, violation: &Violation, now: SystemTime) -> Finding {
        let StageStatus { name, position, waiting, .. } = self.status;
        // A served stage may be retrying a whole batch, so its alert names the batch's start instead of the
        // current event.
        let event = match self.details.reading.current {
            Some(current) if !self.source.is_served() => current,
            _ => *position,
        };
        let alert = |kind, text, help: String| Finding::new(level(violation.is_critical), kind, text, help);
        let mut finding = match violation.reason {
            AlertReason::Halted => alert(
                AlertKind::Halted,
                format!(
                    "{name} has halted: {}",
                    self.details
                        .supervisor_status
                        .as_ref()
                        .and_then(|it| it.halted.as_deref())
                        .unwrap_or_default()
                ),
                "No events are skipped while it is halted.".to_owned(),
            ),
            AlertReason::Stuck => {
                alert(AlertKind::Stuck, format!("{name} is still busy with event {event}"), self.stuck_help())
            }
            AlertReason::Stalled if self.status.last_error.is_some() => alert(
                AlertKind::NoProgress,
                format!("{name} can't get past event {event}{}", self.error_suffix()),
                format!("{} The stage retries, and no event is lost.", self.fix_hint()),
            ),
            AlertReason::Stalled => alert(
                AlertKind::NoProgress,
                format!("{name} makes no progress at event {event}, although {waiting} events are waiting"),
                self.stuck_help(),
            ),
            AlertReason::Behind => return self.backlog_finding(),
            AlertReason::Slow => {
                let latency = self.details.reading.latency.unwrap_or_default();
                alert(AlertKind::Slow, format!("{name} gets events {latency:.1?} late"), self.slow_help())
            }
            // The remaining reasons are too many restarts and too many errors.
            _ => alert(
                AlertKind::Failing,
                format!("{name} has failed often in the last minute{}", self.error_suffix()),
                format!("{} Events that keep failing may become dead letters.", self.fix_hint()),
            ),
        };
        // Only a stuck or stalled stage has a duration, and only its alert is about one event.
        if let Some(duration) = violation.duration {
            finding.alert.event = Some(event);
            finding.since = now.checked_sub(duration);
        }
        finding
    }

    /// Writes the alert for a stage that is behind.
    fn backlog_finding(&self) -> Finding {
        let StageStatus { name, waiting, lag, .. } = self.status;
        // There is a trend only if the stage makes progress, and has had a large backlog for half a minute.
        let (text, help) = match self.tracker.trend() {
            Some(Trend { speed, growth }) if growth <= 0.0 => (
                format!(
                    "{waiting} events wait for {name}, which will catch up in about {}",
                    format_duration(*waiting as f64 / speed)
                ),
                "The stage is catching up. No action is needed.".to_owned(),
            ),
            Some(Trend { growth, .. }) => (
                format!("{waiting} events wait for {name}, and the backlog grows by {growth:.0}/s"),
                self.slow_help(),
            ),
            None if waiting < lag => {
                (format!("{name} is {lag} events behind"), "Check its upstream stages first.".to_owned())
            }
            None => (format!("{name} is {lag} events behind"), self.slow_help()),
        };
        Finding::new(AlertLevel::Warning, AlertKind::Backlog, text, help).with_events(*waiting)
    }

    /// Returns an alert if the stage is paused or stopped, or has recent dead letters.
    fn pause_stop_or_dead_letters(&self) -> Option<Finding> {
        // Other rules cover the stages of served pipelines.
        if self.source.is_served() {
            return None;
        }
        let name = &self.status.name;
        let dead = self.recent_dead_letters;
        let warning = |kind, text, help: &str| Finding::new(AlertLevel::Warning, kind, text, help);
        Some(match self.details.supervisor_status.as_ref().map(|agent| agent.state) {
            Some(AgentState::Paused) => {
                let help = "Messages queue up until the program resumes the agent.";
                warning(AlertKind::Stopped, format!("{name} is paused"), help)
            }
            Some(AgentState::Stopped) => {
                let help = "To start the agent again, restart its engine.";
                warning(AlertKind::Stopped, format!("{name} was drained, and handles no messages"), help)
            }
            _ if dead > 0 => {
                let events = if dead == 1 { "an event".to_owned() } else { format!("{dead} events") };
                let text = format!("{name} dead-lettered {events}{}", self.error_suffix());
                warning(AlertKind::DeadLetters, text, &self.fix_hint()).with_events(dead)
            }
            _ => return None,
        })
    }

    /// Returns the stage's last error as `: ERROR`, to end an alert's text, or an empty string.
    fn error_suffix(&self) -> String {
        self.status.last_error.as_ref().map(|error| format!(": {error}")).unwrap_or_default()
    }

    fn fix_hint(&self) -> String {
        let target = self.details.target.as_ref();
        target.map_or_else(|| "Fix the cause.".to_owned(), |target| format!("Check that {target} works."))
    }

    /// Returns the advice for a stage that is stuck or stalled, which depends on what the stage may be
    /// waiting for.
    fn stuck_help(&self) -> String {
        if let Some(target) = &self.details.target {
            return format!(
                "Check whether {target} is slow. A shorter `timeout` aborts slow requests sooner."
            );
        }
        if !self.source.is_served() {
            let help = "Check what the stage's thread is blocked on. The thread is named after the stage.";
            return help.to_owned();
        }
        match self.status.kind.as_str() {
            "journal" => "Check whether the data directory's disk is full, slow or unmounted.",
            "replicate" => "Check that a majority of the replicas are running and reachable.",
            _ => self.details.stuck_help.unwrap_or(
                "Check what blocks the stage. If it stays stuck, restart the server: no event is lost.",
            ),
        }
        .to_owned()
    }

    /// Returns the advice for a stage that makes progress, but too slowly.
    fn slow_help(&self) -> String {
        match &self.details.target {
            Some(target) => {
                format!("{target} is too slow: give the stage a larger batch, or scale the target.")
            }
            // Only a service's built-in stages `journal` and `replicate` have `log_latencies`. They wait for
            // the disk or the replicas, which is what `stuck_help` advises to check.
            None if self.details.log_latencies.is_some() => self.stuck_help(),
            None => "The stage is too slow for the load: make it faster, or publish less.".to_owned(),
        }
    }
}

/// Writes a time in whole seconds or minutes.
fn format_duration(seconds: f64) -> String {
    if seconds < 120.0 { format!("{seconds:.0} s") } else { format!("{:.0} min", seconds / 60.0) }
}
