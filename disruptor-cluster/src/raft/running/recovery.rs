//! After a majority is lost, or a disk was copied.
//!
//! A recovery begins by dividing the servers into lost ones and survivors. From then on, it fails if a survivor is
//! silent, because that one may have the most events.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use disruptor_engine::Sequence;
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, timeout};

use super::node::Node;
use super::replica::{Following, Order, Replica};
use crate::lock::lock;
use crate::raft::formats::message::{Call, Past, Reply, Request, Standing};
use crate::raft::formats::types::{History, Key};
use crate::raft::storage::store::{Repair, Site};
use crate::raft::transport::link::{decode_reply, lost};

/// How long the other nodes get to elect a leader without this one, before it acts.
const ELECTION_TIME: Duration = Duration::from_secs(2);

/// How long a recovery waits for damaged replicas to open.
const HEALING_TIME: Duration = Duration::from_secs(10);

/// Unless the operator names the lost servers, they are those that have been silent for this long.
const SILENCE_TIME: Duration = Duration::from_secs(10);

/// How long a survivor has for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the chosen replica has to begin its history.
const LEADING_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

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

impl Standing {
    /// Returns the history of the replica's log, or else that of its events.
    fn lineage(&self) -> Option<History> {
        self.history.or(self.past.history())
    }
}

/// Returns the replica that has lost the least. A later log beats a longer one, as in an election. But a
/// replica without a log may have more committed events than any log.
fn best_survivor(all: &[Standing]) -> Option<&Standing> {
    let generation = all.iter().map(|it| it.lineage().map(|it| it.generation)).max()?;
    let latest = || all.iter().filter(|it| it.lineage().map(|it| it.generation) == generation);
    let committed = latest().map(|it| it.committed).max()?;
    latest().max_by_key(|it| (it.end >= committed, it.last, it.past, it.end, it.history.is_some()))
}

impl Replica {
    fn knows_serving_leader(&self) -> bool {
        let follows_one =
            matches!(&*self.following.borrow(), Following::Leader { view, .. } if view.is_serving);
        follows_one || *self.is_serving.borrow() == Some(true)
    }

    /// Makes this replica the only voter of a history that replaces all others.
    pub(crate) async fn resolve(&self) -> io::Result<()> {
        *lock(&self.node.identity.has_lost_peers) = true;
        let mut all = self.survey(false).await;
        let own = self.standing();
        let cluster = match self.key == Key::REGISTRY {
            true => own.lineage().map_or_else(|| fastrand::u64(..), |it| it.cluster),
            false => self.node.cluster_id().or(own.lineage().map(|it| it.cluster)).ok_or_else(lost)?,
        };
        all.push(own);
        let generation =
            all.iter().filter_map(Standing::lineage).map(|it| it.generation + 1).max().unwrap_or(1);
        let term = all
            .iter()
            .map(|it| if let Past::Nats(rank) = it.past { rank.epoch } else { 0 }.max(it.vote.term))
            .max();
        self.order(Order::Reopen(Repair::Seed(History::begin(cluster, generation), term.unwrap_or(0))));
        Ok(())
    }
}

/// Whether exactly one history has a leader.
fn is_led(all: &[Standing]) -> bool {
    let led: BTreeSet<_> = all.iter().filter(|it| it.is_leader).map(|it| it.history).collect();
    led.len() == 1
}

/// The names of the other nodes that take part in a recovery.
type Survivors = BTreeSet<String>;

impl Site {
    /// Lets the replica do without what is damaged, if no other replica has it.
    pub(crate) fn let_give_up(&self) {
        *lock(&self.gives_up_until) = Some(Instant::now() + 2 * HEALING_TIME);
    }

