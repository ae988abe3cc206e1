//! Asks each server for its status once a second, and compares that with what is so.
//!
//! A status may be a few seconds old. So a claim is a finding only if it stays false for longer.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::finding::{Checked, check, ensure};
use super::gossip::check_one_cluster;
use super::http::items;
use super::model::{Existence, Kind};
use super::server::Server;
use super::{Check, Cluster};
use crate::tracer::DiskState;
use crate::tracer::tasks::{now, sleep};

const POLL_TIME: Duration = Duration::from_secs(1);

/// The manual allows 3 s until a pipeline is unavailable, and a second until `/health` shows it.
const GRACE_TIME: Duration = Duration::from_secs(5);

/// A server whose disk has hung for this time is unavailable.
const HUNG_DISK_TIME: Duration = Duration::from_secs(11);

/// The manual allows 10 s until a stopped voter raises an alert.
const ABSENCE_TIME: Duration = Duration::from_secs(10);

/// A smaller lag may be rounded away.
const MIN_LAG_EVENTS: u64 = 10;

/// What one server says.
struct View {
    server: &'static Server,
    is_healthy: bool,
    cluster: Value,
}

impl View {
    /// Returns the last time at which the server got a new grace period for this check.
    fn excused_at(&self, check: Check) -> Duration {
        let disturbed_at = self.server.disturbed_at.get();
        let is_hung = self.server.disk() == DiskState::Hung;
        if check == Check::FalseHealth && !is_hung {
            disturbed_at.max(self.server.had_peer_at.get())
        } else {
            disturbed_at
        }
    }

    /// Whether the server is the only voter of each of its replicas.
    fn votes_alone(&self) -> bool {
        let alone = json!([self.server.to_string()]);
        items(&self.cluster["pipelines"]).all(|replica| replica["voters"] == alone)
    }
}

pub(super) fn replica_in(cluster: &Value, pipeline: &str) -> Value {
    items(&cluster["pipelines"]).find(|replica| replica["name"] == pipeline).cloned().unwrap_or_default()
}

impl Cluster {
    pub(super) async fn view_of(&self, server: &Server) -> Value {
        self.get(server, "/api/v1/cluster").await.json()
    }

    /// Returns `null` if the server has no replica, or doesn't respond.
    pub(super) async fn replica(&self, server: &Server, pipeline: &str) -> Value {
        replica_in(&self.view_of(server).await, pipeline)
    }

    /// Returns a server's view of the cluster, without what it has only heard of other servers' pipelines.
    async fn own_replicas(&self, server: &Server) -> Value {
        let mut cluster = self.view_of(server).await;
        if let Some(pipelines) = cluster.get_mut("pipelines").and_then(Value::as_array_mut) {
            pipelines.retain(|it| !self.is_elsewhere(server, it["name"].as_str().unwrap_or_default()));
        }
        cluster
    }

