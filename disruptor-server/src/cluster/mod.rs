//! This server's part in a cluster.
//!
//! | part | owns |
//! |---|---|
//! | [`Replicas`] | this server's replicas: their records, and their replication |
//! | [`ListClient`] | makes the replicas obey the cluster's list of pipelines, and edits that list |
//! | [`Elsewhere`] | what the other servers' replicas report |
//! | [`Leaders`] | moves leaderships, for an operator or for balance |
//! | [`Outputs`] | copies services' outputs between servers. Each service's `Keeper` decides when |
//! | [`Warnings`] | the alerts about the cluster |
//!
//! `requests` has all that servers ask each other. `start`, `stop`, `members`, `placement` and `recovery`
//! concern the whole server.

mod clocks;
mod compare;
mod elsewhere;
mod host;
mod leaders;
mod leaders_alerts;
mod list;
mod members;
mod placement;
mod record;
mod recovery;
mod relay;
mod replicas;
mod requests;
mod service;
mod start;
mod stop;
mod warnings;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use disruptor_api::{PipelineStatus, Problem};
use disruptor_cluster::membership::Membership;
use disruptor_cluster::{Cluster as Raft, Error, Turn};
use disruptor_engine::Sequence;

pub(crate) use compare::{Comparison, Verdict};
pub(crate) use service::export_groups;

use crate::pipelines::{Pipelines, Refusal};
use crate::settings::ClusterSettings;
use crate::status::{closed_status, mark_unavailable};
use elsewhere::{Elsewhere, Report};
use leaders::Leaders;
use list::ListClient;
use replicas::Replicas;
use service::Outputs;
use warnings::Warnings;

/// The pause of the cluster's threads between two turns.
const INTERVAL: Duration = Duration::from_millis(500);

/// How often a waiting request polls its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(crate) struct Cluster {
    pub(crate) raft: Arc<Raft>,
    pub(crate) membership: Membership,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) list: Arc<ListClient>,
    pub(crate) elsewhere: Arc<Elsewhere>,
    pub(crate) leaders: Leaders,
    pub(crate) outputs: Outputs,
    pub(crate) warnings: Warnings,
    pub(crate) settings: ClusterSettings,
    /// Where clients reach this server.
    pub(crate) url: String,
    pipelines: Arc<Pipelines>,
    /// The observer provides them. It is created after the cluster.
    pub(crate) own_alerts: OnceLock<leaders_alerts::OwnAlerts>,
    /// Held during a leave. Afterwards, it has the pipelines whose replicas may still be voters.
    leave_outcome: Mutex<Option<Vec<String>>>,
}

impl Cluster {
    /// Returns this server's name in the cluster.
    pub(crate) fn node(&self) -> &str {
        self.raft.name()
    }

    /// Returns why the cluster's pipelines can't be read or replicated now.
    pub(crate) fn problem(&self) -> Option<String> {
        match self.replicas.ensure_running() {
            Err(refusal) if self.replicas.is_leaving() => Some(refusal.line()),
            _ => self.list.problem(),
        }
    }

    /// Returns the status of every replicated pipeline, whichever servers have it.
    pub(crate) fn all_statuses(&self) -> BTreeMap<String, disruptor_cluster::replication::Status> {
        let mut all = self.elsewhere.statuses();
        all.extend(self.replicas.statuses());
        all
    }

    /// Returns the pipeline that decides which servers have this one: for a service's outputs, its log.
    pub(crate) fn placed_with<'a>(&'a self, name: &'a str) -> &'a str {
        self.pipelines.services().owner_of(name).map_or(name, |host| &host.name)
    }

    pub(crate) fn is_remote_standby(&self, server: &str) -> bool {
        self.elsewhere.list().remote_standbys().contains(server)
    }

    fn own_reports(&self) -> BTreeMap<String, Report> {
        let report = |name: String| {
            // A replica that is leaving its group has no status, but may still vote.
            let status = self.replicas.status(&name).unwrap_or_default();
            let voters = self.replicas.details(&name).map_or_default(|it| it.voters);
            let is_movable = self.leaders.may_balance() && !self.replicas.is_promoted(&name);
            let lag_time = self.replicas.lag_time(&name);
            (name, Report { status, voters, lag_time, is_movable })
        };
        self.replicas.names().into_iter().map(report).collect()
    }

    /// Returns the status of the pipelines that only other servers have, unless their holders don't report
    /// it.
    pub(crate) fn statuses_elsewhere(&self) -> BTreeMap<String, Option<PipelineStatus>> {
        let mut by_holder = BTreeMap::<_, Vec<_>>::new();
        for name in self.elsewhere.names() {
            let names = by_holder.entry(self.elsewhere.holder(&name)).or_default();
            names.extend(self.has_service(&name).then(|| crate::services::outputs_name(&name)));
            names.push(name);
        }
        let mut all = BTreeMap::new();
        for (holder, names) in by_holder {
            for name in &names {
                let mut lost = closed_status(name.clone());
                mark_unavailable(&mut lost, elsewhere::NO_SERVER.to_owned());
                all.insert(name.clone(), holder.is_none().then_some(lost));
            }
            let request = requests::Request::Statuses(names);
            let json =
                holder.and_then(|holder| request.ask::<String>(&self.raft, &holder, 4 * INTERVAL).ok());
            let reported = json.and_then(|json| serde_json::from_str::<Vec<PipelineStatus>>(&json).ok());
            all.extend(reported.into_iter().flatten().map(|status| (status.name.clone(), Some(status))));
        }
        all
    }

    /// Whether this program has a service with this name.
    pub(crate) fn has_service(&self, name: &str) -> bool {
        self.pipelines.services().get(name).is_some()
    }

    /// Returns the last sequence that a linearizable read must wait for, which is -1 for a local pipeline.
    pub(crate) async fn read_index(&self, name: &str) -> Result<(Sequence, Option<Turn>), Error> {
        if let Some(id) = self.replicas.id(name) {
            // Let this thread first take the other requests that are ready, so that they share the round.
            tokio::task::yield_now().await;
            let (committed, turn) = self.raft.read_index(name, id).await?;
            return Ok((committed - 1, Some(turn)));
        }
        // The cluster may have a newer log than this local one, as after a restore.
        if self.list.is_pending(name) || !self.list.has_tried() || self.elsewhere.has(name) {
            let reason =
                self.problem().unwrap_or_else(|| "this server has no replica of the service yet".to_owned());
            return Err(Error::Unavailable { action: "read linearizably", reason });
        }
        Ok((-1, None))
    }
}

/// Tells the operator that a configured pipeline isn't replicated, because it was stored as a local one.
pub(crate) fn log_stays_local(name: &str) {
    crate::util::log(format_args!(
        "pipeline `{name}` stays local: to replicate it, run `disruptor cluster replicate {name}`"
    ));
}

/// Returns problems with their help as one line.
fn one_line(problems: &[Problem]) -> String {
    let text = |problem: &Problem| match &problem.help {
        Some(help) => format!("{}; {help}", problem.text),
        None => problem.text.clone(),
    };
    problems.iter().map(text).collect::<Vec<_>>().join("; ")
}

fn later(text: impl Into<String>) -> Refusal {
    Refusal::Later(Problem::new(text))
}

impl Refusal {
    /// Returns the problems and their advice as one line, for a log or a peer.
    fn line(self) -> String {
        one_line(&self.problems())
    }
}
