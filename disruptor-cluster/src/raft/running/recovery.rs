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
use super::replica::{Following, Phase, Replica};
use crate::raft::decisions::recovery::{
    best_survivor, comes_from_nats, is_led, is_led_with_majority, longer_of_unknown_generation,
};
use crate::raft::decisions::resolution::{Findings, Resolution};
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
    /// Whether a replica is missing from `survivors` because it isn't open. A recovery tries to open such a
    /// replica, and may then choose it.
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
        follows_one || *self.phase.borrow() == Phase::Serving
    }
}

/// Fails if continuing from the `best` survivor may drop acknowledged events that another survivor has.
fn check_choice_is_safe(key: &Key, standings: &[Standing], best: &Standing) -> io::Result<()> {
    // The list of pipelines needs no check, because the servers add their missing pipelines to it again.
    if *key == Key::REGISTRY {
        return Ok(());
    }
    // All events come from NATS. If another replica may have events that
    // were acknowledged there, and that `best` lacks, the operator must choose.
    if comes_from_nats(standings) && standings.iter().any(|it| it.may_exceed_on_nats(best)) {
        return Err(undecidable(key));
    }
    // A replica that has lost its checkpoint may not know which earlier recoveries it has been through. If it
    // has more events than `best`, the extra ones may be acknowledged events, or events that such a recovery
    // has dropped. Only the operator can tell.
    let Some(longer) = longer_of_unknown_generation(standings, best) else { return Ok(()) };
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

/// If the group has a leader with a majority, erases that leader's last log entry from its report in
/// `standings`. `best_survivor` then ranks the leader like a replica without a log.
fn disregard_leaders_log(standings: &mut [Standing]) {
    if is_led_with_majority(standings) {
        for leader in standings.iter_mut().filter(|it| it.is_leader) {
            leader.last = None;
        }
    }
}

/// The names of the other nodes that take part in a recovery.
type Survivors = BTreeSet<String>;

impl Node {
    /// Whether a group has a leader that accepts events, or is about to. `standings` are the reports of the
    /// group's open replicas.
    fn is_served(&self, key: &Key, standings: &[Standing]) -> bool {
        // Being elected isn't enough. For example, one of the leader's consumers may be damaged, while no
        // other survivor has a current copy. `is_ready` means that the replica could accept events now.
        let is_leader_ready = standings.iter().any(|it| it.is_leader && it.is_ready);
        let knows_serving_leader = self.replica(key).is_ok_and(|it| it.knows_serving_leader());
        is_led_with_majority(standings) && (is_leader_ready || knows_serving_leader)
    }

    /// Decides what `cluster resolve` does on this node. Waits up to [`ELECTION_TIME`] for a promotion to be
    /// enough.
    pub(crate) async fn plan_resolution(&self, key: &Key) -> Resolution {
        let mut earlier = None;
        let mut initial_end = None;
        let deadline = Instant::now() + ELECTION_TIME;
        loop {
            let is_first = false;
            let mut standings = self.endpoint.survey(key, None, is_first).await;
            if let Ok(own) = self.replica(key) {
                let own = own.standing();
                initial_end.get_or_insert(own.end);
                standings.push(own);
            }
            let findings = Findings {
                own_name: &self.endpoint.settings.node,
                initial_end: initial_end.unwrap_or(0),
                standings: &standings,
                // This omits other peers in the settings, where a node may stay after it was removed.
                other_members: &self.other_member_names(),
                is_served: self.is_served(key, &standings),
            };
            let resolution = findings.resolution(earlier);
            if resolution == Resolution::Promote || Instant::now() >= deadline {
                tracing::debug!(%key, ?resolution, "planned a resolution");
                return resolution;
            }
            earlier = Some(resolution);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Describes the problem if two connected nodes, which may include this one, have the same name.
    pub(super) fn describe_namesakes(&self) -> Option<String> {
        let mut names = BTreeSet::from([self.endpoint.settings.node.clone()]);
        for peer in self.endpoint.peers.all() {
            let name = &peer.member.name;
            let is_this_node = peer.member.disk == self.endpoint.identity.id();
            if !is_this_node && !names.insert(name.clone()) {
                return Some(format!(
                    "two running servers are named `{name}`; restart one with another `--node`, or remove it"
                ));
            }
        }
        None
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
        let peer = self.endpoint.peers.connected_by_name(name).ok_or_else(silent)?;
        let Ok(Ok(reply)) = timeout(REPLY_TIMEOUT, peer.link.call(request).raw()).await else {
            return Err(silent());
        };
        // `decode_reply` fails for a refusal, and for a reply that this version doesn't know.
        Ok(decode_reply(&reply).ok().map(|reply| (name.to_owned(), reply)))
    }

    /// Asks each open replica of a group for its report (`Standing`), on the survivors and on this node.
    /// Replicas of another cluster are left out.
    async fn survey_group(&self, key: &Key, survivors: &Survivors) -> io::Result<Vec<Standing>> {
        // A history identifies a Raft log. The request needs none, because a replica of any log answers it.
        let history = None;
        let request = Request::Group(key.clone(), history, Call::Survey { is_first: false });
        let mut standings = Vec::new();
        for (_, reply) in self.ask_all(survivors, &request).await? {
            if let Reply::Standing(standing) = reply {
                standings.push(*standing);
            }
        }
        if let Ok(replica) = self.replica(key) {
            let own = replica.standing();
            standings.retain(|it| match (it.history, own.history) {
                (Some(theirs), Some(ours)) => theirs.cluster == ours.cluster,
                // Without both histories, the clusters can't be compared.
                _ => true,
            });
            standings.push(own);
        }
        Ok(standings)
    }

    /// Fails if a node that counts as lost responds, and has a replica of the group. Such a node may be
    /// acknowledging events.
    async fn fail_if_lost_node_responds(&self, key: &Key, lost: &[String]) -> io::Result<()> {
        for name in lost {
            // This node has no connection to itself, but every survey includes its replica.
            let is_this_node = *name == self.endpoint.settings.node;
            let asked = if is_this_node { Survivors::new() } else { Survivors::from([name.clone()]) };
            // An error only means that the node doesn't respond.
            let found = self.survey_group(key, &asked).await.unwrap_or_default();
            // `found` may include this node's replica, so compare the name. `history` is `None` if the
            // replica hasn't joined the group.
            if found.iter().any(|it| it.member.name == *name && it.history.is_some()) {
                return Err(io::Error::other(format!(
                    "`{name}` responds, and has a replica of {key}; don't count it as lost, or stop it"
                )));
            }
        }
        Ok(())
    }

    /// Returns the names of the other nodes that may have data.
    fn other_node_names(&self) -> BTreeSet<String> {
        let mut names = self.other_member_names();
        // Add the disconnected peers in the settings, because this node's replicas may have missed that one
        // has joined.
        for (name, address) in &self.endpoint.settings.peers {
            if !self.endpoint.peers.connected.borrow().contains_key(address) {
                names.insert(name.clone());
            }
        }
        names.remove(&self.endpoint.settings.node);
        names
    }

    /// Returns the names of the other nodes that vote or are connected.
    fn other_member_names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        // Add the disconnected voters that this node's open replicas know of. Skip the connected voters,
        // because a replica may know them by a former name.
        let replicas = self.replicas.all();
        for members in replicas.iter().map(|replica| replica.members()) {
            for (_, voter) in members.voting() {
                let is_this_node = voter.disk == self.endpoint.identity.id();
                let is_disconnected =
                    !is_this_node && self.endpoint.peers.connected_by_disk(voter.disk).is_err();
                if is_disconnected {
                    names.insert(voter.name.clone());
                }
            }
        }
        // Add the connected peers, under their current names.
        names.extend(self.endpoint.peers.all().iter().map(|peer| peer.member.name.clone()));
        names.remove(&self.endpoint.settings.node);
        names
    }

    /// Waits for the other nodes to connect, and returns those that haven't within [`SILENCE_TIME`].
    async fn find_silent_nodes(&self) -> Vec<String> {
        let silent_since = lock(&self.endpoint.peers.last_disconnect).unwrap_or(self.turns.started);
        let deadline = silent_since + SILENCE_TIME;
        let mut silent = self.other_node_names();
        loop {
            silent.retain(|name| self.endpoint.peers.connected_by_name(name).is_none());
            if silent.is_empty() || Instant::now() >= deadline {
                return silent.into_iter().collect();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Divides the other nodes into the lost ones and the survivors. If the operator hasn't named the lost
    /// nodes, this waits to see which stay silent.
    async fn lost_and_survivors(
        &self,
        named_lost: Option<&[String]>,
    ) -> io::Result<(Vec<String>, Survivors)> {
        let lost = match named_lost {
            Some(named) => named.to_vec(),
            None => self.find_silent_nodes().await,
        };
        // A recovery asks each name only once. If two nodes had the same name, it would overlook the events
        // of one of them.
        if let Some(namesakes) = self.describe_namesakes() {
            return Err(io::Error::other(namesakes));
        }
        let mut survivors = self.other_node_names();
        survivors.retain(|name| !lost.contains(name));
        assert!(!survivors.contains(&self.endpoint.settings.node), "a node never waits for its own reply");
        tracing::debug!(?lost, ?survivors, "divided the servers for a recovery");
        Ok((lost, survivors))
    }

    /// Returns the Raft groups that will exist once the list of pipelines is recovered. Each pipeline has a
    /// group, and so has the list itself (`Key::REGISTRY`).
    async fn surviving_groups(&self, survivors: &Survivors) -> io::Result<BTreeSet<Key>> {
        let list_standings = self.survey_group(&Key::REGISTRY, survivors).await?;
        let own_groups = BTreeSet::from_iter(self.undeleted_groups().await);
        // If the list has a leader, it needs no recovery. If nobody has it open, the nodes' lists can't be
        // compared. In both cases, go by this node's groups.
        if list_standings.is_empty() || is_led_with_majority(&list_standings) {
            return Ok(own_groups);
        }
        // Otherwise combine the groups of this node and the survivors. Leave out each node whose list is
        // behind, because it may still have deleted pipelines.
        let is_own_list_behind = is_list_behind(&list_standings, &self.endpoint.settings.node);
        // The list's own group survives even if this node is left out.
        let mut groups = if is_own_list_behind { BTreeSet::from([Key::REGISTRY]) } else { own_groups };
        for (name, reply) in self.ask_all(survivors, &Request::Groups).await? {
            if let Reply::Groups(theirs) = reply
                && !is_list_behind(&list_standings, &name)
            {
                groups.extend(theirs);
            }
        }
        Ok(groups)
    }

    /// Whether the survivor with this name is a member of a group. Also true if this node can't tell.
    fn may_have_replica(&self, key: &Key, name: &str) -> bool {
        let Ok(replica) = self.replica(key) else { return true };
        let Some(peer) = self.endpoint.peers.connected_by_name(name) else { return true };
        // If this replica knows no members yet, anyone may be one.
        let members = replica.members().all;
        members.is_empty() || members.values().any(|member| member.is_same_server(&peer.member))
    }

    /// Tells this node and the survivors to open their replicas of a group. Returns the replicas' reports
    /// once they have had time for an election.
    ///
    /// Fails if `describe_obstacle` still finds an obstacle after `HEALING_TIME`, such as a closed replica,
    /// or an elected leader that can't accept events.
    async fn open_all_replicas(&self, site: &Site, survivors: &Survivors) -> io::Result<Vec<Standing>> {
        let awaited_nodes = self.request_opening(site, survivors).await?;
        let deadline = Instant::now() + HEALING_TIME;
        sleep(ELECTION_TIME).await;
        loop {
            let standings = self.survey_group(&site.key, survivors).await?;
            let Some(obstacle) = self.describe_obstacle(&site.key, &standings, &awaited_nodes) else {
                return Ok(standings);
            };
            if Instant::now() >= deadline {
                return Err(io::Error::other(format!("{obstacle}; follow its alerts, or count it as lost")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Tells this node and the survivors to open their replicas, even damaged ones. Returns the names of the
    /// nodes whose replicas the recovery must wait for.
    async fn request_opening(&self, site: &Site, survivors: &Survivors) -> io::Result<Vec<String>> {
        // A damaged replica may still have the most events, so let it open without its damaged parts.
        site.allow_dropping_damage();
        // `GiveUp` allows the same on each survivor.
        let accepted = self.ask_all(survivors, &Request::GiveUp(site.key.clone())).await?;
        let mut awaited_nodes: Vec<_> = accepted.into_iter().map(|(name, _)| name).collect();
        awaited_nodes.push(self.endpoint.settings.node.clone());
        // A survivor that doesn't run the group refuses the request. If it may be a member, wait for it
        // anyway, because its replica can still open later:
        // - The replica may not have started yet, as after a disk error.
        // - A member that has lost its replica opens an empty one, once the list of pipelines has a leader.
        let possible_members = survivors.iter().filter(|name| self.may_have_replica(&site.key, name));
        awaited_nodes.extend(possible_members.cloned());
        Ok(awaited_nodes)
    }

    /// Describes what keeps a group's recovery from going on: its elected leader can't serve, or one of the
    /// `awaited_nodes` hasn't opened its replica. Returns `None` if neither is so, or if the group has a
    /// leader that serves.
    fn describe_obstacle(
        &self,
        key: &Key,
        open_replicas: &[Standing],
        awaited_nodes: &[String],
    ) -> Option<String> {
        if self.is_served(key, open_replicas) {
            return None;
        }
        if is_led(open_replicas)
            && let Some(leader) = open_replicas.iter().find(|it| it.is_leader)
        {
            return Some(format!("`{}` is elected for {key}, but can't serve", leader.member.name));
        }
        let is_open = |name: &str| open_replicas.iter().any(|it| it.member.name == name);
        let closed = awaited_nodes.iter().find(|name| !is_open(name.as_str()))?;
        Some(format!("`{closed}` can't open its replica of {key}, or belongs to another cluster"))
    }

    /// Makes the surviving replica that has lost the least begin a new history (Raft log), and waits until it
    /// leads. Returns `None`, and begins no history, if the group has a leader or the survivors elect one.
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
        let standings = self.open_all_replicas(site, survivors).await?;
        // Once their damaged replicas are open too, the survivors may have elected a leader. Any leader will
        // do here, because `open_all_replicas` fails if the elected leader can't serve.
        if is_led(&standings) {
            return Ok(None);
        }
        self.fail_if_lost_node_responds(key, lost).await?;
        let best = self.continue_from_best(key, &standings).await?;
        let name = &best.member.name;
        if !self.wait_for_new_leader(key, survivors, &standings).await? {
            return Err(io::Error::other(format!(
                "`{name}` has the best replica of {key}, but can't continue it; find the cause in its \
                 log or its alerts, and repeat this"
            )));
        }
        Ok(Some(Recovered { name: key.name.clone(), node: name.clone(), next: best.end }))
    }

    /// Chooses the replica that has lost the least, and tells it to begin a new history (Raft log).
    /// `standings` has a report from each open replica. Returns the chosen replica's report.
    async fn continue_from_best<'a>(&self, key: &Key, standings: &'a [Standing]) -> io::Result<&'a Standing> {
        // This node's replica must be open even if it isn't the best, because it sends the call below.
        let own = self.replica(key)?;
        let best = best_survivor(standings).expect("this replica is one");
        check_choice_is_safe(key, standings, best)?;
        tracing::debug!(group = key.name, node = best.member.name, end = best.end, "chose a survivor");
        // To "resolve" is to reopen the replica as the sole voter. Neither branch waits for the reopening.
        if best.replica == own.id {
            own.resolve(self).await?;
        } else {
            own.call(&*self.endpoint.peers.connected_by_disk(best.member.disk)?, Call::Resolve).await?;
        }
        Ok(best)
    }

    /// Waits up to `LEADING_TIMEOUT` for the leader that a recovery creates, and returns whether it has
    /// appeared. `before` has the replicas' reports from before the recovery.
    async fn wait_for_new_leader(
        &self,
        key: &Key,
        survivors: &Survivors,
        before: &[Standing],
    ) -> io::Result<bool> {
        // Each recovery raises the generation, so the new leader's is above all those in `before`.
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
    /// nothing. Without `named_lost`, the nodes that stay silent count as lost.
    pub(crate) async fn plan_recovery(&self, named_lost: Option<&[String]>) -> io::Result<RecoveryPlan> {
        let (lost, survivors) = self.lost_and_survivors(named_lost).await?;
        let mut plan = RecoveryPlan { lost, ..RecoveryPlan::default() };
        // A leader that has lost its majority closes its replica for a moment. All groups share one deadline,
        // so that many damaged replicas don't add up to a long wait.
        let deadline = Instant::now() + ELECTION_TIME;
        for key in self.surviving_groups(&survivors).await? {
            let mut standings = self.survey_group(&key, &survivors).await?;
            while !self.is_served(&key, &standings)
                && self.lacks_report(&key, &survivors, &standings)
                && Instant::now() < deadline
            {
                sleep(POLL_INTERVAL).await;
                standings = self.survey_group(&key, &survivors).await?;
            }
            if !self.is_served(&key, &standings) {
                plan.has_closed |= self.lacks_report(&key, &survivors, &standings);
                self.plan_group(&key, standings, &mut plan).await?;
            }
        }
        Ok(plan)
    }

    /// Whether this node or a survivor may have a replica of the group that `standings` doesn't include.
    fn lacks_report(&self, key: &Key, survivors: &Survivors, standings: &[Standing]) -> bool {
        let is_missing = |name: &str| standings.iter().all(|it| it.member.name != name);
        is_missing(&self.endpoint.settings.node)
            || survivors.iter().any(|name| is_missing(name) && self.may_have_replica(key, name))
    }

    /// Adds to the plan the open replicas of a group that has no serving leader, and marks the best one.
    async fn plan_group(
        &self,
        key: &Key,
        mut standings: Vec<Standing>,
        plan: &mut RecoveryPlan,
    ) -> io::Result<()> {
        // The group may still have an elected leader with a majority, which is unable to serve. That leader
        // must give up its log before a recovery can replace it. So choose the best replica as if the
        // leader's log were gone already.
        disregard_leaders_log(&mut standings);
        self.fail_if_lost_node_responds(key, &plan.lost).await?;
        let Some(best) = best_survivor(&standings) else { return Ok(()) };
        // A cluster that comes from NATS has no id until the list of pipelines is recovered. If the
        // check failed before then, it would prevent that recovery. Its error might also advise `cluster
        // resolve`, which needs the id. So skip the check until then.
        let must_recover_list_first = self.cluster_id().is_none() && comes_from_nats(&standings);
        if !must_recover_list_first {
            check_choice_is_safe(key, &standings, best)?;
        }
        plan.survivors.extend(standings.iter().map(|it| Survivor {
            name: key.name.clone(),
            node: it.member.name.clone(),
            next: it.end,
            is_chosen: it.replica == best.replica,
        }));
        Ok(())
    }

    /// Recovers this node's groups, apart from those of deleted pipelines. Returns the groups that had to
    /// begin a new history (Raft log).
    ///
    /// `named_lost` has the lost nodes. If it is `None`, the nodes that stay silent count as lost. If a group
    /// fails, the others still finish, and the first error is returned.
    pub(crate) async fn recover(&self, named_lost: Option<&[String]>) -> io::Result<Vec<Recovered>> {
        let (lost, survivors) = self.lost_and_survivors(named_lost).await?;
        let groups = self.surviving_groups(&survivors).await?;
        let mut sites: Vec<_> = lock(&self.sites).values().filter_map(Weak::upgrade).collect();
        sites.retain(|site| groups.contains(&site.key));
        let mut results = Vec::new();
        // Recover the list of pipelines first if the cluster has no id yet, as when it comes from NATS. The
        // list's recovery gives the cluster an id, which each pipeline's new history must contain.
        if self.cluster_id().is_none()
            && let Some(index) = sites.iter().position(|site| site.key == Key::REGISTRY)
        {
            let list = sites.remove(index);
            results.push(self.recover_group(&list, &lost, &survivors).await);
        }
        results.extend(join_all(sites.iter().map(|site| self.recover_group(site, &lost, &survivors))).await);
        let mut recovered_groups = Vec::new();
        for result in results {
            if let Some(recovered) = result? {
                recovered_groups.push(recovered);
            }
        }
        Ok(recovered_groups)
    }
}
