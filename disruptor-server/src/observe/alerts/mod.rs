//! Computes alerts. An alert reports a problem, when it began, and how to fix it.
//!
//! A rule is a function in `rules`, `stages`, `groups` or `services` that returns a `Finding`.
//! `Alerts::find` calls the rules about the server, and `Alerts::find_in_pipeline` those about one pipeline.

mod finding;
mod groups;
mod rules;
mod services;
mod stages;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use disruptor_api::{Alert, AlertKind, AlertOverrides, PipelineState, Problem, ServicePhase, build};
use disruptor_engine::AlertLimits;
use disruptor_engine::health::{Reading, Tracker};
use disruptor_engine::memory::Use;
use disruptor_engine::system::LimitUse;

use super::disk::Space;
use super::outages::{CLUSTER, Outages};
use super::scrub::ScrubState;
use super::source::Sample;
use crate::letters::OpenLetters;
use finding::{Finding, Identity};
use stages::Stage;

/// How long skipped events are reported. This is longer than the interval of a typical monitoring check.
const LOSS_WINDOW: Duration = Duration::from_secs(600);

/// A snapshot of the server's state.
#[derive(Debug, Default)]
pub(super) struct Observed {
    pub(super) samples: Vec<Sample>,
    pub(super) outages: Outages,
    pub(super) letters: BTreeMap<String, OpenLetters>,
    /// Why the open dead letters of these pipelines are unknown.
    pub(super) unreadable_letters: BTreeMap<String, String>,
    pub(super) space: Option<Space>,
    pub(super) limits: Vec<LimitUse>,
    /// What the memory budget has recently had no room for.
    pub(super) shortages: Vec<Use>,
    /// Where pipelines conflict with the configuration.
    pub(super) configuration: Vec<(String, Problem)>,
    pub(super) has_failed_reload: bool,
    /// The pipelines that another server leads. The leader runs their stages and raises the stages' alerts.
    pub(super) standbys: BTreeSet<String>,
    /// The pipelines that only other servers have, none of which responds.
    pub(super) lost: Vec<String>,
    /// Problems that don't prevent publishing. Each problem comes with its pipeline, or with `None` if it
    /// concerns the cluster.
    pub(super) warnings: Vec<(Option<String>, String)>,
    /// The replicas that were moved aside, with their pipelines.
    pub(super) moved_aside: Vec<(String, PathBuf)>,
    /// The servers of the cluster that are down, and since when.
    pub(super) down: Vec<(String, SystemTime)>,
    /// Why this server can't reach a part of the cluster.
    pub(super) cluster_problem: Option<String>,
    pub(super) scrubs: BTreeMap<String, ScrubState>,
}

/// A stage, group or input.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Subject {
    pipeline: String,
    name: String,
}

impl Subject {
    fn new(pipeline: &str, name: &str) -> Self {
        Self { pipeline: pipeline.to_owned(), name: name.to_owned() }
    }
}

/// Tracks when each condition began.
#[derive(Debug, Default)]
pub(super) struct Alerts {
    first_seen: HashMap<Identity, SystemTime>,
    /// One tracker for each stage that should be running on this server.
    trackers: HashMap<Subject, Tracker>,
    losses: HashMap<(AlertKind, Subject), Losses>,
}

/// A counter of skipped events. Unlike dead letters, skipped events can't be settled.
#[derive(Clone, Copy, Debug, Default)]
struct Losses {
    total: u64,
    /// The number of skipped events that the current alert covers.
    recent: u64,
    last: Option<Instant>,
}

impl Losses {
    /// Returns the updated state, given `total`, the latest value of a counter of lost events.
    fn update(self, total: u64, now: Instant) -> Self {
        // A counter that decreases has been reset, so its whole value is new.
        let added = total.checked_sub(self.total).unwrap_or(total);
        let carried_over =
            if self.last.is_some_and(|last| now - last < LOSS_WINDOW) { self.recent } else { 0 };
        let last = if added > 0 { Some(now) } else { self.last };
        Self { total, recent: carried_over + added, last }
    }
}

