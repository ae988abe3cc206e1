//! Continues the groups that have lost their majority for good.
//!
//! A recovery begins by dividing the servers into lost ones and survivors. From then on, it fails if a
//! survivor is silent, because that one may have the most events. It also fails if a lost one turns out to
//! run, because that one may be acknowledging events.
//!
//! For each group, the survivors first open even their damaged replicas, and get time to elect a leader. Only
//! if they elect none does the [best survivor](best_survivor) begin a history of a later generation, which
//! replaces all others. A group with a leader is left alone, so repeating a recovery is harmless.
//!
//! - A *group* is a Raft group. Each replicated stream has one, and so has the *list* of pipelines, whose key
//!   is `Key::REGISTRY`.
//! - A *history* is the id of a Raft log, and holds no events. It has the cluster's id and a *generation*.
//! - A `Standing` is a replica's report about itself, such as its history and where its events end. A
//!   *survey* is the request for it.
//! - A `Site` is where a replica's files are. It exists even while the replica isn't open.
//! - A leader *serves* if it accepts events.

use std::collections::BTreeSet;
use std::io;
use std::sync::Weak;
use std::time::Duration;

use disruptor_engine::{Sequence, lock};
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, timeout};

use super::founding::undecidable;
use super::node::Node;
use super::replica::{Following, Replica};
use crate::raft::decisions::recovery::{
    best_survivor, is_led, is_led_with_majority, is_migrating, longer_of_unknown_generation,
};
use crate::raft::formats::message::{Call, Reply, Request, Standing};
use crate::raft::formats::types::Key;
use crate::raft::storage::site::{HEALING_TIME, Site};
use crate::raft::transport::link::decode_reply;

/// How long the other nodes get to elect a leader without this one, before it acts.
pub(super) const ELECTION_TIME: Duration = Duration::from_secs(2);

/// Unless the operator names the lost servers, they are those that have been silent for this long.
const SILENCE_TIME: Duration = Duration::from_secs(10);

/// How long a survivor has for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the chosen replica has to begin its history.
const LEADING_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A stream that [`Cluster::recover`](crate::Cluster::recover) has continued.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovered {
    /// The stream's name, which is empty for the list of pipelines.
    pub name: String,
    /// The node whose replica was chosen.
    pub node: String,
    /// The sequence after that replica's last event.
    pub next: Sequence,
}

/// What [`Cluster::recover_without`](crate::Cluster::recover_without) would do now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The nodes that count as lost. Events that only they have would be dropped.
    pub lost: Vec<String>,
    /// The open replicas of the streams that have no leader.
    pub survivors: Vec<Survivor>,
    /// Whether a stream is missing from `survivors` because no survivor has its replica open. A recovery
    /// tries to open such a replica.
    pub has_closed: bool,
}

/// A surviving replica of a stream that has no leader.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Survivor {
    /// The stream's name, which is empty for the list of pipelines.
    pub name: String,
    /// The node that has the replica.
    pub node: String,
    /// The sequence after the replica's last event.
    pub next: Sequence,
    /// Whether the stream would continue from this replica.
    pub is_chosen: bool,
}

impl Replica {
    /// Whether this replica is a leader that serves, or follows one that has said that it serves.
    fn knows_serving_leader(&self) -> bool {
        let follows_one =
            matches!(&*self.following.borrow(), Following::Leader { view, .. } if view.is_serving);
        follows_one || *self.is_serving.borrow() == Some(true)
    }
}

/// Fails if continuing from the `best` survivor may drop acknowledged events that another survivor has.
fn check_choice(key: &Key, all: &[Standing], best: &Standing) -> io::Result<()> {
    // The list of pipelines needs no check, because the servers add their missing pipelines to it again.
    if *key == Key::REGISTRY {
        return Ok(());
    }
    // In a migration from NATS to Raft, the replicas have only events from NATS. If another replica may have
    // acknowledged some that `best` lacks, the operator must choose.
    if is_migrating(all) && all.iter().any(|it| it.may_exceed_on_nats(best)) {
        return Err(undecidable(key));
    }
    // A replica that has lost its checkpoint, and has no mark of a recovery, doesn't know its generation. If
    // it has more events than `best`, those may have been acknowledged, or replaced by an earlier recovery.
    // Only the operator can tell.
    let Some(longer) = longer_of_unknown_generation(all, best) else { return Ok(()) };
    Err(io::Error::other(format!(
        "{key} ends at {} on `{}`, and at {} on `{}`, whose replica doesn't know which history it belongs \
         to; run `disruptor cluster resolve {}` on the server whose events you want to keep, and then \
         repeat this",
        best.end, best.member.name, longer.end, longer.member.name, key.name
    )))
}

