//! Fetches the alerts of the pipelines that other servers lead. Only a leader runs stages and inputs, so a
//! standby's own alerts say nothing about them. The alerts that this server raises about the cluster's state
//! are in `warnings`, except the one for a leader that doesn't respond, and that of `http/reachability.rs`.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use disruptor_api::{Alert, AlertKind, AlertLevel, AlertOverrides, build};

use super::Cluster;
use super::requests::Request;
use crate::services::outputs_name;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns this server's alerts under a caller's thresholds, or `None` if the server has stopped.
pub(crate) type OwnAlerts = Box<dyn Fn(&AlertOverrides) -> Option<Vec<Alert>> + Send + Sync>;

impl Cluster {
    /// Appends to this server's `alerts` what each other leader reports about the pipelines that it leads. A
    /// leader that doesn't respond causes an alert of its own.
    pub(crate) fn add_leaders_alerts(&self, alerts: &mut Vec<Alert>, overrides: &AlertOverrides) {
        let own_alerts = alerts.clone();
        let thresholds = serde_json::to_string(overrides).expect("it has only numbers");
        // The pipelines that each other server reports on, with its role in them.
        let mut led = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (name, status) in self.all_statuses() {
            // Only a replica can say why a pipeline has no leader.
            let role = if status.leader.is_some() { "leader" } else { "standby" };
            let holder = || self.elsewhere.holder(&name).filter(|_| self.elsewhere.has(&name));
            let Some(leader) = status.leader.or_else(holder).filter(|it| it != self.node()) else { continue };
            let pipelines = led.entry(leader).or_default();
            // The leader of a service also runs the stages of its outputs pipeline.
            if self.has_service(&name) {
                pipelines.insert(outputs_name(&name), role);
            }
            pipelines.insert(name, role);
        }
        for (leader, pipelines) in led {
            match Request::Alerts(&thresholds).ask::<String>(&self.raft, &leader, TIMEOUT) {
                Ok(json) => {
                    for mut alert in serde_json::from_str::<Vec<Alert>>(&json).unwrap_or_default() {
                        if let Some(role) = alert.pipeline.as_ref().and_then(|name| pipelines.get(name))
                            && !own_alerts.iter().any(|own| covers(own, &alert))
                        {
                            alert.text = format!("On the {role} `{leader}`: {}", alert.text);
                            alerts.push(alert);
                        }
                    }
                }
                // Its pipelines are about to have another leader.
                Err(_) if !self.raft.is_connected(&leader) => {}
                Err(reason) => alerts.push(build!(Alert {
                    level: AlertLevel::Warning,
                    kind: AlertKind::Cluster,
                    text: format!(
                        "The alerts of the pipelines that `{leader}` leads are unknown: it {reason}"
                    ),
                    help: format!("Ask `{leader}` itself, and check its network and its disk."),
                    since: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
                })),
            }
        }
    }
}

/// Whether this server's `own` alert makes the one that a leader has `reported` redundant.
fn covers(own: &Alert, reported: &Alert) -> bool {
    own.kind == reported.kind && own.pipeline == reported.pipeline && own.stage == reported.stage
// The most severe level sorts first.
&& own.level <= reported.level
// These describe one replica, and only their texts tell their causes apart.
&& (!matches!(reported.kind, AlertKind::Replication | AlertKind::Damaged) || own.text == reported.text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_own_alert_hides_neither_another_cause_nor_a_more_severe_alert() {
        let alert = |kind, level, text: &str| build!(Alert { kind, level, text: text.to_owned() });
        let few_voters = alert(AlertKind::Replication, AlertLevel::Warning, "two replicas vote");
        let rival = alert(AlertKind::Replication, AlertLevel::Warning, "`n3` leads another history");
        assert!(covers(&few_voters, &few_voters));
        assert!(!covers(&few_voters, &rival));

        let brief = alert(AlertKind::Stuck, AlertLevel::Warning, "for 10 s");
        let long = alert(AlertKind::Stuck, AlertLevel::Critical, "for 60 s");
        assert!(covers(&long, &brief));
        assert!(!covers(&brief, &long));
    }
}
