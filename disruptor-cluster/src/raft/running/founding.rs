//! Begins a group's log, once only.
//!
//! To *found* a Raft group is to begin its log, and the *founders* are its first voters. A `History` is the
//! id of such a log. A `Standing` is what a replica reports about itself: `own` is this replica's, and
//! `others` are those of the replicas that have responded to its survey. A replica has a *past* if its stream
//! already has contents, for example from NATS or from before it was replicated.
//!
//! The list of pipelines, whose group is `Key::REGISTRY`, is founded when all peers respond and none has a
//! log. Any other group is founded by an entry in that list, so replicas that have lost their logs can't
//! begin a second history.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use futures_util::future::join_all;

use super::node::Node;
use super::replica::{Order, Replica};
use crate::raft::decisions::founding::{Census, PATIENCE, Step, decide, founding_generation};
use crate::raft::decisions::seeds::{self, Obstacle};
use crate::raft::formats::edit::Founding;
use crate::raft::formats::message::{Past, Reply, Request, Standing};
use crate::raft::formats::types::{DiskId, History, Key, Member, ReplicaId};
use crate::raft::storage::store::{Repair, Seed};
use crate::raft::transport::link::not_connected;
use crate::replication::replica_file::ReplicaFile;

/// A node that could found a cluster alone first gives the nodes of an existing one time to dial it.
const DIAL_TIME: Duration = Duration::from_secs(1);

/// How long a node may take to look up its seeds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the error for a group whose replicas come from NATS, if only an operator can choose among them.
pub(super) fn undecidable(key: &Key) -> io::Error {
    io::Error::other(format!(
        "no replica is known to have all events from NATS, because the replicas have diverged, or some are \
         damaged; run `disruptor cluster resolve {}` on the server whose events you want to keep",
        key.name
    ))
}

/// Returns the history (the id of the Raft log) with which this node founds the list of pipelines.
///
/// After damage, the list is founded again, and keeps its cluster id if that is known. With another id, new
/// replicas would refuse to follow the leaders of the existing pipelines.
async fn history_of_list(node: &Node, own: &Standing) -> io::Result<History> {
    if let Some(former) = own.known_history() {
        // Keep the generation too. With a higher one, this list would replace the list of any server that is
        // absent now. `History::begin` adds a random number, so the history is still a new one.
        return Ok(History::begin(former.cluster, former.generation));
    }
    // The former history is unknown, but the list's own records may still name the cluster.
    let known_cluster = if own.has_contents() { node.listed_cluster_id().await? } else { None };
    let cluster = known_cluster.unwrap_or_else(|| fastrand::u64(..));
    let generation = 0;
    Ok(History::begin(cluster, generation))
}

impl Replica {
    /// Begins the group's log, if that is up to this replica. `waited` is how long the replica has searched
    /// for a leader. `Ok` doesn't mean that the group exists, so the caller surveys again. An error says what
    /// the founding still waits for.
    pub(crate) async fn found(
        &self,
        node: &Node,
        own: &Standing,
        others: &[Standing],
        waited: Duration,
    ) -> io::Result<()> {
        if self.key == Key::REGISTRY {
            self.found_list(node, own, others, waited).await
        } else {
            self.found_pipeline(node, own, others, waited).await
        }
    }

    /// Begins the Raft log for the cluster's list of pipelines, if that is up to this replica. `others` are
    /// the replicas that have responded, and `waited` is how long this replica has searched for a leader.
    async fn found_list(
        &self,
        node: &Node,
        own: &Standing,
        others: &[Standing],
        waited: Duration,
    ) -> io::Result<()> {
        // Count only the nodes that the settings lead to. Otherwise two nodes that are joining a cluster
        // could found a second cluster together.
        let settings = &self.endpoint.settings;
        let mut named_others = others.to_vec();
        let expected_nodes = if settings.seeds.is_some() {
            let founders = self.founders_by_seeds(own, others).await?;
            named_others.retain(|it| founders.contains(&it.member.disk));
            founders.len()
        } else {
            named_others.retain(|it| settings.peers.contains_key(&it.member.name));
            settings.nodes_to_found()
        };

        // A node that could found a cluster alone first gives an existing cluster time to dial it.
        if expected_nodes == 1 && self.turns.started.elapsed() < DIAL_TIME {
            self.survey_again_after_dial_time().await;
            return Ok(());
        }

        // If all replicas are empty, all of the expected nodes must be among the first voters.
        let min_founders = expected_nodes;
        let census = self.census(expected_nodes, min_founders, waited);
        let Some(voters) = self.choose_founders(own, &named_others, census, &[])? else { return Ok(()) };
        let history = history_of_list(node, own).await?;
        self.begin_log_if_chosen(&Founding { history, voters }, own, &named_others).await
    }

