//! Watches a leader, through a call that stays open until something changes or the leader is gone.

use std::io;
use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use tokio::time::sleep;

use super::replica::{Following, Order, Replica};
use crate::raft::formats::message::{Call, Reply, Standing};
use crate::raft::storage::store::Repair;
use crate::raft::transport::peers::Peer;

/// How long a follower waits for a commit, before it asks for one.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);

impl Replica {
    /// Joins the leader's history if this replica has none, and watches the leader until it is gone or
    /// replaced. Returns true if this replica had a current view from that leader at the end. False means
    /// that it had none, for example because the leader never replied, or turned out to be a former one.
    pub(super) async fn follow(&self, leader: &Standing) -> io::Result<bool> {
        let Ok(peer) = self.endpoint.peers.get(leader.member.disk) else { return Ok(false) };
        self.join_history(&peer, leader).await?;
        Ok(self.watch_leader(&peer, leader).await)
    }

    /// Adopts the leader's history if this replica has none. If the leader's events don't continue this
    /// stream, the replica starts again with an empty one instead, and this call never returns.
    async fn join_history(&self, peer: &Peer, leader: &Standing) -> io::Result<()> {
        let Some(history) = leader.history else { return Ok(()) };
        if self.history().is_some() {
            return Ok(());
        }
        // Compare the events, even if they come from the same history. This replica may be a restored copy of
        // the group's only voter, and have accepted other events since.
        if self.machine.stream.committed() > 0
            && !self.origin(peer.member.disk, leader.history).await?.continues(&self.machine).await?
        {
            tracing::debug!(group = self.key.name, "the leader's events don't continue this stream");
            self.order(Order::Reopen(Repair::Restart(0)));
            return std::future::pending().await;
        }
        self.machine.log.adopt(history);
        Ok(())
    }

    /// Keeps `following` up to date with the leader's views, until the leader is gone or replaced, or this
    /// replica leads. Returns whether this replica had a current view at the end.
    async fn watch_leader(&self, peer: &Peer, leader: &Standing) -> bool {
        let mut reports = self.report.subscribe();
        let mut known_view = None;
        let is_replaced = || {
            let vote = self.vote();
            vote.is_won && vote > leader.vote
        };
        let is_over = |has_replied| (is_replaced() && has_replied) || self.leading().is_some();
        let mut tracking = std::pin::pin!(self.track_end(peer));
        loop {
            let report = reports.borrow_and_update().clone();
            let reply = tokio::select! {
                biased;
                reply = self.call(peer, Call::Watch(report, known_view)) => reply,
                () = self.wait_until(|| is_over(known_view.is_some())) => break,
                _ = reports.changed() => continue,
                never = &mut tracking => match never {},
                () = self.wait_for_overdue_commit(), if known_view.is_some() => {
                    // Watch as a new follower would, because the leader then sends its commit again.
                    known_view = None;
                    continue;
                }
            };
            let Ok(Reply::View(view, end)) = reply else { break };
            known_view = Some(view);
            self.set_following(Following::Leader {
                member: peer.member.clone(),
                term: leader.vote.term,
                url: peer.url.clone(),
                view,
                end,
            });
            // A former leader may not know yet that it is one.
            if is_replaced() {
                known_view = None;
                break;
            }
        }
        if known_view.is_some() && self.vote().leader == leader.replica {
            self.end_lease().await;
        }
        self.set_following(Following::Nobody(None));
        known_view.is_some()
    }

    pub(super) fn set_following(&self, following: Following) {
        self.following.send_if_modified(|known| {
            let has_changed = *known != following;
            *known = following;
            has_changed
        });
    }

    /// Ends the last leader's lease, during which openraft grants no votes. This is done by telling openraft
    /// that the leader transfers the leadership to itself. Nothing else changes, so if the leader is alive
    /// after all, its next append renews the lease.
    pub(super) async fn end_lease(&self) {
        let vote = self.vote();
        if vote.is_won && vote.leader != self.id {
            // It fails only if openraft has stopped, which ends the run.
            let _ = self
                .raft
                .handle_transfer_leader(TransferLeaderRequest::new(vote.into(), vote.leader, None))
                .await;
        }
    }

    /// Returns once this replica has waited `COMMIT_TIMEOUT` in vain for a commit, while it has uncommitted
    /// entries or lacks some of the leader's events. A leader announces each commit only once, so a broken
    /// connection or a restart can lose the last one.
    async fn wait_for_overdue_commit(&self) {
        let log = &self.machine.log;
        loop {
            let committed = log.state().committed;
            let own_end = self.machine.stream.committed();
            let lacks_events =
                matches!(*self.following.borrow(), Following::Leader { end, .. } if end > own_end);
            if committed >= log.state().last() && !lacks_events {
                log.activity().following.notified().await;
                continue;
            }
            sleep(COMMIT_TIMEOUT).await;
            if log.state().committed == committed {
                return;
            }
        }
    }

    /// Keeps `following` informed of where the leader's events end, while this replica is behind. Never
    /// returns, even if the call fails, as it does with a leader of an earlier release.
    async fn track_end(&self, leader: &Peer) -> std::convert::Infallible {
        while let Ok(Reply::Sequence(latest)) = self.call(leader, Call::WatchLag(self.id)).await {
            self.following.send_modify(|following| {
                if let Following::Leader { end, .. } = following {
                    *end = latest;
                }
            });
        }
        std::future::pending().await
    }
}
