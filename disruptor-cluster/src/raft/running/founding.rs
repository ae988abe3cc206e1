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

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use super::node::Node;
use super::replica::{Order, Replica};
use crate::raft::decisions::founding::{Census, PATIENCE, Step, decide, founding_generation};
use crate::raft::formats::edit::Founding;
use crate::raft::formats::message::{Past, Standing};
use crate::raft::formats::types::{History, Key, Member, ReplicaId};
use crate::raft::storage::store::{Repair, Seed};
use crate::raft::transport::link::lost;

/// A node that could found a cluster alone first gives the nodes of an existing one time to dial it.
const DIAL_TIME: Duration = Duration::from_secs(1);

/// Returns the error for a group whose replicas come from NATS, if only an operator can choose among them.
pub(super) fn undecidable(key: &Key) -> io::Error {
    io::Error::other(format!(
        "no replica is known to have all events from NATS, because the replicas have diverged, or some are \
         damaged; run `disruptor cluster resolve {}` on the server whose events you want to keep",
        key.name
    ))
}

/// Returns the history with which this node founds the list of pipelines.
///
/// A list that begins again after damage keeps its cluster id, if that is known. With another id, no new
/// replica would follow the existing pipelines.
async fn history_of_list(node: &Node, own: &Standing) -> io::Result<History> {
    // `lineage` is the history to which this replica belongs or has belonged.
    if let Some(former) = own.lineage() {
        // The new history differs from the former only in its random `fork`. With a higher generation, it
        // would supersede the list of a server that is absent now.
        return Ok(History::begin(former.cluster, former.generation));
    }
    // The former history is unknown, but the list's own records may still name the cluster.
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

    /// Founds the list of pipelines, if that is up to this replica.
    async fn found_list(
        &self,
        node: &Node,
        own: &Standing,
        others: &[Standing],
        waited: Duration,
    ) -> io::Result<()> {
        // Count only the peers that the settings name. Otherwise two nodes that are joining a cluster could
        // found a second cluster together.
        let settings = &self.endpoint.settings;
        let named_others: Vec<_> =
            others.iter().filter(|it| settings.peers.contains_key(&it.member.name)).cloned().collect();
        // `settings.peers` includes this node, and so does `expected`.
        let expected = settings.bootstrap_expect.unwrap_or(settings.peers.len());

        // A node that could found a cluster alone first gives an existing cluster time to dial it.
        if expected == 1 && self.turns.started.elapsed() < DIAL_TIME {
            self.survey_again_after_dial_time().await;
            return Ok(());
        }

        // An empty list needs all of the expected nodes as founders.
        let needed = expected;
        let census = self.census(expected, needed, waited);
        let Some(voters) = self.choose_founders(own, &named_others, census)? else { return Ok(()) };
        let history = history_of_list(node, own).await?;
        self.begin(&Founding { history, voters }, own, &named_others).await
    }

    /// Waits until `DIAL_TIME` is over, and then makes the search for a leader repeat its survey at once.
    async fn survey_again_after_dial_time(&self) {
        tokio::time::sleep_until(self.turns.started + DIAL_TIME).await;
        // The search waits for this notification between two surveys.
        self.has_company.notify_one();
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
        // Bring this node's copy of the list up to date, because it may lack the group's founders.
        if let Err(error) = node.refresh_list().await {
            // During a migration from NATS, the list doesn't exist until all servers have moved to Raft. The
            // error then gets a hint.
            let is_migrating = matches!(own.past, Past::Nats(_)) && node.cluster_id().is_none();
            if !is_migrating {
                return Err(error);
            }
            let fix = "if a server still runs on NATS, repeat `disruptor cluster migrate`";
            return Err(io::Error::other(format!("{error}; {fix}")));
        }
        if let Some(founding) = node.registry.founding(&self.key) {
            return self.begin(&founding, own, others).await;
        }
        let list_voters = node.replica(&Key::REGISTRY)?.members().voting().count();
        // If all replicas are empty, a majority of the list's voters is enough to found the group.
        let majority = list_voters / 2 + 1;
        let census = self.census(list_voters, majority, waited);
        let Some(voters) = self.choose_founders(own, others, census)? else { return Ok(()) };
        let generation = founding_generation(own, others);
        let history = History::begin(node.cluster_id().ok_or_else(lost)?, generation);
        // Only a group's first founding counts, so the list may return one that another node has recorded.
        let founding = node.record_founding(&self.key, Founding { history, voters }).await?;
        self.begin(&founding, own, others).await
    }

    /// Collects the numbers from which `choose_founders` decides. `all` is the number of nodes, and `needed`
    /// is how many of them an empty group needs as founders. All counts include this node.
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

    /// Returns the group's first voters, or `None` if this replica must wait. Fails if too few nodes respond,
    /// or if an operator must choose.
    fn choose_founders(
        &self,
        own: &Standing,
        others: &[Standing],
        census: Census,
    ) -> io::Result<Option<BTreeMap<ReplicaId, Member>>> {
        let founders: Vec<_> = match decide(&self.key, own, others, census) {
            // This replica begins with the contents of its stream, which the others then copy.
            Step::Alone => vec![own],
            // All of the replicas are empty.
            Step::Together => others.iter().chain([own]).collect(),
            Step::Wait => return Ok(None),
            // Too few nodes have responded. For a pipeline, report that only after `PATIENCE`, because the
            // other nodes need time to open their replicas.
            Step::Lacks(_) if census.waited < PATIENCE && self.key != Key::REGISTRY => return Ok(None),
            Step::Lacks(count) => {
                return Err(io::Error::other(self.describe_lack(count, census, own, others)));
            }
            Step::Undecidable => {
                return Err(undecidable(&self.key));
            }
        };
        Ok(Some(founders.iter().map(|it| (it.replica, it.member.clone())).collect()))
    }

    /// Returns why the group can't begin. `count` is how many more nodes must respond, and may be 0.
    fn describe_lack(&self, count: usize, census: Census, own: &Standing, others: &[Standing]) -> String {
        if count == 0 {
            // All have responded, and none has the events that the pipeline is known to have had.
            return "no server has the pipeline's events; run `disruptor cluster recover`".to_owned();
        }
        let Census { needed, named, .. } = census;
        if self.key == Key::REGISTRY && needed > named {
            return format!(
                "`bootstrap_expect` is {needed}, but `peers` names only {named} servers; lower it, or add \
                 the others"
            );
        }
        let silent = self.names_without_response(own, others).join(", ");
        self.endpoint.with_causes(format!(
            "it begins once {count} more of the servers {silent} respond, because one of them may have its \
             data"
        ))
    }

    /// Returns the peers that the settings name, except for this node and `others`, which have responded.
    fn names_without_response(&self, own: &Standing, others: &[Standing]) -> Vec<&str> {
        let has_responded = |name: &str| others.iter().chain([own]).any(|it| it.member.name == name);
        let names = self.endpoint.settings.peers.keys().map(String::as_str);
        names.filter(|&name| !has_responded(name)).collect()
    }

    /// Begins the log, if this replica has the highest rank among the founders that respond. A rank is a
    /// pseudo-random tie-breaker on which all nodes agree. Fails if neither this replica nor any of `others`
    /// is a founder.
    async fn begin(&self, founding: &Founding, own: &Standing, others: &[Standing]) -> io::Result<()> {
        let is_founder = founding.voters.contains_key(&self.id);
        let best_other_rank = self.best_founder_rank(founding, others);
        if !is_founder && best_other_rank.is_none() {
            return Err(io::Error::other(self.describe_absence(&self.members(), others)));
        }
        // Only one founder begins the log, so that the votes of the first election aren't split.
        let is_outranked = best_other_rank.is_some_and(|rank| rank > self.key.rank(own.member.disk));
        if !is_founder || is_outranked {
            return Ok(());
        }
        tracing::info!(node = own.member.name, group = self.key.name, ?founding, "founding");
        if own.has_past() {
            // The new log must begin with the contents of this replica's stream. This call never returns.
            self.reopen_as_only_voter(founding.history, own).await;
        } else {
            self.begin_empty_log(founding).await;
        }
        Ok(())
    }

    /// Returns the highest rank of the founders among `replicas`, or `None` if none of them is a founder.
    fn best_founder_rank(&self, founding: &Founding, replicas: &[Standing]) -> Option<u64> {
        let founders = replicas.iter().filter(|it| founding.voters.contains_key(&it.replica));
        founders.map(|founder| self.key.rank(founder.member.disk)).max()
    }

    /// Orders this replica to reopen as the only voter of `history`, which then begins with the contents
    /// of its stream. This never returns.
    async fn reopen_as_only_voter(&self, history: History, own: &Standing) {
        // Raft's terms continue after the stream's last epoch on NATS, which is 0 if it was never there.
        let seed = Seed { history, term: own.past.nats_epoch(), deadline: None };
        self.order(Order::Reopen(Repair::Seed(seed)));
        // The order ends the replica's current run, so the caller must not continue.
        std::future::pending::<()>().await;
    }

    /// Begins the log with the founders as its voters, and waits up to `PATIENCE` for a leader's election.
    async fn begin_empty_log(&self, founding: &Founding) {
        // The log takes this history unless it has one. The history reaches the disk with the first entry.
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
