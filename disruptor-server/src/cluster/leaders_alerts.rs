//! Fetches the alerts of the pipelines that other servers lead. Only a leader runs stages and inputs, so a
//! standby's own alerts say nothing about them. The alerts that this server raises about the cluster's state
//! are in `warnings`, except the one for a leader that doesn't respond, and that of `http/reachability.rs`.
//!
//! A request is the byte [`wire::ALERTS`], followed by the caller's alert thresholds (`AlertOverrides`) as
//! JSON. A response is the same byte, followed by the alerts as JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use disruptor_api::{Alert, AlertKind, AlertLevel, AlertOverrides, build};

use super::{Cluster, wire};
use crate::services::outputs_name;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns this server's alerts under a caller's thresholds, or `None` if the server has stopped.
pub(crate) type OwnAlerts = Box<dyn Fn(&AlertOverrides) -> Option<Vec<Alert>> + Send + Sync>;

impl Cluster {
    /// Sets the source of the alerts that other servers can ask for.
    pub(crate) fn set_alert_source(&self, own_alerts: OwnAlerts) {
        assert!(self.own_alerts.set(own_alerts).is_ok(), "a server starts once");
    }

    /// Responds to another server's request with this server's alerts. `request` is the JSON of the
    /// requester's `AlertOverrides`, without the leading `wire::ALERTS`. The response is empty while the
    /// server is starting, and after it has stopped.
    pub(super) fn respond_with_alerts(&self, request: &[u8]) -> Vec<u8> {
        let overrides = serde_json::from_slice(request).unwrap_or_default();
        let Some(collect_alerts) = self.own_alerts.get() else { return Vec::new() };
        let Some(alerts) = collect_alerts(&overrides) else { return Vec::new() };
        let json = serde_json::to_vec(&alerts).expect("it has only texts as keys");
        [vec![wire::ALERTS], json].concat()
    }

    /// Appends to this server's `alerts` what each other leader reports about the pipelines that it leads. A
    /// leader that doesn't respond causes an alert of its own.
    pub(crate) fn add_leaders_alerts(&self, alerts: &mut Vec<Alert>, overrides: &AlertOverrides) {
        let pipelines_by_leader = self.pipelines_by_other_leader();
        let own_alerts = alerts.clone();
        let request = encode_request(overrides);
        for (leader, pipelines) in pipelines_by_leader {
            match self.fetch_alerts(&leader, request.clone()) {
                Ok(reported) => {
                    for alert in reported {
                        if is_about(&alert, &pipelines) && !own_alerts.iter().any(|own| covers(own, &alert)) {
                            alerts.push(attribute_to_leader(alert, &leader));
                        }
                    }
                }
                Err(error) => alerts.push(no_response_alert(&leader, &error)),
            }
        }
    }

    fn fetch_alerts(&self, leader: &str, request: Vec<u8>) -> Result<Vec<Alert>, disruptor_cluster::Error> {
        let response = self.raft.request(leader, request, TIMEOUT)?;
        match response.as_deref() {
            Some([wire::ALERTS, json @ ..]) => Ok(serde_json::from_slice(json).unwrap_or_default()),
            // The leader has just gone.
            _ => Ok(Vec::new()),
        }
    }

    /// Returns the names of the pipelines that each other server leads, by that server's name. The leader of
    /// a service also runs the stages of its outputs pipeline, so that pipeline is included.
    fn pipelines_by_other_leader(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut led = BTreeMap::<String, BTreeSet<String>>::new();
        for (name, status) in self.statuses() {
            let Some(leader) = status.leader.filter(|leader| leader != self.node()) else { continue };
            let pipelines = led.entry(leader).or_default();
            if self.has_service(&name) {
                pipelines.insert(outputs_name(&name));
            }
            pipelines.insert(name);
        }
        led
    }
}

fn encode_request(overrides: &AlertOverrides) -> Vec<u8> {
    [vec![wire::ALERTS], serde_json::to_vec(overrides).expect("it has only numbers")].concat()
}

/// Whether the alert concerns one of these pipelines.
fn is_about(alert: &Alert, pipelines: &BTreeSet<String>) -> bool {
    alert.pipeline.as_ref().is_some_and(|name| pipelines.contains(name))
}

/// Whether this server's `own` alert makes the one that a leader has `reported` redundant.
fn covers(own: &Alert, reported: &Alert) -> bool {
    if own.kind != reported.kind || own.pipeline != reported.pipeline || own.stage != reported.stage {
        return false;
    }
    // The most severe level sorts first.
    let is_as_severe = own.level <= reported.level;
    match reported.kind {
        // These describe one replica, and only their texts tell their causes apart.
        AlertKind::Replication | AlertKind::Damaged => is_as_severe && own.text == reported.text,
        _ => is_as_severe,
    }
}

/// Says in the alert's text which leader has reported it.
fn attribute_to_leader(mut alert: Alert, leader: &str) -> Alert {
    alert.text = format!("On the leader `{leader}`: {}", alert.text);
    alert
}

/// Returns the alert for a leader whose alerts couldn't be fetched.
fn no_response_alert(leader: &str, error: &disruptor_cluster::Error) -> Alert {
    build!(Alert {
        level: AlertLevel::Warning,
        kind: AlertKind::Cluster,
        text: format!("The alerts of the pipelines that `{leader}` leads are unknown: {error}"),
        help: format!("Ask `{leader}` itself, and check its network and its disk."),
        since: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
    })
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
