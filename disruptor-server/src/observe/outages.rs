//! Determines which pipelines accept no events on this server. Health checks, states, metrics and alerts all
//! use this module, so they agree with each other.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use disruptor_api::PipelineStatus;
use disruptor_engine::replica::Mirror;

use crate::cluster::Cluster;
use crate::pipelines::Pipelines;
use crate::status::mark_unavailable;
use crate::util::lock;

/// How long a replicated pipeline may be without a leader before that counts as an outage. Without a grace
/// period, a load balancer would drop all servers at once during every handover.
const GRACE_TIME: Duration = Duration::from_secs(3);

/// A placeholder for all replicated pipelines while the server can't retrieve their names. No pipeline has
/// this name.
pub(crate) const CLUSTER: &str = "(cluster)";

/// Why a pipeline takes no events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outage {
    pub(crate) cause: Cause,
    pub(crate) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Unopened,
    Journal,
    Replication,
    /// The pipeline is the log of a service that is recovering or has failed.
    Service,
}

/// The pipelines that take no events, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Outages(pub(crate) BTreeMap<String, Outage>);

impl Outages {
    /// Adds the outage information, which only the server has, to a pipeline's status.
    pub(crate) fn mark_if_unavailable(&self, status: &mut PipelineStatus) {
        if let Some(outage) = self.0.get(&status.name) {
            mark_unavailable(status, outage.reason.clone());
        }
    }
}

/// How much longer a replicated pipeline may have a problem before that counts as an outage.
///
/// Time with a problem uses the grace period up, and time without one restores it at the same rate. If each
/// working moment restored all of it, a replica whose connections keep breaking would stay healthy while it
/// falls behind.
#[derive(Clone, Copy, Debug)]
struct Grace {
    left: Duration,
    has_problem: bool,
    checked_at: Instant,
}

/// Whether a replicated pipeline has a grace period.
#[derive(Clone, Copy, Debug)]
enum GraceState {
    /// It hasn't worked since the server started. It gets no grace period, so that the server receives no
    /// requests until it is ready.
    Starting,
    Running(Grace),
}

impl GraceState {
    /// Returns the state after a check at `now`, which has found a problem or none.
    fn after_check(self, has_problem: bool, now: Instant) -> Self {
        let left = match self {
            Self::Starting if has_problem => return Self::Starting,
            Self::Starting => GRACE_TIME,
            Self::Running(grace) => {
                let elapsed = now.saturating_duration_since(grace.checked_at);
                if grace.has_problem {
                    grace.left.saturating_sub(elapsed)
                } else {
                    GRACE_TIME.min(grace.left + elapsed)
                }
            }
        };
        Self::Running(Grace { left, has_problem, checked_at: now })
    }

    fn has_grace_left(self) -> bool {
        matches!(self, Self::Running(grace) if !grace.left.is_zero())
    }
}

/// The grace state of each replicated pipeline at the last check, or `None` before the first check.
#[derive(Debug, Default)]
struct LastCheck(Option<BTreeMap<String, GraceState>>);

impl LastCheck {
    /// Returns the state of a replica's grace period as of the last check.
    fn grace_state_of(&self, name: &str, now: Instant) -> GraceState {
        // Before the first check, every replica is `Starting`, and so has no grace period.
        let Some(grace_states) = &self.0 else { return GraceState::Starting };
        // A new replica has no entry yet. If it got a fresh grace period, it would hide an ongoing outage of
        // the cluster. So it takes the state of `CLUSTER`, the placeholder for all unknown replicas.
        match grace_states.get(name).or(grace_states.get(CLUSTER)) {
            Some(grace_state) => *grace_state,
            // The replica is new, and there is no entry `CLUSTER`, so it gets a full grace period.
            None => GraceState::Running(Grace { left: GRACE_TIME, has_problem: false, checked_at: now }),
        }
    }

