//! Finds what is wrong, since when, and what to do about it.

mod rules;

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::SystemTime;

use disruptor_api::{Alert, AlertKind, AlertLevel, PipelineState, PipelineStatus, build};

use crate::letters::OpenLetters;
use crate::observe::history::Trend;
use crate::observe::outages::{CLUSTER, Outages};
use crate::util::lock;
use rules::{Finding, Situation};

/// The room on a disk, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Space {
    pub(crate) free: u64,
    pub(crate) size: u64,
}

/// What the server knows at a moment.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    pub(crate) pipelines: Vec<PipelineStatus>,
    pub(crate) outages: Outages,
    pub(crate) letters: BTreeMap<String, OpenLetters>,
    pub(crate) space: Option<Space>,
    /// By pipeline and stage, for those that events wait for.
    pub(crate) trends: HashMap<(String, String), Trend>,
    /// By pipeline and stage: where it sends events.
    pub(crate) targets: HashMap<(String, String), String>,
    /// What is wrong although events are taken, with the pipeline unless it is about the cluster.
    pub(crate) warnings: Vec<(Option<String>, String)>,
    /// The replicas that were moved aside, with their pipelines.
    pub(crate) moved_aside: Vec<(String, PathBuf)>,
    /// The servers of the cluster that are down, and since when.
    pub(crate) down: Vec<(String, SystemTime)>,
    /// Why this server can't reach a part of the cluster.
    pub(crate) cluster: Option<String>,
}

/// What an alert is about.
type Subject = (AlertKind, Option<String>, Option<String>);

/// Remembers since when things are as they are.
#[derive(Debug, Default)]
pub(crate) struct Alerts {
    seen: Mutex<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    since: HashMap<(Subject, Option<String>), SystemTime>,
    /// The position of each stage, and since when events wait for it there.
    positions: HashMap<(String, String), (u64, SystemTime)>,
}