/// Whether a node's copy of the list of pipelines has committed less than another of the `lists`. Such a
/// node has missed new pipelines, and still has deleted ones.
fn is_list_behind(lists: &[Standing], node: &str) -> bool {
    let max_committed = lists.iter().map(|it| it.committed).max().unwrap_or(0);
    lists.iter().any(|it| it.member.name == node && it.committed < max_committed)
}

/// Clears the last log entry in the standing of the group's leader, if there is a leader with a majority.
/// `best_survivor` then ranks it like a replica without a log.
fn disregard_leaders_log(all: &mut [Standing]) {
    if is_led_with_majority(all) {
        for leader in all.iter_mut().filter(|it| it.is_leader) {
            leader.last = None;
        }
    }
}

/// The names of the other nodes that take part in a recovery.
type Survivors = BTreeSet<String>;

impl Node {
    /// Whether a group has a leader that serves, or is about to. Raft may elect a replica that can't serve:
    /// for example, one of its consumers is damaged, and no other survivor has a current copy.
    fn is_served(&self, key: &Key, all: &[Standing]) -> bool {
        // `is_ready` means that the replica could serve now.
        let is_leader_ready = all.iter().any(|it| it.is_leader && it.is_ready);
        let knows_serving_leader = self.replica(key).is_ok_and(|it| it.knows_serving_leader());
        is_led_with_majority(all) && (is_leader_ready || knows_serving_leader)
    }

    /// Sends a request to each survivor, and returns the replies that aren't refusals, each with its sender's
    /// name. Fails if any survivor doesn't respond.
    async fn ask_all(&self, survivors: &Survivors, request: &Request) -> io::Result<Vec<(String, Reply)>> {
        let replies = try_join_all(survivors.iter().map(|name| self.ask_survivor(name, request))).await?;
        Ok(replies.into_iter().flatten().collect())
    }

    /// Returns a survivor's name and its reply, or `None` if it refuses. Fails if it doesn't respond.
    async fn ask_survivor(&self, name: &str, request: &Request) -> io::Result<Option<(String, Reply)>> {
        let silent = || {
            io::Error::other(format!(
                "`{name}` doesn't respond, and may have the most events; repeat this once it responds, or \
                 count it as lost"
            ))
        };
        let peer = self.endpoint.peers.named(name).ok_or_else(silent)?;
        let Ok(Ok(reply)) = timeout(REPLY_TIMEOUT, peer.link.call(request).raw()).await else {
            return Err(silent());
        };
        // `decode_reply` fails for a refusal, and for a reply that this version doesn't know.
        Ok(decode_reply(&reply).ok().map(|reply| (name.to_owned(), reply)))
    }

    /// Returns the standings of a group's open replicas, on the survivors and on this node. Replicas of
    /// another cluster are left out.
    async fn survey_group(&self, key: &Key, survivors: &Survivors) -> io::Result<Vec<Standing>> {
        // Replicas of any history answer a survey, so the request names none.
        let history = None;
        let request = Request::Group(key.clone(), history, Call::Survey { is_first: false });
        let mut all = Vec::new();
        for (_, reply) in self.ask_all(survivors, &request).await? {
            if let Reply::Standing(standing) = reply {
                all.push(*standing);
            }
        }
        if let Ok(replica) = self.replica(key) {
            let own = replica.standing();
            all.retain(|it| match (it.history, own.history) {
                (Some(theirs), Some(ours)) => theirs.cluster == ours.cluster,
                // Without both histories, the clusters can't be compared.
                _ => true,
            });
            all.push(own);
        }
        Ok(all)
    }