    /// Updates the grace period of each replica, given its current problem or `None` if it works. Adds an
    /// outage for each replica that has a problem and no grace period left.
    fn update(
        &mut self,
        problems: BTreeMap<String, Option<String>>,
        now: Instant,
        outages: &mut BTreeMap<String, Outage>,
    ) {
        // Build the map anew, so that it loses the replicas that no longer exist.
        let mut grace_states = BTreeMap::new();
        for (name, problem) in problems {
            let grace_state = self.grace_state_of(&name, now).after_check(problem.is_some(), now);
            if let Some(reason) = problem
                && !grace_state.has_grace_left()
            {
                outages.insert(name.clone(), Outage { cause: Cause::Replication, reason });
            }
            grace_states.insert(name, grace_state);
        }
        self.0 = Some(grace_states);
    }
}

/// Tracks how long each replicated pipeline has had problems.
#[derive(Debug, Default)]
pub(crate) struct Detector {
    last_check: Mutex<LastCheck>,
}

impl Detector {
    /// Returns the current outages. A replicated pipeline's problem counts only after a grace period. That
    /// period starts at the first call that sees the problem. To start it on time, a clustered server calls
    /// this method frequently.
    pub(crate) fn check(&self, pipelines: &Pipelines, cluster: Option<&Cluster>) -> Outages {
        let replicated = cluster.map(replica_problems).unwrap_or_default();
        let mut unopened = BTreeMap::new();
        for (name, problems) in pipelines.failures() {
            let reasons: Vec<_> = problems.iter().map(|problem| problem.text.as_str()).collect();
            unopened.insert(name, reasons.join("; "));
        }
        let mut outages = self.apply_grace(replicated, unopened, Instant::now());
        // If this server has left the cluster, report an outage at once. The grace period is meant for
        // brief interruptions, such as a change of leader.
        if let Some(cluster) = cluster
            && cluster.replicas.is_leaving()
            && let Some(reason) = cluster.problem()
        {
            outages.0.insert(CLUSTER.to_owned(), Outage { cause: Cause::Replication, reason });
        }
        add_outages_of_open_pipelines(&mut outages, pipelines, cluster);
        outages
    }

    /// Decides which problems count as outages, and updates the replicas' grace periods. A replica's problem
    /// counts only once its grace period is used up.
    ///
    /// `replicated` has each running replica's problem, or `None` if the replica works. `unopened` has the
    /// reason for each pipeline that couldn't be opened.
    fn apply_grace(
        &self,
        mut replicated: BTreeMap<String, Option<String>>,
        unopened: BTreeMap<String, String>,
        now: Instant,
    ) -> Outages {
        let mut last_check = lock(&self.last_check);
        let mut outages = BTreeMap::new();
        for (name, reason) in unopened {
            // A replica that isn't running is missing from `replicated`, but the last check may have seen it.
            if replicated.contains_key(&name)
                || last_check.0.as_ref().is_some_and(|it| it.contains_key(&name))
            {
                // A replica closes briefly whenever its leader or its definition changes. So being closed is
                // a problem with a grace period. If the replica has a problem already, keep that one.
                let problem = replicated.entry(name).or_default();
                problem.get_or_insert(reason);
            } else {
                outages.insert(name, Outage { cause: Cause::Unopened, reason });
            }
        }
        last_check.update(replicated, now, &mut outages);
        Outages(outages)
    }
}

/// Adds an outage for each open pipeline whose journal or service takes no events. If the pipeline is in
/// `outages` already, a journal's problem replaces that entry, but a service's problem leaves it as it is.
fn add_outages_of_open_pipelines(outages: &mut Outages, pipelines: &Pipelines, cluster: Option<&Cluster>) {
    // A cluster watches the server's disk. A problem with it affects every pipeline, replicated or not.
    let disk_problem = cluster.and_then(|it| it.replicas.fitness.disk_problem());
    for hosted in pipelines.list() {
        let journal_problem = disk_problem.clone().or_else(|| hosted.pipeline.stream().unavailable());
        if let Some(reason) = journal_problem {
            let name = hosted.pipeline.spec().name.clone();
            outages.0.insert(name, Outage { cause: Cause::Journal, reason });
        } else if let Some(service) = hosted.pipeline.service()
            && let Some(reason) = service.outage_reason()
        {
            outages.0.entry(service.name.clone()).or_insert(Outage { cause: Cause::Service, reason });
        } else if hosted.pipeline.spec().is_replicated()
            // A leader whose own disk works refuses events while the standbys' disks are full.
            && let Some(reason) = Mirror::new(hosted.pipeline.stream()).refusal()
        {
            let name = hosted.pipeline.spec().name.clone();
            outages.0.entry(name).or_insert(Outage { cause: Cause::Journal, reason });
        }
    }
}