    /// Has the survivors open their replicas even if these are damaged, because they may still have the most.
    async fn open_all_replicas(&self, survivors: &Survivors) -> io::Result<Vec<Standing>> {
        self.let_give_up();
        let told = self.node.ask_all(survivors, &Request::GiveUp(self.key.clone())).await?;
        let mut holders: Vec<_> = told.into_iter().map(|(name, _)| name).collect();
        holders.push(self.node.settings.node.clone());
        let deadline = Instant::now() + HEALING_TIME;
        sleep(ELECTION_TIME).await;
        loop {
            let all = self.node.open_replicas(&self.key, survivors).await?;
            if self.node.is_served(&self.key, &all) {
                return Ok(all);
            }
            let elected = all.iter().find(|it| it.is_leader).filter(|_| is_led(&all));
            let closed = holders.iter().find(|name| all.iter().all(|it| it.member.name != **name));
            let obstacle = match (elected, closed) {
                (Some(leader), _) => {
                    format!("`{}` is elected for {}, but can't serve", leader.member.name, self.key)
                }
                (None, Some(closed)) => {
                    format!(
                        "`{closed}` can't open its replica of {}, or belongs to another cluster",
                        self.key
                    )
                }
                (None, None) => return Ok(all),
            };
            if Instant::now() >= deadline {
                return Err(io::Error::other(format!("{obstacle}; follow its alerts, or count it as lost")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn recover(&self, lost: &[String], survivors: &Survivors) -> io::Result<Option<Recovered>> {
        if self.node.is_served(&self.key, &self.node.open_replicas(&self.key, survivors).await?) {
            return Ok(None);
        }
        let all = self.open_all_replicas(survivors).await?;
        if is_led(&all) {
            return Ok(None);
        }
        self.node.check_lost(&self.key, lost).await?;
        let (this, best) = (self.node.replica(&self.key)?, best_survivor(&all).expect("this replica is one"));
        if best.replica == this.id {
            this.resolve().await?;
        } else {
            this.call(&*self.node.peers.get(best.member.disk)?, Call::Resolve).await?;
        }
        drop(this);
        let generation = |it: &Standing| it.lineage().map(|history| history.generation);
        let (name, replaced) = (&best.member.name, all.iter().map(generation).max().flatten());
        let deadline = Instant::now() + LEADING_TIMEOUT;
        while !self
            .node
            .open_replicas(&self.key, survivors)
            .await?
            .iter()
            .any(|it| it.is_leader && generation(it) > replaced)
        {
            if Instant::now() >= deadline {
                return Err(io::Error::other(format!(
                    "`{name}` has the best replica of {}, but can't continue it; follow its alerts, and repeat this",
                    self.key
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(Some(Recovered { name: self.key.name.clone(), node: name.clone(), next: best.end }))
    }
}

impl Node {
    /// Whether a group has a leader that serves, or is about to. Raft may elect a replica that can't, such as one
    /// with a damaged consumer of which no other survivor has a current copy.
    fn is_served(&self, key: &Key, all: &[Standing]) -> bool {
        let is_ready = all.iter().any(|it| it.is_leader && it.is_ready);
        is_led(all) && (is_ready || self.replica(key).is_ok_and(|it| it.knows_serving_leader()))
    }

    /// Sends a request to each survivor, and returns the replies that aren't refusals.
    async fn ask_all(&self, survivors: &Survivors, request: &Request) -> io::Result<Vec<(String, Reply)>> {
        let ask = async |name: &String| {
            let silent = || {
                io::Error::other(format!(
                    "`{name}` doesn't respond, and may have the most events; repeat this once it responds, or count \
                     it as lost"
                ))
            };
            let peer = self.peers.named(name).ok_or_else(silent)?;
            let Ok(Ok(reply)) = timeout(REPLY_TIMEOUT, peer.link.call(request).raw()).await else {
                return Err(silent());
            };
            Ok(decode_reply(&reply).ok().map(|reply| (name.clone(), reply)))
        };
        Ok(try_join_all(survivors.iter().map(ask)).await?.into_iter().flatten().collect())
    }

    /// Returns the open replicas of this cluster, including this one.
    async fn open_replicas(&self, key: &Key, survivors: &Survivors) -> io::Result<Vec<Standing>> {
        let request = Request::Group(key.clone(), None, Call::Survey { is_first: false });
        let mut all = Vec::new();
        for (_, reply) in self.ask_all(survivors, &request).await? {
            if let Reply::Standing(standing) = reply {
                all.push(*standing);
            }
        }
        if let Ok(replica) = self.replica(key) {
            let own = replica.standing();
            all.retain(|it| {
                it.history.zip(own.history).is_none_or(|(theirs, own)| theirs.cluster == own.cluster)
            });
            all.push(own);
        }
        Ok(all)
    }

    /// Fails if a node that counts as lost is here after all, with its replica. It may be acknowledging events.
    async fn check_lost(&self, key: &Key, lost: &[String]) -> io::Result<()> {
        for name in lost {
            let found = self.open_replicas(key, &Survivors::from([name.clone()])).await.unwrap_or_default();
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
        let replicas: Vec<_> = lock(&self.replicas).values().cloned().collect();
        let mut names = BTreeSet::new();
        for members in replicas.iter().map(|replica| replica.members()) {
            // A voter that is here may have been renamed.
            let is_away = |disk| disk != self.identity.id() && self.peers.get(disk).is_err();
            names.extend(members.voting().filter(|(_, it)| is_away(it.disk)).map(|(_, it)| it.name.clone()));
        }
        if self.cluster_id().is_none() {
            names.extend(self.settings.peers.keys().cloned());
        }
        names.extend(self.peers.all().iter().map(|peer| peer.member.name.clone()));
        names.remove(&self.settings.node);
        names
    }

    /// Waits until it is clear which nodes have been silent for [`SILENCE_TIME`].
    async fn find_lost(&self) -> Vec<String> {
        let deadline = lock(&self.peers.last_loss).unwrap_or(self.started) + SILENCE_TIME;
        let mut silent = self.other_servers();
        loop {
            silent.retain(|name| self.peers.named(name).is_none());
            if silent.is_empty() || Instant::now() >= deadline {
                return silent.into_iter().collect();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the lost nodes, and the others.
    async fn divide(&self, lost: Option<&[String]>) -> (Vec<String>, Survivors) {
        let lost = match lost {
            Some(named) => named.to_vec(),
            None => self.find_lost().await,
        };
        let mut survivors = self.other_servers();
        survivors.retain(|name| !lost.contains(name));
        (lost, survivors)
    }

    /// Returns the groups that exist once the list is recovered.
    async fn surviving_groups(&self, survivors: &Survivors) -> io::Result<BTreeSet<Key>> {
        let lists = self.open_replicas(&Key::REGISTRY, survivors).await?;
        let mut groups = BTreeSet::from_iter(self.undeleted_groups().await);
        if lists.is_empty() || is_led(&lists) {
            return Ok(groups);
        }
        let committed = lists.iter().map(|it| it.committed).max().unwrap_or(0);
        // A node whose list is behind has missed new pipelines, and still has deleted ones.
        let is_behind =
            |name: &str| lists.iter().any(|it| it.member.name == name && it.committed < committed);
        if is_behind(&self.settings.node) {
            groups = BTreeSet::from([Key::REGISTRY]);
        }
        for (name, reply) in self.ask_all(survivors, &Request::Groups).await? {
            if let Reply::Groups(theirs) = reply
                && !is_behind(&name)
            {
                groups.extend(theirs);
            }
        }
        Ok(groups)
    }

    pub(crate) async fn plan_recovery(&self, lost: Option<&[String]>) -> io::Result<RecoveryPlan> {
        let (lost, survivors) = self.divide(lost).await;
        let mut plan = RecoveryPlan { lost, survivors: Vec::new() };
        for key in self.surviving_groups(&survivors).await? {
            let mut all = self.open_replicas(&key, &survivors).await?;
            if self.is_served(&key, &all) {
                continue;
            }
            // A leader that can't serve is replaced only once it has given up its log.
            if is_led(&all) {
                all.iter_mut().filter(|it| it.is_leader).for_each(|it| it.last = None);
            }
            let Some(best) = best_survivor(&all) else { continue };
            self.check_lost(&key, &plan.lost).await?;
            plan.survivors.extend(all.iter().map(|it| Survivor {
                name: key.name.clone(),
                node: it.member.name.clone(),
                next: it.end,
                is_chosen: it.replica == best.replica,
            }));
        }
        Ok(plan)
    }

    pub(crate) async fn recover(&self, lost: Option<&[String]>) -> io::Result<Vec<Recovered>> {
        let (lost, survivors) = self.divide(lost).await;
        let groups = self.surviving_groups(&survivors).await?;
        let mut sites: Vec<_> = lock(&self.sites).values().filter_map(Weak::upgrade).collect();
        sites.retain(|site| groups.contains(&site.key));
        let results = join_all(sites.iter().map(|site| site.recover(&lost, &survivors))).await;
        results.into_iter().filter_map(Result::transpose).collect()
    }

    /// Decides whether a copied disk keeps its votes. It gives them up if the others can do without them. It
    /// keeps them only if no voter knows of anything that it has lost, as after moving all disks at once.
    pub(crate) async fn settle_doubt(self: Arc<Self>) {
        let (disk, mut vouched_since) = (self.identity.id(), None);
        while self.identity.is_in_doubt() {
            sleep(POLL_INTERVAL).await;
            let Ok(registry) = self.replica(&Key::REGISTRY) else { continue };
            if registry.survey(false).await.iter().any(|it| it.is_leader) {
                return self.identity.renew(disk);
            }
            // The copy may be older than some voters, so the peers of the settings count, too.
            let connected = self.peers.all();
            let is_here = |name: &String| {
                *name == self.settings.node || connected.iter().any(|it| it.member.name == *name)
            };
            let is_vouched = (*lock(&self.identity.has_lost_peers)
                || self.settings.peers.keys().all(is_here))
                && registry.members().voting().all(|(_, voter)| self.identity.is_vouched_by(voter.disk));
            vouched_since = vouched_since.or(Some(Instant::now())).filter(|_| is_vouched);
            if vouched_since.is_some_and(|since| since.elapsed() >= ELECTION_TIME) {
                self.identity.end_doubt();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::Id;

    #[test]
    fn the_best_survivor_has_every_committed_event_and_then_the_latest_log() {
        let history = Some(History::begin(1, 0));
        let logged = |replica, term, end| Standing {
            replica,
            history,
            last: Some(Id { term, leader: 1, index: 9 }),
            end,
            ..Standing::default()
        };
        let restored = |committed| Standing {
            replica: 3,
            past: history.map_or(Past::Nothing, Past::Raft),
            committed,
            end: committed,
            ..Standing::default()
        };
        let best = |committed| {
            best_survivor(&[logged(1, 1, 50), logged(2, 2, 40), restored(committed)]).map(|it| it.replica)
        };
        assert_eq!([40, 45, 60].map(best), [Some(2), Some(1), Some(3)]);
    }
}
