//! The alerts about the cluster that this server raises although its replicas work. Their levels are in
//! `observe/alerts/`. A text identifies its alert, so it must not change while the cause lasts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use disruptor_api::Consistency;
use disruptor_cluster::membership::State;
use disruptor_cluster::replication;

use super::Cluster;
use super::record::definition_of;
use crate::pipelines::moved_aside_from;
use crate::util::lock;

/// How long a voter may be away without a warning, so that a restart raises none.
const RESTART_TIME: Duration = Duration::from_secs(10);

/// How far a remote standby may be behind without a warning.
const MAX_LAG: Duration = Duration::from_secs(30);

/// What the last round has found.
#[derive(Default)]
pub(crate) struct Warnings {
    of_round: Mutex<Vec<String>>,
    /// The voters that are away, and since when.
    absent: Mutex<BTreeMap<String, Instant>>,
}

impl Warnings {
    pub(super) fn update(&self, cluster: &Cluster) {
        *lock(&self.of_round) = [cluster.raft.warnings(), cluster.placement_warnings()].concat();
        let members = cluster.membership.members();
        let names = cluster.replicas.names();
        let mut voters: BTreeSet<_> =
            names.iter().flat_map(|name| cluster.replicas.other_voters(name)).collect();
        let list = cluster.elsewhere.list();
        voters.extend(list.iter().flat_map(|(_, it)| &it.servers).chain(list.remote_standbys()).cloned());
        voters.remove(cluster.node());
        // The alert `server_down` names those that gossip shows as down. But gossip counts a stopped server
        // as having left, and forgets absent ones.
        voters.retain(|it| {
            !cluster.raft.is_connected(it) && members.named(it).is_none_or(|it| it.state != State::Down)
        });
        let mut absent = lock(&self.absent);
        absent.retain(|voter, _| voters.contains(voter));
        for voter in voters {
            absent.entry(voter).or_insert_with(Instant::now);
        }
    }
}

impl Cluster {
    /// Returns what keeps the pipelines from being where their definitions ask for.
    fn placement_warnings(&self) -> Vec<String> {
        let list = self.elsewhere.list();
        let mut all = Vec::from_iter(self.misplacement().map(str::to_owned));
        let is_async = |text: &str| {
            text.contains("async")
                && definition_of(text).is_ok_and(|it| it.consistency == Some(Consistency::Async))
        };
        if list.remote_standbys().is_empty() && list.iter().any(|(_, it)| is_async(&it.definition)) {
            all.push(
                "a pipeline has `consistency: async`, but the cluster has no remote standby; start a server with \
                 `--second-site`, or choose `quorum`".to_owned(),
            );
        }
        let reports = self.elsewhere.reports();
        for standby in list.remote_standbys() {
            let own = (standby == self.node()).then(|| self.own_reports());
            if own
                .as_ref()
                .or(reports.get(standby))
                .is_some_and(|it| it.values().any(|it| it.lag_time >= MAX_LAG))
            {
                all.push(format!(
                    "the remote standby `{standby}` is more than {} s behind, which the loss of the other site \
                     would lose; check its link and its disk, and see `disruptor cluster lag`",
                    MAX_LAG.as_secs()
                ));
            }
        }
        all
    }

    /// Requests call this, so it must not block.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut all = lock(&self.warnings.of_round).clone();
        all.extend(self.list.warnings());
        for (voter, _) in
            lock(&self.warnings.absent).iter().filter(|(_, since)| since.elapsed() >= RESTART_TIME)
        {
            let (role, result) = if self.is_remote_standby(voter) {
                ("remote standby", "its copies fall behind")
            } else {
                ("voter", "the cluster survives one failure less")
            };
            all.push(format!(
                "the {role} `{voter}` is stopped or can't be reached, so {result}; start it, or run `disruptor \
                 cluster remove {voter}`"
            ));
        }
        all.extend(self.replicas.fitness.clocks.warning());
        all
    }

    /// Returns the directories that were moved aside and still exist, each with the name of its pipeline.
    pub(crate) fn moved_aside(&self) -> Vec<(String, PathBuf)> {
        let mut all = Vec::new();
        for entry in fs::read_dir(self.pipelines.directory()).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            // Either a pipeline's whole directory was renamed, or only the stream's directory within it.
            if let Some(pipeline) = moved_aside_from(&name) {
                all.push((pipeline.to_owned(), entry.path()));
            } else {
                let streams = replication::moved_aside(&self.pipelines.stream_directory(&name));
                all.extend(streams.into_iter().map(|path| (name.clone(), path)));
            }
        }
        all.sort();
        all
    }
}