impl Alerts {
    /// Processes a new observation, and returns the alerts, most severe first. `instant` and `now` are both
    /// the current time: `instant` measures durations, and `now` dates the alerts.
    pub(super) fn update(&mut self, observed: &Observed, instant: Instant, now: SystemTime) -> Vec<Alert> {
        // Empty `self.trackers` and `self.losses`. The loop fills them again, which leaves out the stages,
        // groups and inputs that no longer exist.
        let mut earlier_trackers = std::mem::take(&mut self.trackers);
        let earlier_losses = std::mem::take(&mut self.losses);
        for sample in &observed.samples {
            let is_standby = observed.standbys.contains(&sample.status.name);
            self.count_losses(sample, is_standby, &earlier_losses, instant);
            if !is_standby {
                self.track(sample, &mut earlier_trackers, instant);
            }
        }
        let found = self.find(observed, &AlertOverrides::default(), now);
        // Remember when each finding began. A problem that is no longer found is forgotten, so it gets a new
        // start time if it returns.
        let with_start_time = |finding: &Finding| (finding.identity(), self.since(finding, now));
        self.first_seen = found.iter().map(with_start_time).collect();
        self.to_alerts(found, now)
    }

    /// Updates the counters of the events that a pipeline's inputs, stages and groups have skipped or lost.
    /// `earlier` has the counters of the previous observation. On a standby, the groups aren't counted,
    /// because the leader runs them and raises their alerts.
    fn count_losses(
        &mut self,
        sample: &Sample,
        is_standby: bool,
        earlier: &HashMap<(AlertKind, Subject), Losses>,
        now: Instant,
    ) {
        let status = &sample.status;
        let mut count = |kind: AlertKind, name: &str, total: u64| {
            let key = (kind, Subject::new(&status.name, name));
            // The `Expired` counter survives restarts. Its first value can include old losses, which must not
            // raise a new alert.
            let already_seen = if kind == AlertKind::Expired { total } else { 0 };
            let losses =
                earlier.get(&key).copied().unwrap_or(Losses { total: already_seen, ..Losses::default() });
            self.losses.insert(key, losses.update(total, now));
        };
        for input in &status.inputs {
            count(AlertKind::Input, &input.name, input.skipped);
        }
        for stage in &status.stages {
            count(AlertKind::Expired, &stage.name, stage.counts.expired);
            // A served pipeline stores its dead letters, and another rule reports them. For any other
            // pipeline, the server has only the counter `stage.failed`.
            if !status.source.is_served() {
                count(AlertKind::DeadLetters, &stage.name, stage.failed);
            }
        }
        if !is_standby {
            for group in &status.groups {
                count(AlertKind::Expired, &group.stage_name(), group.expired);
            }
        }
    }

    /// Records a `Reading` for each of a pipeline's groups and stages, in its `Tracker`.
    fn track(&mut self, sample: &Sample, earlier: &mut HashMap<Subject, Tracker>, now: Instant) {
        let status = &sample.status;
        let mut record = |name: &str, reading: Reading| {
            let subject = Subject::new(&status.name, name);
            let mut tracker = earlier.remove(&subject).unwrap_or_else(|| Tracker::new(reading, now));
            tracker.record(reading, now);
            self.trackers.insert(subject, tracker);
        };
        for group in &status.groups {
            record(&group.stage_name(), groups::reading(group));
        }
        // Don't track the stages of a stopped pipeline, or of a service that isn't live. One alert about the
        // pipeline or the service covers them all.
        let is_down = status.service.as_ref().is_some_and(|service| service.phase != ServicePhase::Live);
        if is_down || status.state == PipelineState::Stopped {
            return;
        }
        for (stage, details) in sample.stages() {
            record(&stage.name, details.reading);
        }
    }

    /// Returns the alerts under the limits that one client has asked for. `observed` is the observation that
    /// `update` has just processed. This changes no state, so other clients' alerts aren't affected.
    pub(super) fn alerts_for_client(
        &self,
        observed: &Observed,
        overrides: &AlertOverrides,
        now: SystemTime,
    ) -> Vec<Alert> {
        self.to_alerts(self.find(observed, overrides, now), now)
    }