impl Alerts {
    /// Returns what is wrong, the worst first.
    pub(crate) fn find(&self, observed: &Observed, now: SystemTime) -> Vec<Alert> {
        let mut seen = lock(&self.seen);
        let positions = std::mem::take(&mut seen.positions);
        let mut found: Vec<(Subject, Finding)> = Vec::new();
        if let Some(finding) = observed.space.and_then(rules::disk) {
            found.push(((AlertKind::Disk, None, None), finding));
        }
        if let Some(finding) = rules::servers(&observed.down) {
            found.push(((AlertKind::ServerDown, None, None), finding));
        }
        if let Some(reason) = observed.cluster.as_ref().filter(|_| !observed.outages.0.contains_key(CLUSTER))
        {
            let help = "See whether NATS and the network between the servers work.";
            let text = format!("A part of the cluster can't be reached: {reason}");
            found.push(((AlertKind::Cluster, None, None), Finding::new(AlertLevel::Warning, text, help)));
        }
        for (name, outage) in &observed.outages.0 {
            let (kind, finding) = rules::outage(outage);
            let subject = match name.as_str() {
                CLUSTER => (AlertKind::Cluster, None, None),
                _ => (kind, Some(name.clone()), None),
            };
            found.push((subject, finding));
        }
        for (name, text) in &observed.warnings {
            let kind = if name.is_some() { AlertKind::Replication } else { AlertKind::Cluster };
            found.push(((kind, name.clone(), None), rules::warning(text)));
        }
        for (name, path) in &observed.moved_aside {
            found.push(((AlertKind::Replication, Some(name.clone()), None), rules::moved_aside(path)));
        }
        for status in &observed.pipelines {
            let name = &status.name;
            if status.state == PipelineState::Stopped {
                found.push(((AlertKind::Stopped, Some(name.clone()), None), rules::stopped(name)));
            }
            for input in &status.inputs {
                if let Some(finding) = rules::input(input) {
                    found.push(((AlertKind::Input, Some(name.clone()), Some(input.name.clone())), finding));
                }
            }
            for stage in status.stages.iter().filter(|_| status.state != PipelineState::Stopped) {
                let key = (name.clone(), stage.name.clone());
                let known = positions.get(&key).filter(|known| known.0 == stage.position);
                let (_, moved) = *known.unwrap_or(&(stage.position, now));
                let still = now.duration_since(moved).unwrap_or_default();
                let trend = observed.trends.get(&key).copied();
                let target = observed.targets.get(&key).map_or("its target", String::as_str);
                if stage.waiting > 0 {
                    seen.positions.insert(key, (stage.position, moved));
                }
                let situation = Situation { stage, target, still, trend, now };
                if let Some((kind, finding)) = situation.judge() {
                    found.push(((kind, Some(name.clone()), Some(stage.name.clone())), finding));
                }
            }
        }
        for (name, letters) in observed.letters.iter().filter(|(_, letters)| letters.count > 0) {
            found.push(((AlertKind::DeadLetters, Some(name.clone()), None), rules::dead(letters)));
        }
        seen.since
            .retain(|(subject, key), _| found.iter().any(|(known, it)| known == subject && it.key == *key));
        let mut alerts: Vec<_> = found
            .into_iter()
            .map(|(subject, finding)| {
                let first = *seen.since.entry((subject.clone(), finding.key.clone())).or_insert(now);
                let since = finding.since.unwrap_or(first);
                let (kind, pipeline, stage) = subject;
                let Finding { level, text, help, event, events, .. } = finding;
                let since = humantime::format_rfc3339_seconds(since).to_string();
                build!(Alert { level, kind, pipeline, stage, event, events, text, help, since })
            })
            .collect();
        alerts.sort_by(|a, b| (a.level, a.kind, &a.pipeline).cmp(&(b.level, b.kind, &b.pipeline)));
        alerts
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;
    use crate::observe::outages::{Cause, Outage};
    use disruptor_api::StageStatus;

    fn stage(position: u64, waiting: u64) -> StageStatus {
        build!(StageStatus {
            name: "notify".to_owned(),
            kind: "http".to_owned(),
            position,
            lag: waiting,
            waiting,
            handled: position,
            withheld: 0,
            failed: 0,
            last_error: None,
            latency: None,
            busy_for: None,
        })
    }

    fn observed(stage: StageStatus) -> Observed {
        let pipeline = build!(PipelineStatus {
            name: "orders".to_owned(),
            state: PipelineState::Running,
            events: 100,
            stages: vec![stage],
            inputs: Vec::new(),
            problem: None,
        });
        Observed { pipelines: vec![pipeline], ..Observed::default() }
    }

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(1_800_000_000 + seconds)
    }

    /// Returns the only alert's kind, level and beginning.
    fn only(alerts: &[Alert]) -> (AlertKind, AlertLevel, &str) {
        let [alert] = alerts else { panic!("{alerts:?}") };
        (alert.kind, alert.level, &alert.since)
    }

    #[test]
    fn a_stage_that_does_not_move_is_reported_until_it_does() {
        let alerts = Alerts::default();
        let stopped =
            observed(build!(StageStatus { last_error: Some("refused".to_owned()), ..stage(41, 3) }));
        assert_eq!(alerts.find(&stopped, at(0)), []);
        assert_eq!(alerts.find(&stopped, at(9)), []);
        let (warning, critical) = (alerts.find(&stopped, at(10)), alerts.find(&stopped, at(60)));
        let since = "2027-01-15T08:00:00Z";
        assert_eq!(only(&warning), (AlertKind::NoProgress, AlertLevel::Warning, since));
        assert_eq!(only(&critical), (AlertKind::NoProgress, AlertLevel::Critical, since));
        assert_eq!(critical[0].text, "notify can't go on at event 41: refused");
        assert_eq!(alerts.find(&observed(stage(42, 2)), at(70)), []);
        // Nothing waits, so that it needn't move.
        assert_eq!(alerts.find(&observed(stage(44, 0)), at(80)), []);
        assert_eq!(alerts.find(&observed(stage(44, 0)), at(200)), []);
        assert_eq!(alerts.find(&observed(stage(44, 1)), at(300)), []);
    }