/// Returns for each replicated pipeline why it takes no events, or `None` if it works. While the server is
/// opening its replicas, or if it has none, the result has an entry `CLUSTER` for the cluster as a whole.
fn replica_problems(cluster: &Cluster) -> BTreeMap<String, Option<String>> {
    let mut replicated = BTreeMap::new();
    // Check this before `statuses`. In the other order, a replica could open between the two calls. The
    // result would then have neither an entry for that replica nor the entry `CLUSTER`.
    if !cluster.list.has_tried() {
        replicated.insert(CLUSTER.to_owned(), Some("the server is opening its replicas".to_owned()));
    }
    for (name, status) in cluster.replicas.statuses() {
        let reason = status.problem.unwrap_or_else(|| match status.leader {
            Some(leader) => {
                format!("its leader `{leader}` takes no events, or this replica doesn't follow it yet")
            }
            None => "no server leads it".to_owned(),
        });
        // `is_available` decides, and the status only supplies the reason. A leader may report a problem and
        // still accept events.
        let problem = (!cluster.replicas.is_available(&name)).then_some(reason);
        replicated.insert(name, problem);
    }
    if replicated.is_empty() {
        replicated.insert(CLUSTER.to_owned(), cluster.problem());
    }
    replicated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_replicas_of_an_emptied_server_get_no_grace() {
        let detector = Detector::default();
        let now = Instant::now();
        for name in [CLUSTER, "orders"] {
            let replicated = BTreeMap::from([(name.to_owned(), Some("not yet".to_owned()))]);
            assert!(detector.apply_grace(replicated, BTreeMap::new(), now).0.contains_key(name));
        }
    }

    #[test]
    fn a_replica_that_works_only_for_moments_is_out() {
        let detector = Detector::default();
        let start = Instant::now();
        let is_out = |millis, problem: Option<&str>| {
            let replicated = BTreeMap::from([("orders".to_owned(), problem.map(str::to_owned))]);
            let now = start + Duration::from_millis(millis);
            !detector.apply_grace(replicated, BTreeMap::new(), now).0.is_empty()
        };
        // In each second, the replica works for the first 100 ms.
        let mut outages = Vec::new();
        for second in 0..6 {
            assert!(!is_out(second * 1000, None));
            is_out(second * 1000 + 100, Some("no leader"));
            outages.push(is_out(second * 1000 + 900, Some("no leader")));
        }
        assert_eq!(outages, [false, false, false, true, true, true]);
        assert!(!is_out(6000, None));
        assert!(!is_out(9000, Some("a handover")));
        assert!(!is_out(11_900, Some("a handover")));
    }

    #[test]
    fn a_replicated_pipeline_is_out_at_the_start_and_after_its_grace_but_not_in_a_handover() {
        let detector = Detector::default();
        let start = Instant::now();
        let look = |seconds, problem: Option<&str>, unopened: &[&str]| {
            let replicated = BTreeMap::from([("orders".to_owned(), problem.map(str::to_owned))]);
            let unopened = unopened.iter().map(|name| ((*name).to_owned(), "closed".to_owned())).collect();
            let outages = detector.apply_grace(replicated, unopened, start + Duration::from_secs(seconds));
            outages
                .0
                .into_iter()
                .map(|(name, outage)| format!("{name}: {}", outage.reason))
                .collect::<Vec<_>>()
        };
        assert_eq!(look(0, Some("no leader"), &[]), ["orders: no leader"]);
        assert!(look(1, None, &[]).is_empty());
        assert_eq!(look(2, None, &["local", "orders"]), ["local: closed"]);
        assert!(look(3, None, &[]).is_empty());
        assert!(look(10, Some("no leader"), &[]).is_empty());
        assert!(look(12, None, &["orders"]).is_empty());
        assert_eq!(look(13, Some("no list"), &["orders"]), ["orders: no list"]);
    }
}
