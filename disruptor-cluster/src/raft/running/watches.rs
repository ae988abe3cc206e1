//! A leader's side of the watches. A watch is a request from a follower (a "call" here, unrelated to a
//! service's calls) that the leader leaves unanswered until it has news. Both sides notice when such a call
//! fails, so an idle group needs no heartbeats.

use std::io;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::replica::{Replica, not_leader};
use crate::raft::formats::message::{Reply, Report, View};
use crate::raft::formats::types::{Ballot, Member, ReplicaId, next_index};
use crate::raft::transport::watchers::Watcher;

/// A follower that lacks a committed entry for this long is told where the leader's events end.
const LAG_INTERVAL: Duration = Duration::from_millis(250);

/// A follower's call that the leader holds open. Dropping it marks the follower as gone, however the call has
/// ended.
struct OpenCall<'a> {
    leader: &'a Replica,
    follower: ReplicaId,
    call: u64,
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        // The call might have ended because its connection broke, and the follower can then elect another
        // leader at once. So after every call, this leader stops relying on its lease, and asks a majority
        // the next time that it confirms its lead.
        self.leader.give_up_lease();
        self.leader.watchers.send_modify(|all| {
            // The follower isn't gone if a newer call has replaced this one.
            if let Some(watcher) = all.get_mut(&self.follower)
                && watcher.call == self.call
            {
                watcher.left = Some(Instant::now());
            }
        });
    }
}

impl Replica {
    /// On a leader, holds a follower's call open, and counts the caller as present meanwhile. Replies with
    /// the leader's `View` and committed sequence as soon as that view differs from `known`, the caller's
    /// last one. Fails if this replica doesn't lead, or if a newer call replaces this one.
    pub(super) async fn hold_watch(
        &self,
        caller: &Member,
        report: Report,
        known: Option<View>,
    ) -> io::Result<Reply> {
        let vote = self.leading().ok_or_else(not_leader)?;
        let id = report.replica;
        // The caller counts as present until `this_call` is dropped.
        let this_call = self.add_watcher(caller, report)?;
        let caller_has_no_view = known.is_none();
        if caller_has_no_view {
            // The reply to a heartbeat shows whether the follower has missed or lost entries.
            self.send_heartbeat_now(id).await?;
        }
        let view = self.wait_for_new_view(caller, &this_call, vote, known).await?;
        let was_unreached = known.is_some_and(|known| !known.is_reached);
        if was_unreached && view.is_reached {
            // The leader sends entries on a connection of its own, and has only just got that connection to
            // the follower. An earlier heartbeat couldn't arrive, so send another.
            self.send_heartbeat_now(id).await?;
        }
        Ok(Reply::View(view, self.machine.stream.committed()))
    }

    /// Waits until the `View` for a caller differs from `known`, and returns it. Fails once this replica no
    /// longer leads under `vote`, or once the caller has made a newer call than `this_call`.
    async fn wait_for_new_view(
        &self,
        caller: &Member,
        this_call: &OpenCall<'_>,
        vote: Ballot,
        known: Option<View>,
    ) -> io::Result<View> {
        let id = this_call.follower;
        // A change of any of these may end the wait.
        let mut metrics = self.raft.server_metrics();
        let mut serving = self.is_serving.subscribe();
        let mut minority = self.lacks_majority.subscribe();
        let mut watchers = self.watchers.subscribe();
        let mut peers = self.endpoint.peers.connected.subscribe();
        while self.leading() == Some(vote) {
            let latest_call = watchers.borrow_and_update().get(&id).map(|it| it.call);
            if latest_call != Some(this_call.call) {
                break;
            }
            let lacks_majority = *minority.borrow_and_update();
            // `self.is_serving` holds `Some(true)` while this leader accepts events.
            let is_serving = *serving.borrow_and_update() == Some(true) && !lacks_majority;
            // Whether this node has its own connection to the caller's node, which the caller's disk
            // identifies.
            let is_reached = self.endpoint.peers.get(caller.disk).is_ok();
            let view = View { is_serving, is_member: self.counts_as_member(id), is_reached };
            if Some(view) != known {
                return Ok(view);
            }
            tokio::select! {
                biased;
                changed = metrics.changed() => changed.map_err(|_| not_leader())?,
                _ = serving.changed() => {}
                _ = minority.changed() => {}
                _ = watchers.changed() => {}
                _ = peers.changed() => {}
            }
        }
        Err(not_leader())
    }

