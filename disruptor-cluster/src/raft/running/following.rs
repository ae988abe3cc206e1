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
use crate::raft::formats::types::Id;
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
    /// replaced. Returns true if this replica was following that leader when the watch ended. It wasn't if,
    /// for example, the leader never replied, or turned out to be a former leader.
    pub(super) async fn follow(&self, leader: &Standing) -> io::Result<bool> {
        // A peer is looked up by the id of its data directory, `disk`. This fails if it isn't connected.
        let Ok(peer) = self.endpoint.peers.get(leader.member.disk) else { return Ok(false) };
        self.join_history(&peer, leader).await?;
        Ok(self.watch_leader(&peer, leader).await)
    }

    /// Adopts the leader's history if this replica has none. But if the leader's events don't continue this
    /// replica's events, the replica reopens with an empty stream, and this call never returns.
    async fn join_history(&self, peer: &Peer, leader: &Standing) -> io::Result<()> {
        let Some(history) = leader.history else { return Ok(()) };
        if self.history().is_some() {
            return Ok(());
        }
        // `self.past` says from which history this replica's events come.
        let crosses_recovery = history.generation > 0 && self.past.history() != Some(history);
        // Salvaged events are those that this replica has only in a former Raft log. A recovery may have
        // dropped them, although this replica has acknowledged them. The application may even have stored
        // their results, such as a service's outputs. So across a recovery, compare them with the leader's.
        // Within one history that is needless: the leader has them too, or they were never committed.
        let salvaged = if crosses_recovery { self.salvaged } else { None };
        let has_events = self.machine.stream.committed() > 0 || salvaged.is_some();
        // The stream's events, in contrast, are compared even within one history. This replica may be a
        // restored copy of the group's only voter, and may have accepted other events since the restore.
        let can_join = !has_events || {
            let leaders_stream = self.origin(peer.member.disk, leader.history).await?;
            leaders_stream.continues(&self.machine, salvaged).await?
        };
        if !can_join {
            tracing::debug!(group = self.key.name, "the leader's events don't continue this stream");
            let first_sequence = 0;
            self.order(Order::Reopen(Repair::Restart(first_sequence)));
            // Reopening ends this replica's run, and this task with it.
            return std::future::pending().await;
        }
        self.machine.log.adopt(history);
        Ok(())
    }

    /// Asks the leader for each change of its `View`, and stores the replies in `self.following`. The watch
    /// ends when the leader is gone or replaced, or this replica leads. Returns whether this replica was
    /// following the leader until then. That is false if the leader hasn't replied since the watch began or a
    /// commit became overdue, or if its last reply came when a successor was already known.
    async fn watch_leader(&self, peer: &Peer, leader: &Standing) -> bool {
        let mut reports = self.report.subscribe();
        // This future keeps the end of the leader's events up to date in `self.following`. It is created
        // outside the loop, so that its call stays open from one `watch_once` to the next.
        let mut tracking = pin!(self.track_end(peer));
        // The view in the leader's last reply. `None` before the first reply, and after an overdue commit.
        let mut known_view = None;
        let was_following = loop {
            let event = self.watch_once(peer, leader, known_view, &mut reports, tracking.as_mut()).await;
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
                    // The reply may come from a leader that doesn't know yet that it has been replaced.
                    if self.knows_successor_of(leader) {
                        break false;
                    }
                }
                // The next call carries the new report.
                WatchEvent::ReportChanged => {}
                // Send the next call without a view, as a new follower would. The leader then announces its
                // last commit again.
                WatchEvent::CommitOverdue => known_view = None,
                WatchEvent::Ended => break known_view.is_some(),
            }
        };
        if was_following && self.vote().leader == leader.replica {
            // This replica's vote still names the lost leader. End that leader's lease, so that an election
            // needn't wait for the lease to run out.
            self.end_lease().await;
        }
        self.set_following(Following::Nobody(None));
        was_following
    }

    /// Sends this replica's report to the leader, which replies once its view differs from `known_view`.
    /// Returns that reply, or whatever else ends the wait first. Meanwhile, this keeps `tracking` running.
    async fn watch_once(
        &self,
        peer: &Peer,
        leader: &Standing,
        known_view: Option<View>,
        reports: &mut watch::Receiver<Report>,
        tracking: Pin<&mut impl Future<Output = Infallible>>,
    ) -> WatchEvent {
        let report = reports.borrow_and_update().clone();
        let has_replied = known_view.is_some();
        // A successor is a leader that has won a later election. It ends the wait only if there is a
        // `known_view`. Otherwise `watch_leader` checks for a successor once the reply has come.
        let has_ended = || (self.knows_successor_of(leader) && has_replied) || self.leading().is_some();
        tokio::select! {
            biased;
            reply = self.call(peer, Call::Watch(report, known_view)) => match reply {
                Ok(Reply::View(view, end)) => WatchEvent::Replied(view, end),
                _ => WatchEvent::Ended,
            },
            () = self.wait_until(has_ended) => WatchEvent::Ended,
            _ = reports.changed() => WatchEvent::ReportChanged,
            never = tracking => match never {},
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

    /// Ends the last leader's lease, during which openraft grants no votes. To do so, this pretends that the
    /// leader hands the leadership over to itself. Nothing else changes, so if the leader is alive after all,
    /// its next append renews the lease.
    pub(super) async fn end_lease(&self) {
        let vote = self.vote();
        // There is a lease to end only if another replica has won the election.
        if vote.is_won && vote.leader != self.id {
            // Only the target of a handover waits for this entry, and this replica isn't the target.
            let last_log_id = None;
            let request = TransferLeaderRequest::new(vote.into(), vote.leader, last_log_id);
            // This fails only if openraft has stopped, which ends this replica's run anyway.
            let _ = self.raft.handle_transfer_leader(request).await;
        }
    }

    /// Returns once this replica expects a commit, and none has come for `COMMIT_TIMEOUT`. A leader announces
    /// each commit only once, so a broken connection or a restart can lose the last announcement.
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

    /// Keeps asking the leader where its events end, and stores that in `self.following`. The leader replies
    /// only when this replica lags. Never returns.
    async fn track_end(&self, leader: &Peer) -> Infallible {
        while let Ok(Reply::Sequence(latest)) = self.call(leader, Call::WatchLag(self.id)).await {
            self.following.send_modify(|following| {
                if let Following::Leader { end, .. } = following {
                    *end = latest;
                }
            });
        }
        // A failed call must not end the watch of the leader, because a leader of an earlier release fails
        // every `WatchLag`. So only the updates of `end` stop.
        std::future::pending().await
    }
}