    /// Fails if a node that counts as lost responds, and has a replica of the group. Such a node may be
    /// acknowledging events.
    async fn check_lost(&self, key: &Key, lost: &[String]) -> io::Result<()> {
        for name in lost {
            // An error only means that the node doesn't respond.
            let found = self.survey_group(key, &Survivors::from([name.clone()])).await.unwrap_or_default();
            // `found` may include this node's replica. A replica without a history hasn't joined the group.
            if found.iter().any(|it| it.member.name == *name && it.history.is_some()) {
                return Err(io::Error::other(format!(
                    "`{name}` responds, and has a replica of {key}; don't count it as lost, or stop it"
                )));
            }
        }
        Ok(())
    }

    /// Returns the names of the other nodes that may have data.
    fn other_servers(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        // Add the voters of this node's open replicas, if they aren't connected. `peers.get` fails for those.
        let replicas = self.replicas.all();
        for members in replicas.iter().map(|replica| replica.members()) {
            for (_, voter) in members.voting() {
                let is_this_node = voter.disk == self.endpoint.identity.id();
                if !is_this_node && self.endpoint.peers.get(voter.disk).is_err() {
                    names.insert(voter.name.clone());
                }
            }
        }
        // Until this node has joined a cluster, also add all peers in the settings.
        if self.cluster_id().is_none() {
            names.extend(self.endpoint.settings.peers.keys().cloned());
        }
        // Add the connected peers, which include the remaining voters. A connected peer has its current name
        // here, whereas a replica may still know that voter by a former name.
        names.extend(self.endpoint.peers.all().iter().map(|peer| peer.member.name.clone()));
        names.remove(&self.endpoint.settings.node);
        names
    }

