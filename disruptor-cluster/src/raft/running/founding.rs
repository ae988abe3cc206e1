//! Founds a group, once only.
//!
//! The list of pipelines is founded when all peers respond and none has a log. Any other group is founded by
//! an entry in that list, so replicas that have lost their logs can't begin a second history.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use futures_util::future::join_all;

use super::history::Purpose;
use super::node::Node;
use super::replica::Replica;
use crate::raft::decisions::founding::{Census, PATIENCE, Step, decide};
use crate::raft::decisions::seeds::{self, Obstacle};
use crate::raft::formats::edit::Founding;
use crate::raft::formats::message::{Past, Reply, Request, Standing};
use crate::raft::formats::types::{DiskId, Key};
use crate::replication::replica_file::ReplicaFile;

/// A node that could found a cluster alone first gives the nodes of an existing one time to dial it.
const DIAL_TIME: Duration = Duration::from_secs(1);

/// How long a node may take to look up its seeds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

impl Replica {
    /// Begins the group's log, if that is up to this replica. `all` begins with this replica, and `waited` is
    /// how long it has searched for a leader.
    ///
    /// `Ok` doesn't mean that the group exists, so the caller surveys again. An error says what is missing.
    pub(crate) async fn found(
        &self,
        node: &Node,
        mut all: Vec<Standing>,
        waited: Duration,
    ) -> io::Result<()> {
        let settings = &self.endpoint.settings;
        let is_list = self.key == Key::LIST;
        let mut awaited = BTreeSet::from_iter(settings.peers.keys().cloned());
        let mut expected = settings.expected_nodes();
        if node.is_remote_standby() {
            let reason = "it is at the second site, so it waits for the servers of the first".to_owned();
            return if is_list { Err(io::Error::other(self.endpoint.with_causes(reason))) } else { Ok(()) };
        }
        // A remote standby may have to respond, but it never becomes a voter.
        let is_near = |it: &Standing| it.replica == self.id || self.endpoint.is_at_own_site(it.member.disk);
        let mut connected =
            self.endpoint.peers.all().iter().filter(|it| it.is_second_site == settings.second_site).count()
                + 1;
        let (all_nodes, min_founders) = if is_list {
            let named = self.keep_founders_of_list(&mut all).await?;
            let founders = named.saturating_sub(all.extract_if(.., |it| !is_near(it)).count()).max(1);
            if founders == 1 && self.turns.started.elapsed() < DIAL_TIME {
                tokio::time::sleep_until(self.turns.started + DIAL_TIME).await;
                self.survey_request.notify_one();
                return Ok(());
            }
            (founders, founders)
        } else {
            if let Some(founding) = node.founding(&self.key).await? {
                return self.begin_if_chosen(&founding, &all).await;
            }
            if let Past::Nats(_) = self.past {
                // A server that last voted on NATS may have the only copy of an event.
                let file = node
                    .replica_directory(&self.key)?
                    .unblock(|replica_directory| ReplicaFile::read(&replica_directory.directory))
                    .await?;
                let voters = file.map(ReplicaFile::nats_voters).unwrap_or_default();
                expected = expected.max(voters.len());
                awaited.extend(voters);
            }
            all.retain(|it| is_near(it) || it.has_contents());
            let servers =
                node.list.copy().list.get(&self.key.name).map(|it| it.servers.clone()).unwrap_or_default();
            if servers.is_empty() {
                let voters = node.replica(&Key::LIST)?.members().voting().count();
                (voters, voters / 2 + 1)
            } else {
                // A server from which the pipeline has moved doesn't stand in for one of its own.
                let former = all.iter().filter(|it| !servers.contains(&it.member.name)).count();
                let counts = (servers.len() + former, servers.len() / 2 + 1 + former);
                connected = connected.min(counts.0);
                awaited = servers;
                counts
            }
        };
        let expects_events = self.expects_events;
        let census = Census { all_nodes, min_founders, connected, expected, expects_events, waited };
        let founders = match decide(&self.key, &all, census) {
            Step::Alone => &all[..1],
            Step::Together => &all,
            Step::Wait => return Ok(()),
            // The other nodes need time to open their replicas of a new pipeline.
            Step::LacksResponses(_) if waited < PATIENCE && !is_list => return Ok(()),
            Step::LacksResponses(missing) => {
                awaited.retain(|name| all.iter().all(|it| it.member.name != *name));
                return Err(io::Error::other(self.why_not_founded(missing, census, awaited)));
            }
            Step::Undecidable(reason) => return Err(io::Error::other(reason)),
        };
        let voters = founders.iter().map(|it| (it.replica, it.member.clone())).collect();
        let mut founding = Founding { history: self.next_history(node, &all, Purpose::Found).await?, voters };
        if !is_list {
            founding = node.record_founding(&self.key, founding).await?;
        }
        self.begin_if_chosen(&founding, &all).await
    }

