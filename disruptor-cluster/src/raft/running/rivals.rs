//! Surveys the nodes that don't follow this replica, because one of them may belong to a [`Rival`].
//!
//! A *history* is one Raft log of a group. A *rival* is a second history of the same group, as after two
//! separate recoveries, or in another cluster with the same name. If the rival *prevails*, which depends on
//! the number of voters on each side, this side must take no events. A *survey* asks every connected node for
//! the state of its replica. `Key::LIST` is the group that holds the list of pipelines.

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::lock;
use tokio::time::sleep_until;

use super::node::Node;
use super::replica::{Replica, SUPERSEDED};
use crate::raft::decisions::rivals::{Rival, find_rival, has_replaced_as_leader};
use crate::raft::formats::types::Key;

const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the rival of the list of pipelines, if that rival prevails. This node must then take no events.
fn prevailing_rival_of_list(node: &Node) -> Option<Rival> {
    let list = node.replica(&Key::LIST).ok()?;
    lock(&list.rival).clone().filter(|it| it.prevails)
}

impl Replica {
    /// Returns the rival that concerns this replica. A rival is a replica with a conflicting Raft log.
    ///
    /// The first of these that exists is returned:
    /// - the rival of this replica's pipeline, if this replica leads the pipeline
    /// - a rival of the list of pipelines that prevails over this node, so that the node must take no events
    pub(crate) fn rival(&self, node: &Node) -> Option<Rival> {
        self.rival_of_led_pipeline().or_else(|| prevailing_rival_of_list(node))
    }

    /// Returns the rival that this replica's own surveys have found, if it leads a pipeline.
    fn rival_of_led_pipeline(&self) -> Option<Rival> {
        let found = lock(&self.rival).clone()?;
        let leads_pipeline = self.key != Key::LIST && self.leading().is_some();
        leads_pipeline.then_some(found)
    }

    /// Keeps `self.rival` up to date. A rival is a replica with a conflicting Raft log.
    ///
    /// Every replica of the list of pipelines runs this. A pipeline's replica runs it only while it leads.
    pub(crate) async fn keep_looking_for_rivals(self: Arc<Self>) {
        let mut peers = self.endpoint.peers.connected.subscribe();
        let mut followers = self.watchers.subscribe();
        loop {
            // `peers.changed()` below must wait for a change that comes after this check.
            peers.mark_unchanged();
            if self.is_followed_by_all_peers() {
                *lock(&self.rival) = None;
                // No survey is needed until the connected nodes or the followers change.
                tokio::select! {
                    biased;
                    _ = peers.changed() => {}
                    _ = followers.changed() => {}
                }
            } else {
                // A node that doesn't follow this replica may have a rival, so ask the nodes.
                self.survey_rivals().await;
            }
            // Sleep until the next multiple of the interval, so that this node's Raft groups wake together.
            sleep_until(self.turns.next_turn_at(self.survey_interval())).await;
        }
    }

    /// Whether every connected node has a replica that follows this one now.
    fn is_followed_by_all_peers(&self) -> bool {
        // `watchers` lists this leader's followers. A follower keeps a call open for as long as it follows.
        let follows =
            |disk| self.watchers.borrow().values().any(|it| it.member.disk == disk && it.has_open_call());
        self.endpoint.peers.all().iter().all(|peer| follows(peer.member.disk))
    }

    /// Returns the time between two surveys. It is fixed for the list of pipelines. For a pipeline, it grows
    /// with the node's number of Raft groups, to limit the node's wake-ups.
    fn survey_interval(&self) -> Duration {
        if self.key == Key::LIST { SURVEY_INTERVAL } else { self.turns.idle_interval().max(SURVEY_INTERVAL) }
    }

    /// Asks the other nodes once about their replicas, and acts on the answers.
    async fn survey_rivals(&self) {
        let others = self.survey().await;
        let own = self.standing();
        let mut histories = others.iter().filter_map(|it| it.history);
        if own.history.is_some_and(|ours| histories.any(|theirs| theirs.supersedes(ours))) {
            // An operator has chosen another replica's history (its Raft log) over ours. So reopen this
            // replica with an empty log.
            self.order(SUPERSEDED);
        }
        // Record a replica whose history conflicts with ours, if there is one.
        *lock(&self.rival) = find_rival(&self.key, &own, &others);
        let has_newer_leader = others.iter().any(|other| has_replaced_as_leader(other, &own));
        if has_newer_leader {
            // This replica still thinks that it leads. Send a heartbeat: the replies carry the newer leader's
            // vote, which makes this replica step down. The trigger fails only if openraft has stopped.
            let _ = self.raft.trigger().heartbeat().await;
        }
    }
}
