//! Notices a second history that has a leader, too. Raft can't, because the two never exchange an entry.
//!
//! Operators cause that: with two recoveries at once, or with a server that founds a cluster while the others
//! are down. Only they can choose, so the servers raise an alert, and the smaller side takes no more events.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep_until;

use super::replica::{Replica, SUPERSEDED};
use super::voters::MIN_VOTERS;
use crate::lock::lock;
use crate::raft::formats::message::Standing;
use crate::raft::formats::types::{History, Key};

const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rival {
    pub(crate) alert: String,
    /// Whether this side must take no events.
    pub(crate) prevails: bool,
}

fn find(key: &Key, own: &Standing, others: &[Standing]) -> Option<Rival> {
    let history = own.history?;
    let rivals = others.iter().filter(|it| !it.is_in_doubt).filter_map(|it| Some((it, it.history?)));
    // A cluster keeps its claim while it has no leader, because it has other pipelines or none.
    let is_rival = |(it, theirs): &(&Standing, History)| match theirs.cluster == history.cluster {
        true => it.is_leader && theirs.generation == history.generation && *theirs != history,
        false => it.has_applied,
    };
    let (rival, theirs) = rivals.filter(is_rival).max_by_key(|(it, _)| it.voters)?;
    let name = &rival.member.name;
    let alert = if theirs.cluster != history.cluster {
        format!(
            "`{name}` belongs to another cluster with the same name; stop the servers whose data you don't want, \
             and move their data directories away, or give one cluster another `server.cluster.name`"
        )
    } else if *key == Key::REGISTRY {
        format!("`{name}` was recovered separately; run `disruptor cluster recover` again")
    } else {
        format!(
            "`{name}` leads another history, because it was recovered separately; run `disruptor cluster resolve` \
             on the server whose events you want to keep"
        )
    };
    // A stray cluster of the same size must not be able to stop a healthy one.
    Some(Rival {
        alert,
        prevails: rival.voters > own.voters || own.voters < MIN_VOTERS && rival.voters == own.voters,
    })
}

/// A leader without new entries sends nothing. So after a pause, nothing else may tell it that it was replaced.
fn has_replaced(other: &Standing, own: &Standing) -> bool {
    own.is_leader && other.is_leader && other.history == own.history && other.vote > own.vote
}

impl Replica {
    /// Returns this leader's rival, or else a rival of the whole cluster that stops this side.
    pub(crate) fn rival(&self) -> Option<Rival> {
        let of_cluster = || lock(&self.node.replica(&Key::REGISTRY).ok()?.rival).clone();
        let own = lock(&self.rival).clone().filter(|_| self.key != Key::REGISTRY && self.leading().is_some());
        own.or_else(|| of_cluster().filter(|it| it.prevails))
    }

    /// Runs for as long as a replica of the list does, and for as long as any other replica leads.
    pub(crate) async fn keep_looking_for_rivals(self: Arc<Self>) {
        let (mut peers, mut watchers) = (self.node.peers.connected.subscribe(), self.watchers.subscribe());
        loop {
            peers.mark_unchanged();
            let follows =
                |disk| watchers.borrow().values().any(|it| it.member.disk == disk && it.left.is_none());
            if self.node.peers.all().iter().all(|peer| follows(peer.member.disk)) {
                *lock(&self.rival) = None;
                tokio::select! {
                    biased;
                    _ = peers.changed() => {}
                    _ = watchers.changed() => {}
                }
            } else {
                let (others, own) = (self.survey(false).await, self.standing());
                if others.iter().filter_map(|it| it.history.zip(own.history)).any(|it| it.0.supersedes(it.1))
                {
                    self.order(SUPERSEDED);
                }
                *lock(&self.rival) = find(&self.key, &own, &others);
                if others.iter().any(|other| has_replaced(other, &own)) {
                    // The responses have the higher vote. This fails only if openraft has stopped.
                    let _ = self.raft.trigger().heartbeat().await;
                }
            }
            let interval = if self.key == Key::REGISTRY { Duration::ZERO } else { self.node.idle_interval() };
            sleep_until(self.next_turn(interval.max(SURVEY_INTERVAL))).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smaller_side_stops_and_so_do_two_equal_sides_that_are_too_small() {
        let side = |cluster, generation, fork, voters| Standing {
            history: Some(History { cluster, generation, fork }),
            voters,
            is_leader: true,
            has_applied: true,
            ..Standing::default()
        };
        let stops = |own, other| find(&Key::REGISTRY, &side(1, 1, 1, own), &[other]).map(|it| it.prevails);
        assert_eq!([stops(1, side(2, 0, 2, 3)), stops(1, side(1, 1, 2, 1))], [Some(true); 2]);
        assert_eq!([stops(3, side(2, 0, 2, 1)), stops(3, side(2, 0, 2, 3))], [Some(false); 2]);
        assert_eq!([stops(1, side(1, 1, 1, 3)), stops(1, side(1, 0, 2, 3))], [None; 2]);
    }
}