    /// Returns the nodes that found the cluster, including this one. An error says what the founding waits
    /// for.
    async fn founders_by_seeds(&self, own: &Standing, others: &[Standing]) -> io::Result<BTreeSet<DiskId>> {
        let ask = |disk| async move {
            let peer = self.endpoint.peers.connected_by_disk(disk).ok()?;
            let reply = tokio::time::timeout(LOOKUP_TIMEOUT, peer.link.call(&Request::Seeds)).await;
            if let Ok(Ok(Reply::Seeds(seeds))) = reply { Some((disk, seeds)) } else { None }
        };
        let replies = join_all(others.iter().map(|it| it.member.disk).map(ask)).await;
        let mut reports: BTreeMap<_, _> = replies.into_iter().flatten().collect();
        reports.insert(own.member.disk, self.endpoint.dial_seeds().await);

        let needed = self.endpoint.settings.nodes_to_found();
        let problem = match seeds::founders(own.member.disk, &reports) {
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
                let other = others.iter().find(|it| it.member.disk == disk).expect("it has reported");
                format!(
                    "the seeds of `{}` don't lead to this server; give all servers the same seeds",
                    other.member.name
                )
            }
        };
        Err(io::Error::other(self.endpoint.with_causes(problem)))
    }

    /// Waits until `DIAL_TIME` is over, and then makes the search for a leader repeat its survey at once.
    async fn survey_again_after_dial_time(&self) {
        tokio::time::sleep_until(self.turns.started + DIAL_TIME).await;
        self.survey_request.notify_one();
    }

    /// Begins the Raft log of a pipeline's group, if that is up to this replica. The group's first voters,
    /// its *founders*, are recorded in the cluster's list of pipelines.
    async fn found_pipeline(
        &self,
        node: &Node,
        own: &Standing,
        others: &[Standing],
        waited: Duration,
    ) -> io::Result<()> {
        // Bring this node's copy of the list up to date, because it may lack the group's founders.
        node.refresh_list().await?;
        if let Some(founding) = node.registry.founding(&self.key) {
            return self.begin_log_if_chosen(&founding, own, others).await;
        }
        // The list has no founders for this group yet, so choose and record them.
        let list_voters = node.replica(&Key::REGISTRY)?.members().voting().count();
        // If all replicas are empty, the group needs at least `majority` founders.
        let majority = list_voters / 2 + 1;
        let mut census = self.census(list_voters, majority, waited);
        let nats_voters = self.nats_voters(node).await?;
        census.expected = census.expected.max(nats_voters.len());
        let Some(voters) = self.choose_founders(own, others, census, &nats_voters)? else { return Ok(()) };
        let generation = founding_generation(own, others);
        let history = History::begin(node.cluster_id().ok_or_else(not_connected)?, generation);
        // If another node has recorded its choice first, that choice counts, and is returned here.
        let founding = node.record_founding(&self.key, Founding { history, voters }).await?;
        self.begin_log_if_chosen(&founding, own, others).await
    }

    /// Returns the servers that last voted, if the stream comes from NATS. Any of them may have the only copy
    /// of an event, whether or not the settings name it.
    async fn nats_voters(&self, node: &Node) -> io::Result<Vec<String>> {
        if !matches!(self.past, Past::Nats(_)) {
            return Ok(Vec::new());
        }
        let file = node.site(&self.key)?.unblock(|site| ReplicaFile::read(&site.directory)).await?;
        Ok(file.map(ReplicaFile::nats_voters).unwrap_or_default())
    }

    /// Collects the numbers from which `choose_founders` decides. All counts include this node. `waited` is
    /// how long this replica has searched for a leader.
    fn census(&self, all_nodes: usize, min_founders: usize, waited: Duration) -> Census {
        let connected_others = self.endpoint.peers.all().len();
        Census {
            all_nodes,
            min_founders,
            connected: connected_others + 1,
            expected: self.endpoint.settings.expected_nodes(),
            expects_events: self.expects_events,
            waited,
        }
    }

    /// Returns the group's first voters, or `None` if this replica must wait. Fails if too few nodes respond,
    /// or if an operator must choose.
    fn choose_founders(
        &self,
        own: &Standing,
        others: &[Standing],
        census: Census,
        nats_voters: &[String],
    ) -> io::Result<Option<BTreeMap<ReplicaId, Member>>> {
        let founders: Vec<_> = match decide(&self.key, own, others, census) {
            // This replica begins with the contents of its stream, which the others then copy.
            Step::Alone => vec![own],
            // All of the replicas are empty.
            Step::Together => others.iter().chain([own]).collect(),
            Step::Wait => return Ok(None),
            // Too few nodes have responded. For a pipeline, report that only after `PATIENCE`, because the
            // other nodes need time to open their replicas.
            Step::LacksResponses(_) if census.waited < PATIENCE && self.key != Key::REGISTRY => {
                return Ok(None);
            }
            Step::LacksResponses(missing) => {
                let has_responded =
                    |name: &&String| others.iter().chain([own]).any(|it| it.member.name == **name);
                let named = self.endpoint.settings.peers.keys().chain(nats_voters);
                let silent = named.filter(|name| !has_responded(name)).map(String::as_str).collect();
                return Err(io::Error::other(self.why_not_founded(missing, census, silent)));
            }
            Step::Undecidable => {
                return Err(undecidable(&self.key));
            }
        };
        Ok(Some(founders.iter().map(|it| (it.replica, it.member.clone())).collect()))
    }

    /// Returns a message for the operator that says why the group can't be founded. `missing` is how many
    /// more nodes must respond, and `silent` has the names of those that are known.
    fn why_not_founded(&self, missing: usize, census: Census, silent: BTreeSet<&str>) -> String {
        if missing == 0 {
            // No response is missing, so the founding is blocked for another reason: the pipeline is known to
            // have had events, and no node has them.
            return "no server has the pipeline's events; run `disruptor cluster recover`".to_owned();
        }
        let Census { min_founders: needed, expected: named, .. } = census;
        if self.key == Key::REGISTRY && self.endpoint.settings.seeds.is_none() && needed > named {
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

    /// Begins the Raft log, if this replica is chosen to do so. The candidates are the *founders*, the first
    /// voters, which `founding.voters` lists. Fails if neither this replica nor any of `others` is a founder.
    async fn begin_log_if_chosen(
        &self,
        founding: &Founding,
        own: &Standing,
        others: &[Standing],
    ) -> io::Result<()> {
        let is_founder = founding.voters.contains_key(&self.id);
        let highest_of_others = self.highest_founder_tie_breaker(founding, others);
        let has_other_founder = highest_of_others.is_some();
        if !is_founder && !has_other_founder {
            return Err(io::Error::other(self.describe_unavailability(&self.members(), others)));
        }
        // Of the founders that have responded, only the one with the highest tie-breaker begins the log.
        // Otherwise the votes of the first election could be split.
        let loses_tie =
            highest_of_others.is_some_and(|theirs| theirs > self.key.tie_breaker(own.member.disk));
        if !is_founder || loses_tie {
            return Ok(());
        }
        tracing::info!(node = own.member.name, group = self.key.name, ?founding, "founding");
        if own.has_contents() {
            // The new log must begin with the contents of this replica's stream. This call never returns.
            self.reopen_as_only_voter(founding.history, own).await;
        } else {
            self.begin_empty_log(founding).await;
        }
        Ok(())
    }

    /// Returns the highest tie-breaker of the founders among `replicas`, or `None` if there is no founder.
    fn highest_founder_tie_breaker(&self, founding: &Founding, replicas: &[Standing]) -> Option<u64> {
        let founders = replicas.iter().filter(|it| founding.voters.contains_key(&it.replica));
        founders.map(|founder| self.key.tie_breaker(founder.member.disk)).max()
    }

    /// Orders this replica to reopen as the only voter of the new Raft log `history`. That log begins with
    /// the contents of the replica's stream. This function never returns.
    async fn reopen_as_only_voter(&self, history: History, own: &Standing) {
        // NATS replication numbers its leaders by epochs. If the stream comes from NATS, Raft's terms
        // continue after its last epoch. Otherwise `nats_epoch` is 0.
        let seed = Seed { history, term: own.past.nats_epoch(), deadline: None };
        self.order(Order::Reopen(Repair::Seed(seed)));
        // The order ends the replica's current run, so the caller must not continue.
        std::future::pending::<()>().await;
    }

    /// Begins the log with the founders as its voters, and waits up to `PATIENCE` for a leader's election.
    async fn begin_empty_log(&self, founding: &Founding) {
        // A log without a history adopts `founding.history`, and writes it to disk with the first entry.
        let log_history = self.machine.log.adopt_with_first_entry(founding.history);
        if log_history != founding.history {
            // The log already has another history, and keeps it.
            return;
        }
        // `initialize` fails if another founder's vote has arrived first.
        let _ = self.raft.initialize(founding.voters.clone()).await;
        let _ = tokio::time::timeout(PATIENCE, self.wait_until(|| self.vote().is_won)).await;
    }
}