    /// Whether a follower is among the latest members, or among the committed ones.
    fn counts_as_member(&self, id: ReplicaId) -> bool {
        // A follower that leaves must stay until its removal is committed. If that entry were lost, the
        // others could need its vote.
        self.members().all.contains_key(&id) || self.committed_members().all.contains_key(&id)
    }

    /// Counts the caller as present until the result is dropped. This replaces any earlier call from the
    /// caller's disk, which is the id of its data directory. Fails if its replica id belongs to another disk.
    fn add_watcher(&self, caller: &Member, report: Report) -> io::Result<OpenCall<'_>> {
        let id = report.replica;
        // A random number tells this call from the follower's earlier and later ones.
        let call = fastrand::u64(..);
        // An id never moves to another disk. A caller with a member's id and another disk is thus a copy.
        if self.members().all.get(&id).is_some_and(|member| member.disk != caller.disk) {
            return Err(io::Error::other("another server has this replica's id"));
        }
        self.watchers.send_modify(|all| {
            // Remove earlier calls by disk, not by id. A replica that takes a new id keeps its connection, so
            // its call under the old id would never end.
            all.retain(|_, it| it.member.disk != caller.disk);
            all.insert(id, Watcher { member: caller.clone(), report, call, left: None });
        });
        Ok(OpenCall { leader: self, follower: id, call })
    }

    /// On a leader, lets the followers know whether it lacks a majority. Only a change wakes their calls.
    pub(super) fn set_lacks_majority(&self, lacks_majority: bool) {
        self.lacks_majority.send_if_modified(|known| {
            let has_changed = *known != lacks_majority;
            *known = lacks_majority;
            has_changed
        });
    }

    /// On a leader, holds a follower's call open until that follower has lacked a committed entry for
    /// `LAG_INTERVAL`. Then replies with the leader's committed sequence, from which the follower learns how
    /// far behind it is. Fails if this replica doesn't lead.
    pub(super) async fn hold_lag_watch(&self, follower: ReplicaId) -> io::Result<Reply> {
        let mut applied = self.machine.next.subscribe();
        let mut serving = self.is_serving.subscribe();
        while self.leading().is_some() {
            // The check covers the entries that are applied so far, so only later ones may end the `select!`.
            applied.mark_unchanged();
            if self.lags_after_interval(follower).await {
                return Ok(Reply::Sequence(self.machine.stream.committed()));
            }
            // The follower has kept up, so the next check waits for a new entry or the end of the leadership.
            // `is_serving` becomes `None` when this replica is about to close.
            tokio::select! {
                biased;
                _ = serving.wait_for(Option::is_none) => {}
                () = self.wait_until(|| self.leading().is_none()) => {}
                _ = applied.changed() => {}
            }
        }
        Err(not_leader())
    }

    /// Waits for `LAG_INTERVAL`, and returns whether the follower may still lack an entry that was committed
    /// before the wait.
    async fn lags_after_interval(&self, follower: ReplicaId) -> bool {
        let committed_end = next_index(self.machine.log.state().committed);
        tokio::time::sleep(LAG_INTERVAL).await;
        // `matched` has the index after the last entry that each replica is known to have.
        self.matched().get(&follower).is_none_or(|follower_end| *follower_end < committed_end)
    }

    /// Makes the leader contact a follower at once: ends openraft's pause between retries to that follower,
    /// and sends a heartbeat. The reply shows whether the follower has missed or lost entries, or has a
    /// higher vote.
    async fn send_heartbeat_now(&self, follower: ReplicaId) -> io::Result<()> {
        self.raft.trigger().reset_backoff([follower]).await.map_err(io::Error::other)?;
        self.raft.trigger().heartbeat().await.map_err(io::Error::other)
    }
}
