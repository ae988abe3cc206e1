//! After a majority is lost, or a disk was copied.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use disruptor_engine::Sequence;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::link::lost;
use super::message::{Call, Past, Reply, Request, Standing};
use super::node::Node;
use super::replica::{Order, Replica};
use super::store::{Repair, Site};
use super::types::{History, Key};
use crate::lock::lock;

/// How long the other nodes get to elect a leader without this one, before it acts.
const ELECTION_TIME: Duration = Duration::from_secs(2);

/// How long a recovery waits for damaged replicas to open.
const HEALING_TIME: Duration = Duration::from_secs(10);

const DOUBT_INTERVAL: Duration = Duration::from_millis(50);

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
    /// Makes this replica the only voter of a history that replaces all others.
    pub(super) async fn resolve(&self) -> io::Result<()> {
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

    /// Returns all replicas of this cluster that respond, unless exactly one history has a leader.
    async fn survivors(&self) -> Option<Vec<Standing>> {
        let mut all = self.survey(false).await;
        let own = self.standing();
        all.retain(|it| {
            it.history.zip(own.history).is_none_or(|(theirs, own)| theirs.cluster == own.cluster)
        });
        all.push(own);
        let led: BTreeSet<_> = all.iter().filter(|it| it.is_leader).map(|it| it.history).collect();
        (led.len() != 1).then_some(all)
    }
}

impl Site {
    /// Lets the replica do without what is damaged, if no other replica has it.
    pub(super) fn let_give_up(&self) {
        *lock(&self.gives_up_until) = Some(Instant::now() + 2 * HEALING_TIME);
    }

    async fn recover(&self) -> io::Result<Option<Recovered>> {
        let is_led = match self.node.replica(&self.key) {
            Ok(replica) => replica.survivors().await.is_none(),
            Err(_) => self.node.survey(&self.key, None, false).await.iter().any(|it| it.is_leader),
        };
        if is_led {
            return Ok(None);
        }
        // A survivor that doesn't open may still have the most.
        self.let_give_up();
        let peers = self.node.peers.all();
        let request = Request::GiveUp(self.key.clone());
        let told =
            join_all(peers.iter().map(|it| timeout(self.node.settings.lease, it.link.call(&request)))).await;
        let replicas = 1 + told.iter().filter(|reply| matches!(reply, Ok(Ok(Reply::Done)))).count();
        let started = Instant::now();
        sleep(ELECTION_TIME).await;
        while started.elapsed() < HEALING_TIME {
            let others = self.node.survey(&self.key, None, false).await.len();
            if self.node.replica(&self.key).is_ok() && others + 1 >= replicas {
                break;
            }
            sleep(DOUBT_INTERVAL).await;
        }
        // The replica may have been opened again meanwhile.
        let this = self.node.replica(&self.key)?;
        let Some(all) = this.survivors().await else { return Ok(None) };
        let best = best_survivor(&all).expect("this replica is one");
        match best.replica == this.id {
            true => this.resolve().await?,
            false => drop(this.call(&*self.node.peers.get(best.member.disk)?, Call::Resolve).await?),
        }
        Ok(Some(Recovered { name: self.key.name.clone(), node: best.member.name.clone(), next: best.end }))
    }
}

impl Node {
    pub(super) async fn recover(&self) -> io::Result<Vec<Recovered>> {
        let sites: Vec<_> = lock(&self.sites).values().filter_map(Weak::upgrade).collect();
        join_all(sites.iter().map(|site| site.recover()))
            .await
            .into_iter()
            .filter_map(Result::transpose)
            .collect()
    }

    /// Decides whether a copied disk keeps its votes. It gives them up if the others can do without them. It
    /// keeps them only if no voter knows of anything that it has lost, as after moving all disks at once.
    pub(super) async fn settle_doubt(self: Arc<Self>) {
        let (disk, mut vouched_since) = (self.identity.id(), None);
        while self.identity.is_in_doubt() {
            sleep(DOUBT_INTERVAL).await;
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
    use super::super::types::Id;
    use super::*;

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
