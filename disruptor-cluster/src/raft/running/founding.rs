//! Begins a group's log, once only.
//!
//! The list of pipelines is founded when all peers respond and none has a log. Any other group is founded by
//! an entry in that list, so replicas that have lost their logs can't begin a second history.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use super::node::Node;
use super::replica::{Order, Replica};
use crate::raft::decisions::founding::{Census, PATIENCE, Step, decide};
use crate::raft::formats::edit::Founding;
use crate::raft::formats::message::Standing;
use crate::raft::formats::types::{History, Key, Member, ReplicaId};
use crate::raft::storage::store::{Repair, Seed};
use crate::raft::transport::link::lost;

/// A node that could found a cluster alone first gives the nodes of an existing one time to dial it.
const DIAL_TIME: Duration = Duration::from_secs(1);

/// Returns the history with which this node founds the list of pipelines.
///
/// A list that begins again after damage keeps its cluster id. With another id, no new replica would follow
/// the existing pipelines. The list also keeps its generation, so that it doesn't replace the list of an
/// absent server.
async fn history_of_list(node: &Node, own: &Standing) -> io::Result<History> {
    if let Some(former) = own.lineage() {
        return Ok(History::begin(former.cluster, former.generation));
    }
    let known_cluster = if own.has_past() { node.listed_cluster().await? } else { None };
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

    /// Founds the list of pipelines. An empty list needs all of the expected nodes.
    async fn found_list(
        &self,
        node: &Node,
        own: &Standing,
        others: &[Standing],
        waited: Duration,
    ) -> io::Result<()> {
        let settings = &self.endpoint.settings;
        // Count only the peers that the settings name. Otherwise two nodes that are joining a cluster could
        // found a second cluster together.
        let named: Vec<_> =
            others.iter().filter(|it| settings.peers.contains_key(&it.member.name)).cloned().collect();
        let expected = settings.bootstrap_expect.unwrap_or(settings.peers.len());
        if expected == 1 && self.turns.started.elapsed() < DIAL_TIME {
            tokio::time::sleep_until(self.turns.started + DIAL_TIME).await;
            // Make the search for a leader repeat its survey at once.
            self.has_company.notify_one();
            return Ok(());
        }
        let census = self.census(expected, expected, waited);
        let Some(voters) = self.choose_founders(own, &named, census)? else { return Ok(()) };
        let history = history_of_list(node, own).await?;
        self.begin(&Founding { history, voters }, own, &named).await
    }

    /// Founds a pipeline's group, with the founders that the list of pipelines names. If the list names none
    /// yet, this first chooses the founders, and records them in the list.
    async fn found_pipeline(
        &self,
        node: &Node,
        own: &Standing,
        others: &[Standing],
        waited: Duration,
    ) -> io::Result<()> {
        node.refresh_list().await?;
        if let Some(founding) = node.registry.founding(&self.key) {
            return self.begin(&founding, own, others).await;
        }
        let list_voters = node.replica(&Key::REGISTRY)?.members().voting().count();
        // An empty group needs this many founders.
        let majority = list_voters / 2 + 1;
        let census = self.census(list_voters, majority, waited);
        let Some(voters) = self.choose_founders(own, others, census)? else { return Ok(()) };
        let history = History::begin(node.cluster_id().ok_or_else(lost)?, 0);
        let founding = node.record_founding(&self.key, Founding { history, voters }).await?;
        self.begin(&founding, own, others).await
    }

    fn census(&self, all: usize, needed: usize, waited: Duration) -> Census {
        Census {
            all,
            needed,
            connected: self.endpoint.peers.all().len() + 1,
            named: self.endpoint.settings.peers.len(),
            expects_events: self.expects_events,
            waited,
        }
    }

    /// Returns the group's first voters, or `None` if this replica must wait. Fails if too few nodes respond.
    /// For a pipeline, it fails only after `PATIENCE`, so that the nodes have time to open their replicas.
    fn choose_founders(
        &self,
        own: &Standing,
        others: &[Standing],
        census: Census,
    ) -> io::Result<Option<BTreeMap<ReplicaId, Member>>> {
        let founders: Vec<_> = match decide(&self.key, own, others, census) {
            Step::Alone => vec![own],
            Step::Together => others.iter().chain([own]).collect(),
            Step::Wait => return Ok(None),
            Step::Lacks(_) if census.waited < PATIENCE && self.key != Key::REGISTRY => return Ok(None),
            Step::Lacks(count) => {
                return Err(io::Error::other(self.describe_lack(count, census, own, others)));
            }
        };
        Ok(Some(founders.iter().map(|it| (it.replica, it.member.clone())).collect()))
    }

    /// Returns why the group can't begin, given that `count` more nodes must respond. A `count` of 0 means
    /// that all have responded, and none has the events that the pipeline is known to have had.
    fn describe_lack(&self, count: usize, census: Census, own: &Standing, others: &[Standing]) -> String {
        let Census { needed, named, .. } = census;
        if count == 0 {
            return "no server has the pipeline's events; run `disruptor cluster recover`".to_owned();
        }
        if self.key == Key::REGISTRY && needed > named {
            return format!(
                "`bootstrap_expect` is {needed}, but `peers` names only {named} servers; lower it, or add \
             the others"
            );
        }
        let is_silent = |name: &&String| others.iter().chain([own]).all(|it| it.member.name != **name);
        let silent: Vec<_> =
            self.endpoint.settings.peers.keys().filter(is_silent).map(String::as_str).collect();
        self.endpoint.with_causes(format!(
            "it begins once {count} more of the servers {} respond, because one of them may have its data",
            silent.join(", ")
        ))
    }

    /// Begins the log, if this replica has the highest rank among the founders that respond. If its stream
    /// already has contents, it reopens as the only voter instead, and this call never returns. Fails if this
    /// replica isn't a founder, and no founder responds.
    async fn begin(&self, founding: &Founding, own: &Standing, others: &[Standing]) -> io::Result<()> {
        if !founding.voters.contains_key(&self.id) {
            let has_founder = others.iter().any(|it| founding.voters.contains_key(&it.replica));
            return if has_founder {
                Ok(())
            } else {
                Err(io::Error::other(self.describe_absence(&self.members(), others)))
            };
        }
        // Leave it to one founder, so that they don't split their votes.
        let mut founders = others.iter().filter(|it| founding.voters.contains_key(&it.replica));
        if founders.any(|it| self.key.rank(it.member.disk) > self.key.rank(own.member.disk)) {
            return Ok(());
        }
        tracing::info!(node = own.member.name, group = self.key.name, ?founding, "founding");
        if own.has_past() {
            let seed = Seed { history: founding.history, term: own.past.nats_epoch(), deadline: None };
            self.order(Order::Reopen(Repair::Seed(seed)));
            return std::future::pending().await;
        }
        // A log that already has another history keeps it.
        let log_history = self.machine.log.adopt_with_first_entry(founding.history);
        if log_history == founding.history {
            // `initialize` fails if another founder's vote has arrived first.
            let _ = self.raft.initialize(founding.voters.clone()).await;
            let _ = tokio::time::timeout(PATIENCE, self.wait_until(|| self.vote().is_won)).await;
        }
        Ok(())
    }
}
