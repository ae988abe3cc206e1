//! Watches a leader, through a call that stays open until something changes or the leader is gone.

use std::io;
use std::pin::pin;
use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use tokio::time::sleep;

use super::replica::{Following, Order, Replica};
use crate::raft::formats::message::{Reply, Rpc, Standing};
use crate::raft::formats::types::HistoryId;
use crate::raft::storage::store::Repair;
use crate::raft::transport::peers::Peer;

/// How long a follower waits for a commit, before it asks for one.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);

impl Replica {
    /// Joins the leader's history if this replica has none, and watches the leader until it is gone or
    /// replaced. Returns false if it never replied, or turned out to be a former leader.
    pub(super) async fn follow(&self, leader: &Standing) -> io::Result<bool> {
        let Ok(peer) = self.endpoint.peers.connected_by_disk(leader.member.disk) else { return Ok(false) };
        if let (Some(history), None) = (leader.history, self.history()) {
            if !self.can_keep_events(&peer, history).await? {
                self.order(Order::Reopen(Repair::ReplaceStream(0)));
                return std::future::pending().await;
            }
            self.machine.log.adopt(history);
        }
        let was_following = self.watch_leader(&peer, leader).await;
        if was_following && self.vote().leader == leader.replica {
            self.end_lease().await;
        }
        self.set_following(Following::Nobody { reason: None });
        Ok(was_following)
    }

    /// Whether the leader's events continue this replica's. They can differ even without a recovery: this
    /// replica may be a restored copy of the group's only voter.
    async fn can_keep_events(&self, leader: &Peer, history: HistoryId) -> io::Result<bool> {
        // The events in a former log are normally on the leader too, or were never committed. But a recovery
        // can drop acknowledged ones, whose results the application may still hold.
        let salvaged =
            self.salvaged_end.filter(|_| history.generation > 0 && self.past.history() != Some(history));
        if self.machine.stream.committed() == 0 && salvaged.is_none() {
            return Ok(true);
        }
        self.connect_for_copy(leader.member.disk, Some(history))
            .await?
            .continues(&self.machine, salvaged)
            .await
    }

    /// Sends the leader each change of this replica's report, and stores each change of the leader's view.
    async fn watch_leader(&self, peer: &Peer, leader: &Standing) -> bool {
        let mut reports = self.report.subscribe();
        // The leader holds each of these calls open until this replica lags.
        let mut tracking_end = pin!(async {
            while let Ok(Reply::Sequence(latest)) = self.call(peer, Rpc::WatchLag(self.id)).await {
                self.following.send_modify(|following| {
                    if let Following::Leader { end, .. } = following {
                        *end = latest;
                    }
                });
            }
            std::future::pending().await
        });
        // A replaced leader still replies, until it learns of its successor.
        let is_replaced = || self.has_winner_since(leader.vote) && self.vote() > leader.vote;
        let mut known_view = None;
        loop {
            let report = reports.borrow_and_update().clone();
            let has_replied = known_view.is_some();
            tokio::select! {
                biased;
                reply = self.call(peer, Rpc::Watch(report, known_view)) => {
                    let Ok(Reply::View(view, end)) = reply else { return has_replied };
                    known_view = Some(view);
                    let member = peer.member.clone();
                    let url = peer.url.clone();
                    self.set_following(Following::Leader { member, term: leader.vote.term, url, view, end });
                    if is_replaced() {
                        return false;
                    }
                }
                () = self.wait_until(|| has_replied && is_replaced() || self.leading().is_some()) => return has_replied,
                _ = reports.changed() => {}
                () = &mut tracking_end => {}
                // For a call without a view, the leader announces its last commit again.
                () = self.wait_for_overdue_commit(), if has_replied => known_view = None,
            }
        }
    }

    pub(super) fn set_following(&self, following: Following) {
        self.following.send_if_modified(|known| std::mem::replace(known, following) != *known);
    }

    /// Ends the last leader's lease, during which openraft grants no votes. If the leader is alive after all,
    /// its next append renews the lease.
    pub(super) async fn end_lease(&self) {
        let vote = self.vote();
        if vote.is_won && vote.leader != self.id {
            // A handover from the leader to itself has no other effect.
            let _ = self
                .raft
                .handle_transfer_leader(TransferLeaderRequest::new(vote.into(), vote.leader, None))
                .await;
        }
    }

    /// Returns once this replica has expected a commit for `COMMIT_TIMEOUT`. A leader announces each commit
    /// only once, and that may have been lost to a broken connection or a restart.
    async fn wait_for_overdue_commit(&self) {
        let log = &self.machine.log;
        loop {
            let committed = log.state().committed;
            let lacks_events = self.following.borrow().end() > Some(self.machine.stream.committed());
            if !lacks_events && log.state().last() <= committed {
                log.activity().following.notified().await;
                continue;
            }
            sleep(COMMIT_TIMEOUT).await;
            if log.state().committed == committed {
                return;
            }
        }
    }
}
