//! Continues the groups that have lost their majority for good.
//!
//! A recovery begins by dividing the servers into lost ones and survivors. From then on, it fails if a
//! survivor is silent, because that one may have the most events. It also fails if a lost one turns out to
//! run, because that one may be acknowledging events.
//!
//! For each group, the survivors first open even their damaged replicas, and get time to elect a leader. Only
//! if they elect none does the [`best`] one begin a history. So repeating a recovery is harmless.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use disruptor_engine::{Sequence, lock};
use futures_util::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::node::Node;
use super::replica::{Following, Phase};
use crate::raft::decisions::founding::{best, check_best, comes_from_nats};
use crate::raft::decisions::heal::has_leader_with_majority;
use crate::raft::decisions::resolution::{Findings, Resolution};
use crate::raft::formats::message::{Reply, Request, Rpc, Standing};
use crate::raft::formats::types::Key;
use crate::raft::storage::replica_directory::HEALING_TIME;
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

/// Whether replicas lead in exactly one history.
fn is_led(all: &[Standing]) -> bool {
    all.iter().filter(|it| it.is_leader).map(|it| it.history).collect::<BTreeSet<_>>().len() == 1
}

fn is_led_with_majority(all: &[Standing]) -> bool {
    is_led(all) && has_leader_with_majority(all)
}

impl Node {
    /// Whether a group has a leader that accepts events, or is about to. Being elected isn't enough: one of
    /// its consumers may be damaged, while no other survivor has a current copy.
    fn is_served(&self, key: &Key, all: &[Standing]) -> bool {
        let knows_serving_leader = self.replica(key).is_ok_and(|own| {
            *own.phase.borrow() == Phase::Serving
                || matches!(&*own.following.borrow(), Following::Leader { view, .. } if view.is_serving)
        });
        is_led_with_majority(all)
            && (knows_serving_leader || all.iter().any(|it| it.is_leader && it.is_ready))
    }

