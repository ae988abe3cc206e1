//! Surveys the nodes that don't follow this replica, because one of them may belong to a [`Rival`].

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::lock;
use tokio::time::sleep_until;

use super::node::Node;
use super::replica::{Replica, SUPERSEDED};
use crate::raft::decisions::rivals::{Rival, find_rival, has_replaced_as_leader};
use crate::raft::formats::types::Key;

const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

impl Replica {
    /// Returns the rival of a pipeline that this replica leads, or else one of the list that prevails.
    pub(crate) fn rival(&self, node: &Node) -> Option<Rival> {
        let own = lock(&self.rival).clone().filter(|_| self.key != Key::LIST && self.leading().is_some());
        own.or_else(|| lock(&node.replica(&Key::LIST).ok()?.rival).clone().filter(|it| it.prevails))
    }

    /// Every replica of the list runs this. A pipeline's replica runs it only while it leads.
    pub(crate) async fn keep_looking_for_rivals(self: Arc<Self>) {
        let mut peers = self.endpoint.peers.connected.subscribe();
        let mut followers = self.watchers.subscribe();
        let follows = |disk| {
            self.watchers.borrow().values().any(|it| it.member.disk == disk && it.call_ended_at.is_none())
        };
        loop {
            peers.mark_unchanged();
            if self.endpoint.peers.all().iter().all(|peer| follows(peer.member.disk)) {
                *lock(&self.rival) = None;
                tokio::select! {
                    biased;
                    _ = peers.changed() => {}
                    _ = followers.changed() => {}
                }
            } else {
                let others = self.survey().await;
                let own = self.standing();
                if others
                    .iter()
                    .filter_map(|it| it.history.zip(own.history))
                    .any(|(theirs, ours)| theirs.supersedes(ours))
                {
                    self.order(SUPERSEDED);
                }
                *lock(&self.rival) = find_rival(&self.key, &own, &others);
                if others.iter().any(|other| has_replaced_as_leader(other, &own)) {
                    // The replies carry the newer leader's vote, which makes this replica step down.
                    let _ = self.raft.trigger().heartbeat().await;
                }
            }
            // With many pipelines, each surveys less often.
            let idle = if self.key == Key::LIST { Duration::ZERO } else { self.turns.idle_interval() };
            sleep_until(self.turns.next_turn_at(idle.max(SURVEY_INTERVAL))).await;
        }
    }
}
