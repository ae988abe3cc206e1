//! Continues the cluster after the loss of a majority. Each survivor recovers the pipelines of which it has a
//! replica, one server after the other.

use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::Problem;
use disruptor_cluster::{Recovered, RecoveryPlan};
use serde::de::DeserializeOwned;

use super::requests::Request;
use super::{Cluster, INTERVAL, later};
use crate::pipelines::{Refusal, Result};
use crate::util::log;

/// One round recovers the list, and the next one the pipelines that this server then learns of.
const MAX_ROUNDS: usize = 3;
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);

/// How long another server has for its part.
const PEER_TIMEOUT: Duration = Duration::from_secs(120);

impl Cluster {
    pub(crate) fn plan_recovery(&self, lost: Option<&[String]>) -> Result<RecoveryPlan> {
        self.replicas.ensure_running()?;
        let mut plan = self.raft.plan_recovery(lost)?;
        for server in self.other_holders(&plan.lost) {
            let theirs: RecoveryPlan =
                self.ask_survivor(&server, &Request::PlanRecovery(plan.lost.clone()))?;
            plan.has_closed |= theirs.has_closed;
            let known = Vec::from_iter(plan.survivors.iter().map(|it| it.name.clone()));
            plan.survivors.extend(theirs.survivors.into_iter().filter(|it| !known.contains(&it.name)));
        }
        if plan.survivors.is_empty() && !plan.has_closed {
            self.check_all_have_survivors(&plan.lost)?;
        }
        Ok(plan)
    }

    /// Continues each pipeline without a leader from its best surviving replica. Without `lost`, the servers
    /// that don't respond count as lost.
    pub(crate) fn recover(&self, lost: Option<&[String]>) -> Result<Vec<Recovered>> {
        // Decide once who is lost, or a survivor that falls silent between two rounds would count, too.
        let lost = self.plan_recovery(lost)?.lost;
        let mut all = self.recover_own(&lost)?;
        for server in self.other_holders(&lost) {
            all.extend(self.ask_survivor::<Vec<_>>(&server, &Request::Recover(lost.clone()))?);
        }
        self.check_all_have_survivors(&lost)?;
        Ok(all)
    }

    pub(super) fn recover_own(&self, lost: &[String]) -> Result<Vec<Recovered>> {
        let mut all = Vec::new();
        for _ in 0..MAX_ROUNDS {
            self.replicas.ensure_running()?;
            let recovered = self.raft.recover_without(lost)?;
            if recovered.is_empty() {
                break;
            }
            for Recovered { name, node, .. } in &recovered {
                let what = if name.is_empty() {
                    "the pipeline list".to_owned()
                } else {
                    format!("pipeline `{name}`")
                };
                log(format_args!("{what}: recovered from the replica on `{node}`"));
            }
            all.extend(recovered);
            let deadline = Instant::now() + ROUND_TIMEOUT;
            while self.list.obey_all().is_err() && Instant::now() < deadline {
                thread::sleep(INTERVAL);
            }
            thread::sleep(INTERVAL);
        }
        Ok(all)
    }

    /// Returns the survivors that have a replica of a pipeline of which this server has none.
    fn other_holders(&self, lost: &[String]) -> Vec<String> {
        let reports = self.elsewhere.survey();
        let list = self.elsewhere.list();
        // Without a leader, this server may not have read the list since its start.
        let is_foreign = |name: &String| {
            !self.replicas.has(name) && list.get(name).is_none_or(|it| !it.servers.is_empty())
        };
        let holders = reports
            .iter()
            .filter(|(server, reports)| !lost.contains(server) && reports.keys().any(is_foreign));
        holders.map(|(server, _)| server.clone()).collect()
    }

    fn ask_survivor<R: DeserializeOwned>(&self, server: &str, request: &Request<'_>) -> Result<R> {
        let response = request.ask::<Result<R, String>>(&self.raft, server, PEER_TIMEOUT);
        response.map_err(|reason| format!("`{server}` {reason}")).flatten().map_err(later)
    }

    fn check_all_have_survivors(&self, lost: &[String]) -> Result {
        let mut orphans = self.elsewhere.names();
        let list = self.elsewhere.list();
        orphans.retain(|name| {
            list.get(name).is_some_and(|it| it.servers.iter().all(|server| lost.contains(server)))
                && !self.elsewhere.reports().values().any(|reports| reports.contains_key(name))
        });
        if orphans.is_empty() {
            return Ok(());
        }
        let text =
            format!("only the lost servers had `{}`; all other pipelines continue", orphans.join("`, `"));
        let help = "start one of their servers, or restore a backup: of a service with all its partitions, or of a \
                    stream after `disruptor cluster remove` of each server and the stream's deletion";
        Err(Refusal::Conflict(Problem::new(text).help(help)))
    }
}