    /// Waits for the absent nodes to connect, and returns those that haven't within [`SILENCE_TIME`].
    async fn find_lost(&self) -> Vec<String> {
        // The time counts from when a connection last ended, or from this node's start if none has.
        let deadline = lock(&self.endpoint.peers.last_loss).unwrap_or(self.turns.started) + SILENCE_TIME;
        let mut silent = self.other_servers();
        loop {
            silent.retain(|name| self.endpoint.peers.named(name).is_none());
            if silent.is_empty() || Instant::now() >= deadline {
                return silent.into_iter().collect();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Divides the other nodes into the lost ones and the survivors. If the operator hasn't named the `lost`
    /// nodes, this waits to see which stay absent.
    async fn divide(&self, lost: Option<&[String]>) -> (Vec<String>, Survivors) {
        let lost = match lost {
            Some(named) => named.to_vec(),
            None => self.find_lost().await,
        };
        let mut survivors = self.other_servers();
        survivors.retain(|name| !lost.contains(name));
        assert!(!survivors.contains(&self.endpoint.settings.node), "a node never waits for its own reply");
        tracing::debug!(?lost, ?survivors, "divided the servers for a recovery");
        (lost, survivors)
    }

    /// Returns the groups that will exist once the list of pipelines is recovered.
    async fn surviving_groups(&self, survivors: &Survivors) -> io::Result<BTreeSet<Key>> {
        let list_copies = self.survey_group(&Key::REGISTRY, survivors).await?;
        let own_groups = BTreeSet::from_iter(self.undeleted_groups().await);
        // If the list has a leader, or nobody has it open, return only this node's groups.
        if list_copies.is_empty() || is_led_with_majority(&list_copies) {
            return Ok(own_groups);
        }
        // Otherwise combine the groups of this node and the survivors. Leave out each node whose copy of the
        // list is behind, because it may still have deleted pipelines. The list's own group, `Key::REGISTRY`,
        // survives even if this node is left out.
        let is_own_list_behind = is_list_behind(&list_copies, &self.endpoint.settings.node);
        let mut groups = if is_own_list_behind { BTreeSet::from([Key::REGISTRY]) } else { own_groups };
        for (name, reply) in self.ask_all(survivors, &Request::Groups).await? {
            if let Reply::Groups(theirs) = reply
                && !is_list_behind(&list_copies, &name)
            {
                groups.extend(theirs);
            }
        }
        Ok(groups)
    }

    /// Whether the survivor with this name is a member of a group. Also true if this node can't tell.
    fn may_have_replica(&self, key: &Key, name: &str) -> bool {
        let Ok(replica) = self.replica(key) else { return true };
        let Some(peer) = self.endpoint.peers.named(name) else { return true };
        // If this replica knows no members yet, anyone may be one.
        let members = replica.members().all;
        members.is_empty() || members.values().any(|member| member.is_same_server(&peer.member))
    }

    /// Tells this node and the survivors to open their replicas of a group, and returns the standings once
    /// they have had time for an election. Fails if, after `HEALING_TIME`, a replica is still closed or the
    /// elected one can't serve. If the group has a leader that serves, closed replicas don't matter.
    async fn open_all_replicas(&self, site: &Site, survivors: &Survivors) -> io::Result<Vec<Standing>> {
        let holders = self.request_opening(site, survivors).await?;
        let deadline = Instant::now() + HEALING_TIME;
        sleep(ELECTION_TIME).await;
        loop {
            let all = self.survey_group(&site.key, survivors).await?;
            let Some(obstacle) = self.describe_obstacle(&site.key, &all, &holders) else { return Ok(all) };
            if Instant::now() >= deadline {
                return Err(io::Error::other(format!("{obstacle}; follow its alerts, or count it as lost")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Tells this node and the survivors to open their replicas even if they must drop damaged parts, because
    /// a damaged replica may still have the most events. Returns the nodes whose replicas must open.
    async fn request_opening(&self, site: &Site, survivors: &Survivors) -> io::Result<Vec<String>> {
        // To "give up" is to drop the damaged parts. Allow that for this node's replica, and then tell the
        // survivors to allow it for theirs.
        site.let_give_up();
        let accepted = self.ask_all(survivors, &Request::GiveUp(site.key.clone())).await?;
        let mut holders: Vec<_> = accepted.into_iter().map(|(name, _)| name).collect();
        holders.push(self.endpoint.settings.node.clone());
        // Also wait for each survivor that may be a member of the group, even if it has refused the request.
        // A survivor refuses while it has no `Site` for the group, but its replica can still open later. The
        // replica may not have started yet, as after a disk error. Even a member that has lost its replica
        // opens an empty one, once the list of pipelines has a leader.
        holders.extend(survivors.iter().filter(|name| self.may_have_replica(&site.key, name)).cloned());
        Ok(holders)
    }

    /// Describes what keeps a group's recovery from going on: its elected leader can't serve, or one of the
    /// `holders` hasn't opened its replica. `holders` are the nodes that should have a replica. Returns
    /// `None` if neither is so, or if the group has a leader that serves.
    fn describe_obstacle(&self, key: &Key, all: &[Standing], holders: &[String]) -> Option<String> {
        if self.is_served(key, all) {
            return None;
        }
        if is_led(all)
            && let Some(leader) = all.iter().find(|it| it.is_leader)
        {
            return Some(format!("`{}` is elected for {key}, but can't serve", leader.member.name));
        }
        let is_open = |name: &str| all.iter().any(|it| it.member.name == name);
        let closed = holders.iter().find(|name| !is_open(name.as_str()))?;
        Some(format!("`{closed}` can't open its replica of {key}, or belongs to another cluster"))
    }

    /// Makes the best survivor begin a new history, waits until it leads, and returns which replica that is.
    /// Returns `None`, and begins no history, if the group has a leader or the survivors elect one.
    async fn recover_group(
        &self,
        site: &Site,
        lost: &[String],
        survivors: &Survivors,
    ) -> io::Result<Option<Recovered>> {
        let key = &site.key;
        if self.is_served(key, &self.survey_group(key, survivors).await?) {
            return Ok(None);
        }
        let all = self.open_all_replicas(site, survivors).await?;
        // Once their damaged replicas are open too, the survivors may have elected a leader. That leader
        // serves or is about to. Otherwise `open_all_replicas` would have failed.
        if is_led(&all) {
            return Ok(None);
        }
        self.check_lost(key, lost).await?;
        let best = self.continue_from_best(key, &all).await?;
        let name = &best.member.name;
        if !self.wait_for_new_leader(key, survivors, &all).await? {
            return Err(io::Error::other(format!(
                "`{name}` has the best replica of {key}, but can't continue it; find the cause in its \
                 log or its alerts, and repeat this"
            )));
        }
        Ok(Some(Recovered { name: key.name.clone(), node: name.clone(), next: best.end }))
    }

    /// Tells the best of `all` survivors to begin a new history, and returns its standing.
    async fn continue_from_best<'a>(&self, key: &Key, all: &'a [Standing]) -> io::Result<&'a Standing> {
        // This node's replica must be open. If another replica is the best, this one sends it the order.
        let this = self.replica(key)?;
        let best = best_survivor(all).expect("this replica is one");
        check_choice(key, all, best)?;
        tracing::debug!(group = key.name, node = best.member.name, end = best.end, "chose a survivor");
        // `resolve` orders a replica to reopen as the only voter of a new history. It doesn't wait for that.
        if best.replica == this.id {
            this.resolve(self).await?;
        } else {
            this.call(&*self.endpoint.peers.get(best.member.disk)?, Call::Resolve).await?;
        }
        Ok(best)
    }

    /// Returns whether, within `LEADING_TIMEOUT`, the group gets a leader whose generation is later than any
    /// in the standings from `before` the recovery.
    async fn wait_for_new_leader(
        &self,
        key: &Key,
        survivors: &Survivors,
        before: &[Standing],
    ) -> io::Result<bool> {
        let replaced_generation = before.iter().filter_map(Standing::generation).max();
        let deadline = Instant::now() + LEADING_TIMEOUT;
        loop {
            let open = self.survey_group(key, survivors).await?;
            if open.iter().any(|it| it.is_leader && it.generation() > replaced_generation) {
                return Ok(true);
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns which replica `recover` would choose for each group that has no serving leader. Changes
    /// nothing. `lost` has the same meaning as in `recover`.
    pub(crate) async fn plan_recovery(&self, lost: Option<&[String]>) -> io::Result<RecoveryPlan> {
        let (lost, survivors) = self.divide(lost).await;
        let mut plan = RecoveryPlan { lost, ..RecoveryPlan::default() };
        for key in self.surviving_groups(&survivors).await? {
            let all = self.survey_group(&key, &survivors).await?;
            if !self.is_served(&key, &all) {
                self.plan_group(&key, all, &mut plan).await?;
            }
        }
        Ok(plan)
    }

    /// Adds to the plan `all` open replicas of a group that has no serving leader, and marks the best one.
    async fn plan_group(&self, key: &Key, mut all: Vec<Standing>, plan: &mut RecoveryPlan) -> io::Result<()> {
        // If a leader has its majority, then it can't serve. Such a leader would have to give up its log
        // before it is replaced, so choose the best replica as if that log were gone already.
        disregard_leaders_log(&mut all);
        self.check_lost(key, &plan.lost).await?;
        let Some(best) = best_survivor(&all) else {
            // No replica is open. Without this flag, the plan would omit the group as if it had a leader.
            plan.has_closed = true;
            return Ok(());
        };
        // Skip `check_choice` in a migration from NATS, while the cluster has no id. Its errors tell the
        // operator to run `cluster resolve` for the pipeline, which needs that id. The cluster gets its id
        // only when the list of pipelines is recovered, and a failed plan would keep that recovery from
        // running.
        let must_recover_list_first = self.cluster_id().is_none() && is_migrating(&all);
        if !must_recover_list_first {
            check_choice(key, &all, best)?;
        }
        plan.survivors.extend(all.iter().map(|it| Survivor {
            name: key.name.clone(),
            node: it.member.name.clone(),
            next: it.end,
            is_chosen: it.replica == best.replica,
        }));
        Ok(())
    }

    /// Recovers each of this node's groups that survives, and returns those that needed a new history. If a
    /// group fails, the others still finish, and the first error is returned. `lost` has the nodes that the
    /// operator has named as lost. With `None`, the nodes that stay silent count as lost.
    pub(crate) async fn recover(&self, lost: Option<&[String]>) -> io::Result<Vec<Recovered>> {
        let (lost, survivors) = self.divide(lost).await;
        let groups = self.surviving_groups(&survivors).await?;
        let mut sites: Vec<_> = lock(&self.sites).values().filter_map(Weak::upgrade).collect();
        sites.retain(|site| groups.contains(&site.key));
        let mut results = Vec::new();
        // Recover the list of pipelines first if the cluster has no id yet, as in a migration from NATS. The
        // list's recovery gives the cluster an id, which each pipeline's new history must contain.
        if self.cluster_id().is_none()
            && let Some(index) = sites.iter().position(|site| site.key == Key::REGISTRY)
        {
            let list = sites.remove(index);
            results.push(self.recover_group(&list, &lost, &survivors).await);
        }
        results.extend(join_all(sites.iter().map(|site| self.recover_group(site, &lost, &survivors))).await);
        results.into_iter().filter_map(Result::transpose).collect()
    }
}