    /// Applies all rules to an observation. `overrides` replaces some of the default limits.
    fn find(&self, observed: &Observed, overrides: &AlertOverrides, now: SystemTime) -> Vec<Finding> {
        let mut found = Vec::new();
        found.extend(observed.space.and_then(rules::disk));
        found.extend(observed.limits.iter().filter_map(rules::system_limit));
        found.extend(observed.shortages.iter().copied().map(rules::memory));
        found.extend(observed.configuration.iter().map(|(name, it)| rules::configuration(it).of(name)));
        found.extend(observed.has_failed_reload.then(rules::failed_reload));
        found.extend(rules::servers_down(&observed.down));
        found.extend(observed.lost.iter().map(|name| rules::lost().of(name)));
        // An outage under the name `CLUSTER` affects all replicated pipelines, and is reported below as
        // critical. The warning that a part of the cluster is unreachable would then add nothing.
        if !observed.outages.0.contains_key(CLUSTER)
            && let Some(reason) = &observed.cluster_problem
        {
            found.push(rules::cluster_unreachable(reason));
        }
        found.extend(observed.outages.0.iter().filter_map(|(name, outage)| rules::outage(name, outage)));
        for (pipeline, record) in &observed.scrubs {
            found.extend(rules::scrub_problems(pipeline, record));
        }
        for (pipeline, text) in &observed.warnings {
            found.push(rules::replication_warning(pipeline.as_deref(), text));
        }
        for (pipeline, path) in &observed.moved_aside {
            found.push(rules::moved_aside(path).of(pipeline));
        }
        for (pipeline, letters) in &observed.letters {
            found.push(rules::dead_letters(letters).of(pipeline));
        }
        for (pipeline, reason) in &observed.unreadable_letters {
            found.push(rules::unreadable_letters(reason).of(pipeline));
        }
        for sample in &observed.samples {
            let own = self.find_in_pipeline(sample, overrides, now);
            found.extend(own.into_iter().map(|finding| finding.of(&sample.status.name)));
        }
        found
    }

    /// Applies the rules about one pipeline: its state, its service, and its inputs, stages and groups.
    fn find_in_pipeline(&self, sample: &Sample, overrides: &AlertOverrides, now: SystemTime) -> Vec<Finding> {
        let pipeline = &sample.status;
        let mut found = Vec::new();
        found.extend(rules::state(pipeline));
        found.extend(rules::service(pipeline));
        if let Some(service) = &pipeline.service {
            found.extend(services::judge(&pipeline.name, service, overrides, now));
        }
        for input in &pipeline.inputs {
            let skipped = self.recent_losses(AlertKind::Input, &pipeline.name, &input.name);
            found.extend(rules::input(input, skipped));
        }

        let limits = with_overrides(sample.limits, overrides);
        for (status, details) in sample.stages() {
            let expired = self.recent_losses(AlertKind::Expired, &pipeline.name, &status.name);
            found.extend(rules::expired(&status.name, expired));
            // Only a stage that should be running on this server has a tracker.
            let Some(tracker) = self.tracker(&pipeline.name, &status.name) else { continue };
            // A service's stage may run one of its effects. If that effect is stuck, `found` already has a
            // more detailed finding about it.
            let is_stuck = |it: &Finding| {
                it.alert.kind == AlertKind::Stuck && it.alert.stage.as_ref() == Some(&status.name)
            };
            if pipeline.service.is_some() && found.iter().any(is_stuck) {
                continue;
            }
            let recent_dead_letters =
                self.recent_losses(AlertKind::DeadLetters, &pipeline.name, &status.name);
            let stage = Stage { source: pipeline.source, status, details, tracker, recent_dead_letters };
            found.extend(stage.judge(&limits, now));
        }

        for group in &pipeline.groups {
            let stage = group.stage_name();
            let limits = with_overrides(groups::limits(group), overrides);
            let expired = self.recent_losses(AlertKind::Expired, &pipeline.name, &stage);
            found.extend(rules::expired(&stage, expired));
            if let Some(tracker) = self.tracker(&pipeline.name, &stage)
                && let Some(finding) = groups::judge(group, tracker, &limits, now)
            {
                found.push(finding.in_stage(&stage));
            }
        }
        found
    }

    /// Returns how many events the input, stage or group `name` has recently lost. `kind` selects the
    /// counter: skipped input, expired events or dead letters.
    fn recent_losses(&self, kind: AlertKind, pipeline: &str, name: &str) -> u64 {
        self.losses.get(&(kind, Subject::new(pipeline, name))).map_or(0, |losses| losses.recent)
    }

    fn tracker(&self, pipeline: &str, name: &str) -> Option<&Tracker> {
        self.trackers.get(&Subject::new(pipeline, name))
    }

    /// Returns when a finding's condition began: as its rule says, or else when it was first seen.
    fn since(&self, finding: &Finding, now: SystemTime) -> SystemTime {
        finding.since.or_else(|| self.first_seen.get(&finding.identity()).copied()).unwrap_or(now)
    }