    /// Keeps only the nodes that the settings lead to, and returns how many of them must respond. Otherwise
    /// two nodes that are joining a cluster could found a second one together.
    async fn keep_founders_of_list(&self, all: &mut Vec<Standing>) -> io::Result<usize> {
        let settings = &self.endpoint.settings;
        if settings.seeds.is_none() {
            all.retain(|it| it.replica == self.id || settings.peers.contains_key(&it.member.name));
            return Ok(settings.nodes_to_found());
        }
        let founders = self.founders_by_seeds(all).await?;
        all.retain(|it| founders.contains(&it.member.disk));
        Ok(founders.len())
    }

    /// Returns the nodes that found the cluster, including this one.
    async fn founders_by_seeds(&self, all: &[Standing]) -> io::Result<BTreeSet<DiskId>> {
        let ask = |disk| async move {
            let peer = self.endpoint.peers.connected_by_disk(disk).ok()?;
            let reply = tokio::time::timeout(LOOKUP_TIMEOUT, peer.link.call(&Request::Seeds)).await;
            if let Ok(Ok(Reply::Seeds(seeds))) = reply { Some((disk, seeds)) } else { None }
        };
        let own = all[0].member.disk;
        let replies = join_all(all[1..].iter().map(|it| it.member.disk).map(ask)).await;
        let mut reports: BTreeMap<_, _> = replies.into_iter().flatten().collect();
        reports.insert(own, self.endpoint.dial_seeds().await);

        let needed = self.endpoint.settings.nodes_to_found();
        let problem = match seeds::founders(own, &reports) {
            Ok(founders) if reports.len() >= needed => return Ok(founders),
            Ok(_) => format!(
                "it begins once {needed} servers are up; start more with this server as their `--seed`, or set \
                 `server.cluster.bootstrap_expect` to {} if there are no others",
                reports.len()
            ),
            Err(Obstacle::SilentSeed(seed)) => {
                format!("it begins once the seed {seed} responds, because that server may have its data")
            }
            Err(Obstacle::OthersFound) => {
                "it waits until the servers at its seeds have formed the cluster".to_owned()
            }
            Err(Obstacle::Unrelated(disk)) => {
                let other = all.iter().find(|it| it.member.disk == disk).expect("it has reported");
                format!(
                    "the seeds of `{}` don't lead to this server; give all servers the same seeds",
                    other.member.name
                )
            }
        };
        Err(io::Error::other(self.endpoint.with_causes(problem)))
    }

    fn why_not_founded(&self, missing: usize, census: Census, silent: BTreeSet<String>) -> String {
        if missing == 0 {
            return "no server has the pipeline's events; run `disruptor cluster recover`".to_owned();
        }
        let Census { min_founders: needed, expected: named, .. } = census;
        if self.key == Key::LIST && self.endpoint.settings.seeds.is_none() && needed > named {
            return format!(
                "`bootstrap_expect` is {needed}, but `peers` names only {named} servers; lower it, or add \
                 the others"
            );
        }
        let names = Vec::from_iter(silent).join(", ");
        let names = if names.is_empty() { names } else { format!(" (no response from {names})") };
        self.endpoint.with_causes(format!(
            "it waits for {missing} more of its servers, which may have its data{names}"
        ))
    }

    /// Of the founders that respond, only one begins the log, so that the first election's votes aren't
    /// split.
    async fn begin_if_chosen(&self, founding: &Founding, all: &[Standing]) -> io::Result<()> {
        let founders = all.iter().filter(|it| founding.voters.contains_key(&it.replica));
        let Some(chosen) = founders.max_by_key(|it| self.key.tie_breaker(it.member.disk)) else {
            return Err(io::Error::other(self.describe_unavailability(&self.members(), &all[1..])));
        };
        if chosen.replica != self.id {
            return Ok(());
        }
        tracing::info!(node = chosen.member.name, group = self.key.name, ?founding, "founding");
        if chosen.has_contents() {
            self.begin_alone(founding.history, all, None);
            // The order ends this run.
            return std::future::pending().await;
        }
        // The log keeps a history that it has adopted meanwhile.
        if self.machine.log.adopt_with_first_entry(founding.history) == founding.history {
            // This fails if another founder's vote has arrived first.
            let _ = self.raft.initialize(founding.voters.clone()).await;
            let _ = tokio::time::timeout(PATIENCE, self.wait_until(|| self.vote().is_won)).await;
        }
        Ok(())
    }
}
