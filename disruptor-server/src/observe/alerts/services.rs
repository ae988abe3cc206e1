//! The alerts about a service that keeps running: stuck effects and channels, and its warnings.

use std::time::{Duration, SystemTime};

use disruptor_api::{
    AlertKind, AlertLevel, AlertOverrides, ServiceChannel, ServiceEffect, ServiceStatus, ServiceWarning,
};

use super::finding::{self, Finding, capitalize};

/// An effect or a channel gets an alert once it has had work for this long without making progress.
const ALERT_STALL_SECONDS: f64 = 30.0;

/// When the alert becomes critical, as for other stages.
const CRITICAL_STALL_SECONDS: f64 = 60.0;

/// Reports a service's stuck effects, the problems of its channels, and its warnings. This applies to a
/// recovering service too, because a stuck effect can hold up the recovery.
pub(super) fn judge(
    name: &str,
    service: &ServiceStatus,
    overrides: &AlertOverrides,
    now: SystemTime,
) -> Vec<Finding> {
    // `overrides.stuck` replaces the default number of seconds after which a stall is critical.
    let critical_seconds = overrides.stuck.unwrap_or(CRITICAL_STALL_SECONDS);
    let mut found = Vec::new();
    // The effects of a failed service don't run, and the failure has its own alert.
    if service.failure.is_none() {
        for effect in service.effects.iter().filter(|effect| effect.stalled >= ALERT_STALL_SECONDS) {
            found.push(stuck_effect(name, effect, effect.stalled >= critical_seconds, now));
        }
    }
    found.extend(service.channels.iter().filter_map(|it| channel(name, it, critical_seconds, now)));
    found.extend(service.warnings.iter().map(warning));
    found
}

/// Reports a channel of the service `name` that has halted, is full, or has been stalled for too long.
fn channel(name: &str, channel: &ServiceChannel, critical_seconds: f64, now: SystemTime) -> Option<Finding> {
    // A channel has a `problem` only while its messages don't flow.
    let problem = channel.problem.as_ref()?;
    let target = &channel.target;
    let is_stalled = channel.backlog > 0 && channel.stalled >= ALERT_STALL_SECONDS;
    let finding = if channel.state == "halted" {
        let text = format!("The channel to {target} has halted: {problem}");
        let help = format!(
            "Restore both services from the same backup. Or make their states agree yourself, and run \
             `disruptor service resume-channel {name} {target}`."
        );
        Finding::new(AlertLevel::Critical, AlertKind::Halted, text, help)
    } else if channel.full || is_stalled {
        let is_critical = channel.full || channel.stalled >= critical_seconds;
        let consequence = if channel.full { ", so the service refuses calls" } else { "" };
        let text = format!("Messages wait for {target}{consequence}: {problem}");
        let help = format!("Check the service {target}. No message is lost.");
        Finding::new(finding::level(is_critical), AlertKind::NoProgress, text, help)
    } else {
        return None;
    };
    let since = seconds_before(now, channel.stalled);
    // The key tells this alert from those of the service's other channels, so each keeps its start time.
    Some(finding.with_since(since).with_events(channel.backlog).with_key(target))
}

fn seconds_before(now: SystemTime, seconds: f64) -> Option<SystemTime> {
    now.checked_sub(Duration::try_from_secs_f64(seconds).ok()?)
}

fn stuck_effect(name: &str, effect: &ServiceEffect, is_critical: bool, now: SystemTime) -> Finding {
    let ServiceEffect { stage, next, stalled, .. } = effect;
    let level = finding::level(is_critical);
    let text = format!("The effect {stage} is stuck at sequence {next}");
    let help = format!(
        "Check the system that the effect calls, and give the effect a timeout. No call is lost, but new \
         calls may have to wait. Read the call with `disruptor event read {name} --from {next} -n 1`."
    );
    let mut finding = Finding::new(level, AlertKind::Stuck, text, help).in_stage(stage);
    finding.alert.event = u64::try_from(*next).ok();
    finding.with_since(seconds_before(now, *stalled))
}

/// Reports something that has gone wrong in a service without stopping it.
fn warning(ServiceWarning { stage, reason, count, .. }: &ServiceWarning) -> Finding {
    let help = "The service keeps running. If the cause is in its program, deploy a corrected build.";
    let mut finding = Finding::new(AlertLevel::Warning, AlertKind::Failing, capitalize(reason), help);
    finding.alert.stage.clone_from(stage);
    finding.with_events(*count).with_key(reason)
}

#[cfg(test)]
mod tests {
    use disruptor_api::{Alert, ServiceFailure, ServicePhase, build};

    use super::*;

    fn alerts(service: &ServiceStatus) -> Vec<Alert> {
        let found = judge("shop", service, &AlertOverrides::default(), SystemTime::now());
        found.into_iter().map(|finding| finding.alert).collect()
    }

    #[test]
    fn an_effect_is_stuck_after_half_a_minute_even_during_a_recovery() {
        let service = |phase, stalled| {
            let effect = build!(ServiceEffect { stage: "charge".to_owned(), next: 41, stalled });
            build!(ServiceStatus { phase, effects: vec![effect] })
        };
        for phase in [ServicePhase::Live, ServicePhase::Recovering] {
            let levels =
                [29.9, 30.0, 60.0].map(|stalled| alerts(&service(phase, stalled)).pop().map(|it| it.level));
            assert_eq!(levels, [None, Some(AlertLevel::Warning), Some(AlertLevel::Critical)]);
        }
        let alert = alerts(&service(ServicePhase::Live, 31.0)).remove(0);
        assert_eq!(
            (alert.kind, alert.stage.as_deref(), alert.event),
            (AlertKind::Stuck, Some("charge"), Some(41))
        );
        assert!(alert.help.contains("read shop --from 41"), "{}", alert.help);
        let failure = Some(ServiceFailure::default());
        assert!(alerts(&build!(ServiceStatus { failure, ..service(ServicePhase::Failed, 99.0) })).is_empty());
    }

    #[test]
    fn a_channel_raises_an_alert_when_it_halts_fills_or_stays_stuck() {
        let level = |state: &str, backlog, full, stalled| {
            let target = "wallet".to_owned();
            let state = state.to_owned();
            let problem = Some("why".to_owned());
            let channel = build!(ServiceChannel { target, state, backlog, full, stalled, problem });
            let alert = alerts(&build!(ServiceStatus { channels: vec![channel] })).pop()?;
            assert!(alert.text.contains("wallet") && alert.text.ends_with("why"), "{}", alert.text);
            Some(alert.level)
        };
        assert_eq!(level("halted", 0, false, 0.0), Some(AlertLevel::Critical));
        assert_eq!(level("waiting", 9, true, 0.0), Some(AlertLevel::Critical));
        assert_eq!(level("waiting", 9, false, 30.0), Some(AlertLevel::Warning));
        assert_eq!([level("waiting", 9, false, 29.0), level("waiting", 0, false, 99.0)], [None, None]);
    }

    #[test]
    fn each_warning_is_an_alert_of_its_own() {
        let warnings =
            ["no handler", "no reply"].map(|it| build!(ServiceWarning { reason: it.to_owned(), count: 3 }));
        let service = build!(ServiceStatus { warnings: warnings.to_vec() });
        let found = judge("shop", &service, &AlertOverrides::default(), SystemTime::now());
        assert_ne!(found[0].identity(), found[1].identity());
        assert_eq!((found[0].alert.text.as_str(), found[0].alert.events), ("No handler", Some(3)));
    }
}