    pub(super) async fn leader_of(&self, pipeline: &str) -> Option<&'static Server> {
        for server in self.members().into_iter().filter(|server| server.is_up()) {
            if !self.is_replicated.get() || self.replica(server, pipeline).await["role"] == "leader" {
                return Some(server);
            }
        }
        None
    }

    /// Waits until an alert about a stopped voter is due, and checks that `server` has one.
    pub(super) async fn check_reports_absence(&self, server: &Server, absent: &Server) -> Checked {
        sleep(ABSENCE_TIME + GRACE_TIME).await;
        let name = absent.to_string();
        let alerts = self.get(server, "/api/v1/alerts").await.text();
        let replica = self.replica(server, self.main_pipeline()).await;
        let is_due = absent.votes_in(&replica) && !absent.is_up();
        check!(
            !is_due || alerts.contains(&name),
            FalseHealth,
            "{server} has no alert about the voter {absent}"
        )
    }

    pub(super) async fn watch_status(&'static self) {
        // Since when each claim of each server has been false.
        let mut doubts: BTreeMap<(String, Check), Duration> = BTreeMap::new();
        loop {
            let ends = self.replicated_ends();
            sleep(POLL_TIME).await;
            if !self.is_replicated.get() || self.is_whole.get() && self.setup.no_balance {
                doubts.clear();
                continue;
            }
            let running =
                self.members().into_iter().filter(|server| server.is_up() && !server.is_apart.get());
            // A server that doesn't respond holds up the whole poll, so the others' claims may be this old.
            let asked_at = now();
            let views = join_all(running.map(async |server| View {
                server,
                is_healthy: self.get(server, "/health").await.is_ok(),
                cluster: self.own_replicas(server).await,
            }))
            .await;
            if !self.is_founded.get() {
                self.note(check_one_cluster(&views.iter().map(|view| &view.cluster).collect::<Vec<_>>()));
            }
            let earlier = std::mem::take(&mut doubts);
            for view in &views {
                if replica_in(&view.cluster, self.main_pipeline())["role"] == "leader" {
                    self.leader.set(Some(view.server));
                }
                self.note(self.check_no_remote_votes(view.server, &view.cluster));
                let checks = [self.check_health(view), check_lag(view, &ends), check_voter(view, &views)];
                for finding in checks.into_iter().filter_map(Result::err) {
                    let key = (view.server.to_string(), finding.check);
                    let first_seen = earlier.get(&key).copied().unwrap_or(now());
                    let since = first_seen.max(view.excused_at(finding.check));
                    doubts.insert(key, since);
                    if asked_at > since + GRACE_TIME {
                        self.note(Err(finding));
                    }
                }
            }
        }
    }

    /// Returns the known end of each pipeline that every member should have.
    fn replicated_ends(&self) -> BTreeMap<String, u64> {
        let model = self.model();
        let logs = model
            .logs
            .iter()
            .filter(|(_, log)| log.kind != Kind::Outputs && log.existence == Existence::Live);
        logs.filter(|(_, log)| log.trusts_reads && !model.is_suspended)
            .map(|(name, log)| (name.clone(), log.end()))
            .collect()
    }

    fn check_health(&self, view: &View) -> Checked {
        let server = view.server;
        let has_replicas = view.cluster["pipelines"].as_array().is_some_and(|all| !all.is_empty());
        if !view.is_healthy || !has_replicas || self.unsettled.get().members {
            return Ok(());
        }
        let is_hung = server.disk() == DiskState::Hung && now() > server.disturbed_at.get() + HUNG_DISK_TIME;
        ensure!(!is_hung, FalseHealth, "{server} is healthy, although its disk hangs");
        if self.unsettled.get().definitions && view.votes_alone() {
            // A restored or converted pipeline begins with one voter, which takes events by itself.
            return Ok(());
        }
        check!(self.has_peer(server), FalseHealth, "{server} is healthy, although it reaches no other server")
    }

    /// Call this before a fault begins. A server may have recovered from the last one between two polls.
    pub(super) fn note_peers(&self) {
        for server in self.members() {
            if self.has_peer(server) {
                server.had_peer_at.set(now());
            }
        }
    }

    /// Whether another voter runs, and the links to it are open in both directions. A site's only voter needs
    /// none.
    fn has_peer(&self, server: &Server) -> bool {
        let network = &self.machines.network;
        let reaches = |other: &Server| {
            network.is_open(server.host, other.host) && network.is_open(other.host, server.host)
        };
        let responds = |other: &Server| other.process().is_some_and(|process| !process.is_paused());
        let voters = self.voters();
        let needs_none = voters == [server] && self.members().len() > 1;
        needs_none || voters.into_iter().any(|other| other != server && responds(other) && reaches(other))
    }
}

/// `ends` were known a second ago.
fn check_lag(view: &View, ends: &BTreeMap<String, u64>) -> Checked {
    for (pipeline, end) in ends.iter().filter(|_| view.is_healthy) {
        let replica = replica_in(&view.cluster, pipeline);
        let Some(next) = replica["next"].as_u64() else { continue };
        let Some(lag) = replica["lag"].as_u64() else { continue };
        let behind = end.saturating_sub(next);
        let is_true = behind < MIN_LAG_EVENTS || lag >= behind / 2;
        ensure!(
            is_true,
            FalseLag,
            "{} is {behind} events behind in {pipeline}, and shows {replica}",
            view.server
        );
    }
    Ok(())
}

/// Checks what the others say of a server that has lost events, and has found its leader since.
fn check_voter(view: &View, views: &[View]) -> Checked {
    let server = view.server;
    for (pipeline, end) in server.forgotten.borrow().iter().flatten() {
        let own = replica_in(&view.cluster, pipeline);
        let Some(next) = own["next"].as_u64().filter(|next| next < end && own["leader"].is_string()) else {
            continue;
        };
        for other in views.iter().filter(|other| other.server != server && other.is_healthy) {
            let replica = replica_in(&other.cluster, pipeline);

            ensure!(
                !server.votes_in(&replica) || replica["warning"].is_string(),
                FalseVoters,
                "{server} has {next} of its {end} former events of {pipeline}, and {} shows it as a voter",
                other.server
            );
        }
    }
    Ok(())
}
