//! What the other servers' replicas report. A server needs that for the pipelines of which it has no replica,
//! and to watch the remote standbys.
//!
//! The reports can be outdated. That is harmless, because a replica that doesn't lead refuses what only a
//! leader may do, or passes it on.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_cluster::List;
use disruptor_cluster::replication::{Role, Status};
use serde::{Deserialize, Serialize};

use super::requests::Request;
use super::{Raft, Replicas};
use crate::util::lock;

pub(super) const NO_SERVER: &str = "none of its servers responds";

const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// One server's replica of a pipeline.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) status: Status,
    pub(crate) voters: Vec<String>,
    pub(crate) lag_time: Duration,
    /// Whether `cluster rebalance` may give it the leadership, or take that away.
    pub(super) is_movable: bool,
}

/// By server, and then by pipeline.
pub(super) type Reports = BTreeMap<String, BTreeMap<String, Report>>;

pub(crate) struct Elsewhere {
    raft: Arc<Raft>,
    replicas: Arc<Replicas>,
    list: Mutex<Arc<List>>,
    reports: Mutex<Arc<Reports>>,
}

impl Elsewhere {
    pub(super) fn new(raft: &Arc<Raft>, replicas: &Arc<Replicas>) -> Self {
        Self {
            raft: raft.clone(),
            replicas: replicas.clone(),
            list: Mutex::default(),
            reports: Mutex::default(),
        }
    }

    pub(super) fn set_list(&self, list: &Arc<List>) {
        *lock(&self.list) = Arc::clone(list);
    }

    /// Returns the list as this server has read it last.
    pub(super) fn list(&self) -> Arc<List> {
        Arc::clone(&lock(&self.list))
    }

    pub(super) fn reports(&self) -> Arc<Reports> {
        Arc::clone(&lock(&self.reports))
    }

    /// Whether the cluster has this pipeline, but only on other servers.
    pub(crate) fn has(&self, name: &str) -> bool {
        let is_placed_away = self.list().get(name).is_some_and(|it| !it.is_on(self.raft.name()));
        is_placed_away && !self.replicas.has(name) && !self.raft.is_remote_standby()
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.list().iter().map(|(name, _)| name).filter(|name| self.has(name)).cloned().collect()
    }

    /// Asks all servers for their reports.
    pub(super) fn survey(&self) -> Arc<Reports> {
        let reports = Arc::new(Request::Replicas.ask_all(&self.raft, SURVEY_TIMEOUT));
        *lock(&self.reports) = Arc::clone(&reports);
        reports
    }

    /// Returns the report of a pipeline's leader, or else that of another replica, with the server's name.
    pub(crate) fn report(&self, name: &str) -> Option<(String, Report)> {
        let reports = self.reports();
        let standbys = self.list().remote_standbys().clone();
        let (server, report) = reports
            .iter()
            .filter(|(server, _)| self.raft.is_connected(server))
            .filter_map(|(server, reports)| Some((server, reports.get(name)?)))
            // A remote standby leads after a recovery from its replica, until the pipeline is moved.
            .filter(|(server, it)| !standbys.contains(*server) || it.status.role == Role::Leader)
            .max_by_key(|(_, it)| (it.status.epoch, it.status.role == Role::Leader))?;
        Some((server.clone(), report.clone()))
    }

    /// Returns a connected server that has a replica, which is the leader if that is known.
    pub(crate) fn holder(&self, name: &str) -> Option<String> {
        let servers = self.list().get(name)?.servers.clone();
        let reporting = self.report(name).map(|(server, _)| server);
        reporting.or_else(|| servers.into_iter().find(|server| self.raft.is_connected(server)))
    }

    /// Whether only other servers have this pipeline, and none of them is connected.
    pub(crate) fn is_lost(&self, name: &str) -> bool {
        self.has(name) && self.holder(name).is_none()
    }

    /// Returns the status of each pipeline that only other servers have.
    pub(crate) fn statuses(&self) -> BTreeMap<String, Status> {
        let status = |name: &str| match self.report(name) {
            Some((_, report)) => Status { role: Role::Standby, lag: 0, ..report.status },
            None => Status { problem: Some(NO_SERVER.to_owned()), ..Status::default() },
        };
        self.names().into_iter().map(|name| (name.clone(), status(&name))).collect()
    }

    /// Returns a pipeline's leader, unless that is this server.
    pub(super) fn other_leader(&self, name: &str) -> Option<String> {
        if self.has(name) { self.holder(name) } else { self.replicas.other_leader(name) }
    }
}