    /// Gives each finding its start time, and sorts the alerts with the most severe first.
    fn to_alerts(&self, found: Vec<Finding>, now: SystemTime) -> Vec<Alert> {
        let alert = |finding: Finding| {
            let since = humantime::format_rfc3339_seconds(self.since(&finding, now)).to_string();
            build!(Alert { since, ..finding.alert })
        };
        let mut alerts: Vec<_> = found.into_iter().map(alert).collect();
        // `Critical` is the first variant of the levels, so it sorts first.
        alerts.sort_by(|a, b| (a.level, a.kind, &a.pipeline).cmp(&(b.level, b.kind, &b.pipeline)));
        alerts
    }
}

/// Replaces each limit for which a client has given its own value.
fn with_overrides(mut limits: AlertLimits, overrides: &AlertOverrides) -> AlertLimits {
    let duration = |seconds: f64| Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX);
    if let Some(seconds) = overrides.stuck {
        limits = limits.critical_after(duration(seconds));
    }
    if let Some(events) = overrides.backlog {
        limits = limits.lag(events);
    }
    if let Some(seconds) = overrides.latency {
        limits = limits.latency(duration(seconds));
    }
    limits
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use disruptor_api::{AlertLevel, InputStatus, PipelineStatus, StageStatus};

    use super::*;
    use crate::observe::outages::{Cause, Outage};
    use crate::observe::source::StageSample;

    /// Alerts with clocks that the test sets.
    struct Rig(Alerts, Instant);

    impl Rig {
        fn new() -> Self {
            Self(Alerts::default(), Instant::now())
        }

        fn update(&mut self, observed: &Observed, seconds: u64) -> Vec<Alert> {
            self.0.update(observed, self.1 + Duration::from_secs(seconds), at(seconds))
        }
    }

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(1_800_000_000 + seconds)
    }

    fn reading(position: u64, waiting: u64) -> Reading {
        Reading { position, lag: waiting, waiting, ..Reading::default() }
    }

    fn observed(reading: Reading) -> Observed {
        let Reading { position, lag, waiting, .. } = reading;
        let name = "notify".into();
        let kind = "http".into();
        let last_error = Some("refused".into());
        let stages = vec![build!(StageStatus { name, kind, position, lag, waiting, last_error })];
        let mut sample = Sample::new(build!(PipelineStatus { name: "orders".into(), stages }));
        sample.stages.push(StageSample { reading, ..StageSample::default() });
        Observed { samples: vec![sample], ..Observed::default() }
    }

    /// Returns the kind, level and start time of the only alert.
    fn only(alerts: &[Alert]) -> (AlertKind, AlertLevel, &str) {
        let [alert] = alerts else { panic!("{alerts:?}") };
        (alert.kind, alert.level, &alert.since)
    }

    #[test]
    fn a_stage_that_does_not_move_is_reported_until_it_does() {
        let mut rig = Rig::new();
        let stalled = observed(reading(41, 3));
        assert_eq!(rig.update(&stalled, 0), []);
        assert_eq!(rig.update(&stalled, 9), []);
        let warning = rig.update(&stalled, 10);
        let critical = rig.update(&stalled, 60);
        let since = "2027-01-15T08:00:00Z";
        assert_eq!(only(&warning), (AlertKind::NoProgress, AlertLevel::Warning, since));
        assert_eq!(only(&critical), (AlertKind::NoProgress, AlertLevel::Critical, since));
        assert_eq!(critical[0].text, "notify can't get past event 41: refused");
        assert_eq!(rig.update(&observed(reading(44, 0)), 80), []);
    }

    #[test]
    fn overrides_change_the_level_for_their_caller_and_never_hide_a_stall() {
        let mut rig = Rig::new();
        let stalled = observed(reading(41, 3));
        let stuck = |seconds| build!(AlertOverrides { stuck: Some(seconds) });
        rig.update(&stalled, 0);
        assert_eq!(rig.update(&stalled, 4), []);
        assert_eq!(only(&rig.0.alerts_for_client(&stalled, &stuck(3.0), at(4))).1, AlertLevel::Critical);
        assert_eq!(rig.update(&stalled, 5), []);
        assert_eq!(only(&rig.update(&stalled, 100)).1, AlertLevel::Critical);
        let alerts = rig.0.alerts_for_client(&stalled, &stuck(f64::INFINITY), at(100));
        assert_eq!(only(&alerts).1, AlertLevel::Warning);
    }

    #[test]
    fn a_stage_that_is_busy_with_one_event_is_stuck_since_it_began_but_not_on_a_standby() {
        let mut busy = observed(Reading { busy_for: Some(Duration::from_secs(70)), ..reading(41, 3) });
        let alerts = Rig::new().update(&busy, 100);
        assert_eq!(only(&alerts), (AlertKind::Stuck, AlertLevel::Critical, "2027-01-15T08:00:30Z"));
        assert_eq!(alerts[0].event, Some(41));
        busy.standbys.insert("orders".to_owned());
        assert_eq!(Rig::new().update(&busy, 100), []);
    }

    #[test]
    fn a_backlog_is_reported_with_its_trend() {
        let mut rig = Rig::new();
        let mut text = |seconds, waiting| {
            let alerts = rig.update(&observed(reading(100 * seconds, waiting)), seconds);
            alerts.first().map(|alert| alert.text.clone()).unwrap_or_default()
        };
        assert_eq!(text(0, 3_000), "");
        assert_eq!(text(30, 6_000), "6000 events wait for notify, and the backlog grows by 100/s");
        assert_eq!(text(60, 5_000), "5000 events wait for notify, which will catch up in about 50 s");
        assert_eq!(text(90, 900), "");
    }

    #[test]
    fn skipped_input_is_reported_for_ten_minutes() {
        let mut rig = Rig::new();
        let mut events = |seconds, skipped| {
            let mut observed = observed(reading(0, 0));
            observed.samples[0].status.inputs.push(build!(InputStatus { skipped }));
            rig.update(&observed, seconds).first().and_then(|alert| alert.events)
        };
        let found =
            [events(0, 0), events(1, 2), events(2, 3), events(601, 3), events(602, 3), events(700, 4)];
        assert_eq!(found, [None, Some(2), Some(3), Some(3), None, Some(1)]);
    }

    #[test]
    fn events_that_expire_are_reported_but_not_those_of_an_earlier_run() {
        let mut rig = Rig::new();
        let mut observed = observed(reading(100, 0));
        observed.samples[0].status.stages[0].counts.expired = 40;
        assert_eq!(rig.update(&observed, 0), []);
        observed.samples[0].status.stages[0].counts.expired = 47;
        let alerts = rig.update(&observed, 1);
        assert_eq!((only(&alerts).0, alerts[0].events), (AlertKind::Expired, Some(7)));
    }

    #[test]
    fn each_replica_that_was_moved_aside_and_each_warning_has_an_alert_of_its_own() {
        let mut rig = Rig::new();
        let mut observed = Observed::default();
        observed.moved_aside.push(("orders".to_owned(), "aside/1".into()));
        rig.update(&observed, 0);
        observed.moved_aside.push(("orders".to_owned(), "aside/2".into()));
        observed.warnings = vec![(None, "a voter is away".to_owned())];
        let found = rig.update(&observed, 5);
        let [first, second, warning] = &found[..] else { panic!("{found:?}") };
        assert!(first.text.contains("aside/1") && second.text.contains("aside/2"), "{found:?}");
        assert_eq!((&*first.since, &*second.since), ("2027-01-15T08:00:00Z", "2027-01-15T08:00:05Z"));
        assert_eq!((warning.kind, warning.level), (AlertKind::Cluster, AlertLevel::Warning));
    }

    #[test]
    fn what_takes_no_events_comes_before_what_only_needs_a_look() {
        let mut observed = observed(reading(0, 0));
        observed.samples[0].status.state = PipelineState::Stopped;
        let outage = Outage { cause: Cause::Unopened, reason: "no such disk".to_owned() };
        observed.outages.0.insert("trades".to_owned(), outage);
        let letters = OpenLetters { count: 2, since: at(0), last: ("notify".to_owned(), "no".to_owned()) };
        observed.letters.insert("orders".to_owned(), letters);
        observed.down = vec![("b".to_owned(), at(5)), ("c".to_owned(), at(0))];
        let alerts = Rig::new().update(&observed, 9);
        let kinds: Vec<_> = alerts.iter().map(|alert| alert.kind).collect();
        let last = [AlertKind::Stopped, AlertKind::ServerDown, AlertKind::DeadLetters];
        assert_eq!((kinds[0], &kinds[1..]), (AlertKind::Unavailable, &last[..]));
        let down = (alerts[2].text.as_str(), alerts[2].since.as_str());
        assert_eq!(down, ("These servers of the cluster are down: b, c", "2027-01-15T08:00:00Z"));
    }
}