    #[test]
    fn a_stage_that_is_busy_with_one_event_is_stuck_since_it_began() {
        let busy = build!(StageStatus { busy_for: Some(70.0), ..stage(41, 3) });
        let alerts = Alerts::default().find(&observed(busy), at(100));
        assert_eq!(only(&alerts), (AlertKind::Stuck, AlertLevel::Critical, "2027-01-15T08:00:30Z"));
        assert_eq!(alerts[0].event, Some(41));
    }

    #[test]
    fn a_backlog_is_reported_with_its_course() {
        let (alerts, key) = (Alerts::default(), ("orders".to_owned(), "notify".to_owned()));
        let mut slow = observed(stage(41, 6_000));
        let trend = Trend { speed: 100.0, before: 3_000.0, since: at(0) };
        slow.trends.insert(key.clone(), trend);
        let found = alerts.find(&slow, at(60));
        assert_eq!(only(&found), (AlertKind::Backlog, AlertLevel::Warning, "2027-01-15T08:00:00Z"));
        assert_eq!(found[0].text, "6000 events wait for notify, and 100 more each second");
        slow.trends.insert(key.clone(), Trend { before: 9_000.0, ..trend });
        assert_eq!(alerts.find(&slow, at(61))[0].text, "6000 events wait for notify, which takes about 60 s");
        slow.trends.insert(key, Trend { speed: 1_000.0, ..trend });
        assert_eq!(alerts.find(&slow, at(62)), []);
    }

    #[test]
    fn each_replica_that_was_moved_aside_and_each_warning_has_an_alert_of_its_own() {
        let (alerts, mut observed) = (Alerts::default(), Observed::default());
        observed.moved_aside.push(("orders".to_owned(), "aside/1".into()));
        alerts.find(&observed, at(0));
        observed.moved_aside.push(("orders".to_owned(), "aside/2".into()));
        observed.warnings = vec![(None, "one NATS replica".to_owned())];
        let found = alerts.find(&observed, at(5));
        let [first, second, warning] = &found[..] else { panic!("{found:?}") };
        assert!(first.text.contains("aside/1") && second.text.contains("aside/2"), "{found:?}");
        assert_eq!((&*first.since, &*second.since), ("2027-01-15T08:00:00Z", "2027-01-15T08:00:05Z"));
        assert_eq!((warning.kind, warning.level), (AlertKind::Cluster, AlertLevel::Warning));
    }

    #[test]
    fn what_takes_no_events_comes_before_what_only_needs_a_look() {
        let mut observed = observed(stage(0, 0));
        observed.pipelines[0].state = PipelineState::Stopped;
        let outage = Outage { cause: Cause::Unopened, reason: "no such disk".to_owned() };
        observed.outages.0.insert("trades".to_owned(), outage);
        let letters = OpenLetters { count: 2, since: at(0), last: ("notify".to_owned(), "no".to_owned()) };
        observed.letters.insert("orders".to_owned(), letters);
        observed.down = vec![("b".to_owned(), at(5)), ("c".to_owned(), at(0))];
        let alerts = Alerts::default().find(&observed, at(9));
        let kinds: Vec<_> = alerts.iter().map(|alert| alert.kind).collect();
        let last = [AlertKind::Stopped, AlertKind::ServerDown, AlertKind::DeadLetters];
        assert_eq!((kinds[0], &kinds[1..]), (AlertKind::Unavailable, &last[..]));
        let down = (alerts[2].text.as_str(), alerts[2].since.as_str());
        assert_eq!(down, ("These servers of the cluster are down: b, c", "2027-01-15T08:00:00Z"));
    }
}