    /// Decides what `cluster resolve` does on this node. Waits up to [`ELECTION_TIME`] for a promotion to be
    /// enough.
    pub(crate) async fn plan_resolution(&self, key: &Key) -> Resolution {
        let mut earlier = None;
        let mut initial_end = None;
        let deadline = Instant::now() + ELECTION_TIME;
        loop {
            let mut standings = self.endpoint.survey(key, None).await;
            if let Ok(own) = self.replica(key).map(|it| it.standing()) {
                initial_end.get_or_insert(own.end);
                standings.push(own);
            }
            let findings = Findings {
                own_name: &self.endpoint.settings.node,
                initial_end: initial_end.unwrap_or(0),
                standings: &standings,
                // This omits other peers in the settings, where a node may stay after it was removed.
                other_members: &self.other_members(),
                is_served: self.is_served(key, &standings),
            };
            let resolution = findings.resolution(earlier);
            if resolution == Resolution::Promote || Instant::now() >= deadline {
                return resolution;
            }
            earlier = Some(resolution);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Describes the problem if two connected nodes, which may include this one, have the same name.
    pub(super) fn describe_namesakes(&self) -> Option<String> {
        let mut names = BTreeSet::from([self.endpoint.settings.node.clone()]);
        let peers = self.endpoint.peers.all();
        let mut others = peers.iter().filter(|it| it.member.disk != self.endpoint.identity.id());
        let name = &others.find(|it| !names.insert(it.member.name.clone()))?.member.name;
        Some(format!(
            "two running servers are named `{name}`; restart one with another `--node`, or remove it"
        ))
    }

    /// Returns the names of the other nodes that vote or are connected.
    fn other_members(&self) -> BTreeSet<String> {
        let endpoint = &self.endpoint;
        let mut names: BTreeSet<_> = endpoint.peers.all().iter().map(|it| it.member.name.clone()).collect();
        for replica in self.replicas.all() {
            for (_, voter) in replica.members().voting() {
                // A replica may know a connected voter by a former name.
                if voter.disk != endpoint.identity.id()
                    && endpoint.peers.connected_by_disk(voter.disk).is_err()
                {
                    names.insert(voter.name.clone());
                }
            }
        }
        names.remove(&endpoint.settings.node);
        names
    }

    /// Adds the disconnected peers in the settings, because this node may have missed that they have joined.
    fn other_nodes(&self) -> BTreeSet<String> {
        let mut names = self.other_members();
        let settings = &self.endpoint.settings;
        for (name, address) in &settings.peers {
            if *name != settings.node && !self.endpoint.peers.connected.borrow().contains_key(address) {
                names.insert(name.clone());
            }
        }
        names
    }

    /// Waits for the other nodes to connect, and returns those that haven't within [`SILENCE_TIME`].
    async fn find_silent_nodes(&self) -> Vec<String> {
        let deadline =
            lock(&self.endpoint.peers.last_disconnect).unwrap_or(self.turns.started) + SILENCE_TIME;
        let mut silent = self.other_nodes();
        loop {
            silent.retain(|name| self.endpoint.peers.connected_by_name(name).is_none());
            if silent.is_empty() || Instant::now() >= deadline {
                return silent.into_iter().collect();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns what [`recover`](Self::recover) would do, and changes nothing.
    pub(crate) async fn plan_recovery(&self, lost: Option<&[String]>) -> io::Result<RecoveryPlan> {
        Recovery::new(self, lost).await?.plan().await
    }

    /// Returns the groups that had to begin a history. If one fails, the others still finish. Without `lost`,
    /// the nodes that stay silent count as lost.
    pub(crate) async fn recover(&self, lost: Option<&[String]>) -> io::Result<Vec<Recovered>> {
        let recovery = Recovery::new(self, lost).await?;
        let mut groups = recovery.surviving_groups().await?;
        groups.retain(|key| self.replica_directory(key).is_ok());
        let mut results = Vec::new();
        // The list's recovery gives the cluster its id, which each pipeline's history must contain.
        if self.cluster_id().is_none() && groups.remove(&Key::LIST) {
            results.push(recovery.recover(&Key::LIST).await);
        }
        results.extend(join_all(groups.iter().map(|key| recovery.recover(key))).await);
        results.into_iter().filter_map(Result::transpose).collect()
    }
}

struct Recovery<'a> {
    node: &'a Node,
    own_name: &'a String,
    lost: Vec<String>,
    /// The other nodes that aren't lost.
    survivors: BTreeSet<String>,
}

impl<'a> Recovery<'a> {
    async fn new(node: &'a Node, lost: Option<&[String]>) -> io::Result<Self> {
        let lost = match lost {
            Some(named) => named.to_vec(),
            None => node.find_silent_nodes().await,
        };
        // Each name is asked once, so the events of a namesake would be overlooked.
        if let Some(namesakes) = node.describe_namesakes() {
            return Err(io::Error::other(namesakes));
        }
        let mut survivors = node.other_nodes();
        survivors.retain(|name| !lost.contains(name));
        Ok(Self { node, own_name: &node.endpoint.settings.node, lost, survivors })
    }

    /// Returns a node's reply, or `None` if it refuses. Fails if it doesn't respond.
    async fn ask(&self, name: &str, request: &Request) -> io::Result<Option<Reply>> {
        if let Some(peer) = self.node.endpoint.peers.connected_by_name(name)
            && let Ok(Ok(reply)) = timeout(REPLY_TIMEOUT, peer.link.call(request).raw()).await
        {
            return Ok(decode_reply(&reply).ok());
        }
        Err(io::Error::other(format!(
            "`{name}` doesn't respond, and may have the most events; repeat this once it responds, or count it \
             as lost"
        )))
    }

    /// Returns each survivor's name and reply, except for refusals.
    async fn ask_all(&self, request: &Request) -> io::Result<Vec<(&String, Reply)>> {
        let replies = try_join_all(self.survivors.iter().map(|name| self.ask(name, request))).await?;
        Ok(self.survivors.iter().zip(replies).filter_map(|(name, reply)| Some((name, reply?))).collect())
    }

    /// Returns the standings of the open replicas on these nodes, and on this one. Those of another cluster
    /// are left out.
    async fn survey_on(&self, key: &Key, names: &BTreeSet<String>) -> io::Result<Vec<Standing>> {
        let request = Request::Group(key.clone(), None, Rpc::Survey { is_first: false });
        let replies = try_join_all(names.iter().map(|name| self.ask(name, &request))).await?;
        let own = self.node.replica(key).ok().map(|it| it.standing());
        let history = own.as_ref().and_then(|it| it.history);
        let mut all = Vec::from_iter(own);
        for reply in replies {
            if let Some(Reply::Standing(other)) = reply
                && other.history.zip(history).is_none_or(|(theirs, ours)| theirs.cluster == ours.cluster)
            {
                all.push(*other);
            }
        }
        Ok(all)
    }

    async fn survey(&self, key: &Key) -> io::Result<Vec<Standing>> {
        self.survey_on(key, &self.survivors).await
    }

    /// Surveys the group until `is_done` or the deadline, and returns the last standings.
    async fn survey_until(
        &self,
        key: &Key,
        deadline: Instant,
        is_done: impl Fn(&[Standing]) -> bool,
    ) -> io::Result<Vec<Standing>> {
        loop {
            let all = self.survey(key).await?;
            if is_done(&all) || Instant::now() >= deadline {
                return Ok(all);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the groups that will exist once the list of pipelines is recovered.
    async fn surviving_groups(&self) -> io::Result<BTreeSet<Key>> {
        let lists = self.survey(&Key::LIST).await?;
        let own = self.node.undeleted_groups().await;
        if lists.is_empty() || is_led_with_majority(&lists) {
            return Ok(own.into_iter().collect());
        }
        let mut replies = self.ask_all(&Request::Groups).await?;
        replies.push((self.own_name, Reply::Groups(own)));
        let mut groups = BTreeSet::from([Key::LIST]);
        let latest = lists.iter().map(|it| it.committed).max();
        for (name, reply) in replies {
            // A node whose list is behind may still have deleted pipelines.
            if let Reply::Groups(theirs) = reply
                && !lists.iter().any(|it| it.member.name == *name && Some(it.committed) < latest)
            {
                groups.extend(theirs);
            }
        }
        Ok(groups)
    }

    /// Returns the nodes on which this node's copy of the list places a pipeline, unless it is on all.
    fn servers_of(&self, key: &Key) -> Option<BTreeSet<String>> {
        Some(self.node.list.copy().list.get(&key.name)?.servers.clone()).filter(|it| !it.is_empty())
    }

    /// Returns a node that isn't among `all`, although it is this one, is one of `holders`, or may be a
    /// member. Its replica can still open: it may not have started yet, or start empty once the list has a
    /// leader.
    fn find_closed(&self, key: &Key, all: &[Standing], holders: &[&String]) -> Option<&String> {
        let members = self.node.replica(key).map(|it| it.members().all).unwrap_or_default();
        let servers = self.servers_of(key);
        let may_be_member = |name: &str| {
            let peer = self.node.endpoint.peers.connected_by_name(name);
            members.is_empty() && servers.as_ref().is_none_or(|it| it.contains(name))
                || peer.is_none_or(|peer| members.values().any(|it| it.is_same_server(&peer.member)))
        };
        let awaited = self.survivors.iter().filter(|name| holders.contains(name) || may_be_member(name));
        awaited.chain([self.own_name]).find(|name| all.iter().all(|it| it.member.name != **name))
    }

    /// Returns the best of `all`. Fails if the choice is unclear, or if a lost node has a replica after all.
    async fn choose<'s>(&self, key: &Key, all: &'s [Standing]) -> io::Result<Option<&'s Standing>> {
        for name in &self.lost {
            // This node has no connection to itself, but every survey includes it.
            let asked = [name.clone()].into_iter().filter(|name| name != self.own_name).collect();
            let found = self.survey_on(key, &asked).await.unwrap_or_default();
            if found.iter().any(|it| it.member.name == *name && it.history.is_some()) {
                return Err(io::Error::other(format!(
                    "`{name}` responds, and has a replica of {key}; don't count it as lost, or stop it"
                )));
            }
        }
        let best = best(key, all);
        // A cluster from NATS gets its id when its list is recovered, and the check's advice needs that id.
        if let Some(best) = best
            && (self.node.cluster_id().is_some() || !comes_from_nats(all))
        {
            check_best(key, all, best, usize::MAX).map_err(io::Error::other)?;
        }
        Ok(best)
    }

    /// Has the survivors open their replicas, even without their damaged parts, and returns the standings
    /// once they have had time for an election.
    async fn open_all(&self, key: &Key) -> io::Result<Vec<Standing>> {
        self.node.replica_directory(key)?.allow_dropping_damage();
        self.node.allow_elections();
        let accepted = self.ask_all(&Request::GiveUp(key.clone())).await?;
        let holders: Vec<_> = accepted.into_iter().map(|(name, _)| name).collect();
        let obstacle = |all: &[Standing]| {
            if self.node.is_served(key, all) {
                None
            } else if let Some(leader) = all.iter().find(|it| it.is_leader && is_led(all)) {
                Some(format!("`{}` is elected for {key}, but can't serve", leader.member.name))
            } else {
                let closed = self.find_closed(key, all, &holders)?;
                Some(format!("`{closed}` can't open its replica of {key}, or belongs to another cluster"))
            }
        };
        let deadline = Instant::now() + HEALING_TIME;
        sleep(ELECTION_TIME).await;
        let all = self.survey_until(key, deadline, |all| obstacle(all).is_none()).await?;
        match obstacle(&all) {
            Some(obstacle) => {
                Err(io::Error::other(format!("{obstacle}; follow its alerts, or count it as lost")))
            }
            None => Ok(all),
        }
    }

    /// Has the best replica begin a history, unless the group has a leader or the survivors elect one.
    async fn recover(&self, key: &Key) -> io::Result<Option<Recovered>> {
        if self.node.is_served(key, &self.survey(key).await?) {
            return Ok(None);
        }
        let all = self.open_all(key).await?;
        if is_led(&all) {
            return Ok(None);
        }
        let own = self.node.replica(key)?;
        let best = self.choose(key, &all).await?.expect("this replica is one");
        let would_move_site = *key == Key::LIST
            && best.replica != own.id
            && !self.node.endpoint.is_at_own_site(best.member.disk)
            && !self.node.is_remote_standby();
        if best.replica == own.id {
            own.resolve(self.node).await?;
        } else {
            own.call(&*self.node.endpoint.peers.connected_by_disk(best.member.disk)?, Rpc::Resolve).await?;
        }
        let replaced = all.iter().filter_map(Standing::generation).max();
        let has_begun = |now: &[Standing]| now.iter().any(|it| it.is_leader && it.generation() > replaced);
        let node = best.member.name.clone();
        if !has_begun(&self.survey_until(key, Instant::now() + LEADING_TIMEOUT, has_begun).await?) {
            return Err(io::Error::other(format!(
                "`{node}` has the best replica of {key}, but can't continue it; find the cause in its log or \
                 its alerts, and repeat this"
            )));
        }
        if would_move_site {
            drop(own);
            self.take_list_back(replaced).await?;
        }
        Ok(Some(Recovered { name: key.name.clone(), node, next: best.end }))
    }

    /// The voters are at the site of the list's leader. So if a remote standby had the best list, this node
    /// copies that, and begins a further history. `replaced` is the generation before the recovery.
    async fn take_list_back(&self, replaced: Option<u64>) -> io::Result<()> {
        let own = |all: &[Standing]| all.iter().find(|it| it.member.name == *self.own_name).cloned();
        let has_copied = |all: &[Standing]| {
            let leader = all.iter().find(|it| it.is_leader && it.generation() > replaced);
            own(all)
                .zip(leader)
                .is_some_and(|(own, leader)| own.history == leader.history && own.end >= leader.end)
        };
        let leads = |all: &[Standing]| is_led(all) && own(all).is_some_and(|it| it.is_leader);
        let deadline = Instant::now() + 2 * LEADING_TIMEOUT;
        if has_copied(&self.survey_until(&Key::LIST, deadline, has_copied).await?) {
            self.node.replica(&Key::LIST)?.resolve(self.node).await?;
            if leads(&self.survey_until(&Key::LIST, deadline, leads).await?) {
                return Ok(());
            }
        }
        Err(io::Error::other(
            "a remote standby had the best list of pipelines, and this server can't take that over, so the other \
             site votes now; see `disruptor cluster members`",
        ))
    }

    async fn plan(&self) -> io::Result<RecoveryPlan> {
        let mut plan = RecoveryPlan { lost: self.lost.clone(), ..RecoveryPlan::default() };
        // A leader that has lost its majority closes its replica for a moment. All groups share one deadline,
        // so that many damaged replicas don't add up to a long wait.
        let deadline = Instant::now() + ELECTION_TIME;
        for key in &self.surviving_groups().await? {
            if self.node.replica_directory(key).is_err()
                && self.servers_of(key).is_some_and(|it| !it.contains(self.own_name))
            {
                // Its own servers plan its recovery.
                continue;
            }
            let is_complete = |all: &[Standing]| self.find_closed(key, all, &[]).is_none();
            let is_served = |all: &[Standing]| self.node.is_served(key, all);
            let mut all = self.survey_until(key, deadline, |all| is_served(all) || is_complete(all)).await?;
            if is_served(&all) {
                continue;
            }
            plan.has_closed |= !is_complete(&all);
            // A leader that can't serve will give up its log before it is replaced.
            if is_led_with_majority(&all) {
                all.iter_mut().filter(|it| it.is_leader).for_each(|leader| leader.last = None);
            }
            let chosen = self.choose(key, &all).await?.map(|it| it.replica);
            plan.survivors.extend(all.iter().map(|it| Survivor {
                name: key.name.clone(),
                node: it.member.name.clone(),
                next: it.end,
                is_chosen: chosen == Some(it.replica),
            }));
        }
        Ok(plan)
    }
}
