//! Watches a leader, through a call that stays open until something changes or the leader is gone.
//!
//! A *call* here is a request to another node, and not a service's call. A *history* is the id of a Raft log.
//! An operator's *recovery* begins a new history, with a higher `generation`. A *vote* is a term with its
//! leader.
//!
//! A `Standing` is what a replica has said about itself, such as its history and its vote. A follower sends
//! its leader a `Report`, which says for example whether the follower could lead. The leader replies with a
//! `View`, which says whether it serves, and whether it counts the follower as a member and can reach it.

use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::time::Duration;

use disruptor_engine::Sequence;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::watch;
use tokio::time::sleep;

use super::replica::{Following, Order, Replica};
use crate::raft::formats::message::{Call, Reply, Report, Standing, View};
use crate::raft::formats::types::{History, Id};
use crate::raft::storage::store::Repair;
use crate::raft::transport::peers::Peer;

/// How long a follower waits for a commit, before it asks for one.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);

/// What ends one call of a follower that watches its leader.
enum WatchEvent {
    /// The leader has sent its view, and the sequence after its last event.
    Replied(View, Sequence),
    /// This replica has a new report for the leader.
    ReportChanged,
    /// A commit that this replica expects hasn't come.
    CommitOverdue,
    /// The leader is gone or replaced, or this replica leads.
    Ended,
}

impl Replica {
    /// Joins the leader's history if this replica has none, and watches the leader until it is gone or
    /// replaced. Returns whether this replica was following that leader when the watch ended. For example,
    /// the result is false if the leader never replied, or turned out to be a former leader.
    pub(super) async fn follow(&self, leader: &Standing) -> io::Result<bool> {
        let Ok(peer) = self.endpoint.peers.connected_by_disk(leader.member.disk) else { return Ok(false) };
        self.join_history(&peer, leader).await?;
        Ok(self.watch_leader(&peer, leader).await)
    }

    /// Adopts the leader's history (the id of its Raft log) if this replica has none. If the replica can't
    /// keep its own events, it reopens with an empty stream instead, and this call never returns.
    async fn join_history(&self, peer: &Peer, leader: &Standing) -> io::Result<()> {
        let Some(history) = leader.history else { return Ok(()) };
        if self.history().is_some() {
            return Ok(());
        }
        if !self.can_keep_events(peer, history).await? {
            tracing::debug!(group = self.key.name, "the leader's events don't continue this stream");
            let first_sequence = 0;
            self.order(Order::Reopen(Repair::ReplaceStream(first_sequence)));
            // Reopening ends this replica's run, and this task with it.
            return std::future::pending().await;
        }
        self.machine.log.adopt(history);
        Ok(())
    }

    /// Whether this replica can keep its events when it joins the leader's `history`. True if the replica has
    /// no events, or if the leader's events continue them.
    async fn can_keep_events(&self, leader: &Peer, history: History) -> io::Result<bool> {
        // An operator's recovery begins a new history, with a `generation` above 0.
        let is_from_same_history = self.past.history() == Some(history);
        let crosses_recovery = history.generation > 0 && !is_from_same_history;
        // Salvaged events are in this replica's former Raft log, but not in its stream. Normally the leader
        // has them too, or they were never committed, so they need no check. But a recovery can drop
        // acknowledged events. The application may then hold results of events that the leader lacks, so in
        // that case compare the salvaged events too.
        let salvaged_to_compare = if crosses_recovery { self.salvaged_end } else { None };
        // The stream's events are always compared, because they can differ from the leader's even without a
        // recovery. For example, this replica may have been restored from a copy of the group's only voter,
        // and then have accepted other events than that voter did.
        let has_events_to_compare = self.machine.stream.committed() > 0 || salvaged_to_compare.is_some();
        if !has_events_to_compare {
            return Ok(true);
        }
        let leaders_stream = self.connect_for_copy(leader.member.disk, Some(history)).await?;
        leaders_stream.continues(&self.machine, salvaged_to_compare).await
    }

    /// Asks the leader for each change of its `View`, and stores the replies in `self.following`. The watch
    /// ends when the leader is gone or replaced, or this replica leads.
    ///
    /// Returns whether this replica was following the leader when the watch ended.
    async fn watch_leader(&self, peer: &Peer, leader: &Standing) -> bool {
        let mut reports = self.report.subscribe();
        // `end_tracking` keeps asking where the leader's events end. It is created outside the loop, so that
        // its request stays open from one pass to the next.
        let mut end_tracking = pin!(self.track_leaders_end(peer));
        // The view in the leader's last reply. `None` before the first reply, and after an overdue commit.
        let mut known_view = None;
        let was_following = loop {
            let event = self.watch_once(peer, leader, known_view, &mut reports, end_tracking.as_mut()).await;
            match event {
                WatchEvent::Replied(view, end) => {
                    known_view = Some(view);
                    self.set_following(Following::Leader {
                        member: peer.member.clone(),
                        term: leader.vote.term,
                        url: peer.url.clone(),
                        view,
                        end,
                    });
                    // A replaced leader still replies until it learns of its successor. Don't follow it.
                    if self.knows_successor_of(leader) {
                        break false;
                    }
                }
                // The next call carries the new report.
                WatchEvent::ReportChanged => {}
                // Send the next call without a view, as a new follower would. The leader then announces its
                // last commit again.
                WatchEvent::CommitOverdue => known_view = None,
                // The replica was following only if it has a current reply from the leader.
                WatchEvent::Ended => break known_view.is_some(),
            }
        };
        if was_following && self.vote().leader == leader.replica {
            // This replica's vote still names the lost leader. End that leader's lease, so that an election
            // needn't wait for the lease to run out.
            self.end_lease().await;
        }
        self.set_following(Following::Nobody { reason: None });
        was_following
    }

    /// Sends this replica's report to the leader, and waits. The leader replies once its view differs from
    /// `known_view`. Returns that reply, or whatever else ends the wait first.
    async fn watch_once(
        &self,
        peer: &Peer,
        leader: &Standing,
        known_view: Option<View>,
        reports: &mut watch::Receiver<Report>,
        end_tracking: Pin<&mut impl Future<Output = Infallible>>,
    ) -> WatchEvent {
        let report = reports.borrow_and_update().clone();
        let has_replied = known_view.is_some();
        // A known successor ends the wait only if the leader has replied before. Otherwise wait for the first
        // reply, after which `watch_leader` checks for a successor.
        let is_replaced = || self.knows_successor_of(leader) && has_replied;
        let has_ended = || is_replaced() || self.leading().is_some();
        tokio::select! {
            biased;
            reply = self.call(peer, Call::Watch(report, known_view)) => match reply {
                Ok(Reply::View(view, end)) => WatchEvent::Replied(view, end),
                _ => WatchEvent::Ended,
            },
            () = self.wait_until(has_ended) => WatchEvent::Ended,
            _ = reports.changed() => WatchEvent::ReportChanged,
            // `end_tracking` never completes. It is polled only to keep it running.
            never = end_tracking => match never {},
            () = self.wait_for_overdue_commit(), if has_replied => WatchEvent::CommitOverdue,
        }
    }

    /// Whether this replica knows that a later election than this leader's was won.
    fn knows_successor_of(&self, leader: &Standing) -> bool {
        let vote = self.vote();
        vote.is_won && vote > leader.vote
    }

    /// Stores what this replica knows about its leader, and wakes the subscribers only if that has changed.
    pub(super) fn set_following(&self, following: Following) {
        self.following.send_if_modified(|known| {
            let has_changed = *known != following;
            *known = following;
            has_changed
        });
    }

    /// Ends the last leader's lease, during which openraft grants no votes. If the leader is alive after all,
    /// its next append renews the lease.
    pub(super) async fn end_lease(&self) {
        let vote = self.vote();
        // There is a lease to end only if another replica has won the election.
        if vote.is_won && vote.leader != self.id {
            // Tell the local openraft that the leader is handing over to itself. The only effect is that the
            // lease ends. `last_log_id` matters only to a handover's target, which isn't this replica.
            let last_log_id = None;
            let request = TransferLeaderRequest::new(vote.into(), vote.leader, last_log_id);
            // This fails only if openraft has stopped, which ends this replica's run anyway.
            let _ = self.raft.handle_transfer_leader(request).await;
        }
    }

    /// Returns once this replica has expected a commit for `COMMIT_TIMEOUT`, and none has come. The leader's
    /// message about the commit may have been lost to a broken connection or a restart, and a leader
    /// announces each commit only once.
    async fn wait_for_overdue_commit(&self) {
        let log = &self.machine.log;
        loop {
            let committed = log.state().committed;
            if !self.expects_commit_after(committed) {
                // Look again after the next activity in the log.
                log.activity().following.notified().await;
                continue;
            }
            sleep(COMMIT_TIMEOUT).await;
            if log.state().committed == committed {
                return;
            }
        }
    }

    /// Whether this replica has entries after `committed`, or lacks events that the leader has.
    fn expects_commit_after(&self, committed: Option<Id>) -> bool {
        let own_end = self.machine.stream.committed();
        let leaders_end = self.following.borrow().end();
        let lacks_events = leaders_end.is_some_and(|end| end > own_end);
        let has_uncommitted_entries = self.machine.log.state().last() > committed;
        has_uncommitted_entries || lacks_events
    }

    /// Keeps asking the leader where its events end, and stores each answer in `self.following`. The leader
    /// holds each call open until this replica lags. Never returns.
    async fn track_leaders_end(&self, leader: &Peer) -> Infallible {
        while let Ok(Reply::Sequence(latest)) = self.call(leader, Call::WatchLag(self.id)).await {
            self.following.send_modify(|following| {
                if let Following::Leader { end, .. } = following {
                    *end = latest;
                }
            });
        }
        // `watch_leader` decides whether the leader is lost.
        std::future::pending().await
    }
}
