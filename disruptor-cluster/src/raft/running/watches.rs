//! A leader's side of the watches. A watch is a request from a follower (a "call" here, unrelated to a
//! service's calls) that the leader leaves unanswered until it has news. Both sides notice when such a call
//! fails, so an idle group needs no heartbeats.

use std::io;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::replica::{Phase, Replica, not_leader};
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
    call_id: u64,
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        // The call may have ended because the follower's connection broke. The followers can then elect
        // another leader at once. So give up the lease, which lets this leader act without asking them.
        self.leader.give_up_lease();
        self.leader.watchers.send_modify(|all| {
            // The follower isn't gone if a newer call has replaced this one.
            if let Some(watcher) = all.get_mut(&self.follower)
                && watcher.call_id == self.call_id
            {
                watcher.call_ended_at = Some(Instant::now());
            }
        });
    }
}

impl Replica {
    /// On a leader, holds a follower's call open until there is news, and then replies with a `View` and the
    /// committed sequence. `last_view` is the view that the follower already has.
    ///
    /// Fails if this replica doesn't lead, or if a newer call replaces this one.
    pub(super) async fn hold_watch(
        &self,
        caller: &Member,
        report: Report,
        last_view: Option<View>,
    ) -> io::Result<Reply> {
        let vote = self.leading().ok_or_else(not_leader)?;
        let id = report.replica;
        // The caller counts as present until `this_call` is dropped.
        let this_call = self.add_watcher(caller, report)?;
        if last_view.is_none() {
            // A follower sends no view when it begins to watch, or when it has waited too long for a commit.
            // Send it a heartbeat, whose reply shows whether it has missed or lost entries.
            self.send_heartbeat_now(id).await?;
        }
        let view = self.wait_for_new_view(caller, &this_call, vote, last_view).await?;
        let was_unreached = last_view.is_some_and(|last| !last.is_reached);
        if was_unreached && view.is_reached {
            // Heartbeats use the leader's own connection to the follower, which has only just come up. An
            // earlier heartbeat couldn't arrive, so send another.
            self.send_heartbeat_now(id).await?;
        }
        Ok(Reply::View(view, self.machine.stream.committed()))
    }

    /// Waits until the `View` for a caller differs from `last_view`, and returns it. Fails once this replica
    /// no longer leads under `vote`, or once the caller has made a newer call than `this_call`.
    async fn wait_for_new_view(
        &self,
        caller: &Member,
        this_call: &OpenCall<'_>,
        vote: Ballot,
        last_view: Option<View>,
    ) -> io::Result<View> {
        let id = this_call.follower;
        // A change of any of these may end the wait.
        let mut metrics = self.raft.server_metrics();
        let mut phase = self.phase.subscribe();
        let mut lacks_majority = self.lacks_majority.subscribe();
        let mut watchers = self.watchers.subscribe();
        let mut peers = self.endpoint.peers.connected.subscribe();
        while self.leading() == Some(vote) {
            let latest_call_id = watchers.borrow_and_update().get(&id).map(|watcher| watcher.call_id);
            if latest_call_id != Some(this_call.call_id) {
                break;
            }
            let has_majority = !*lacks_majority.borrow_and_update();
            let is_serving = *phase.borrow_and_update() == Phase::Serving && has_majority;
            // The call came on the follower's connection. To send entries, the leader needs its own
            // connection to that node, which `disk` identifies.
            let is_reached = self.endpoint.peers.connected_by_disk(caller.disk).is_ok();
            let view = View { is_serving, is_member: self.counts_as_member(id), is_reached };
            if Some(view) != last_view {
                return Ok(view);
            }
            tokio::select! {
                biased;
                changed = metrics.changed() => changed.map_err(|_| not_leader())?,
                _ = phase.changed() => {}
                _ = lacks_majority.changed() => {}
                _ = watchers.changed() => {}
                _ = peers.changed() => {}
            }
        }
        Err(not_leader())
    }

    /// Whether a follower is among the latest members, or among the committed ones.
    fn counts_as_member(&self, id: ReplicaId) -> bool {
        // A follower must keep running until its removal is committed. Until then the removal can be lost,
        // and the others could need the follower's vote again.
        self.members().all.contains_key(&id) || self.committed_members().all.contains_key(&id)
    }

    /// Counts a calling follower as present until the result is dropped. Replaces any earlier call from the
    /// same node.
    fn add_watcher(&self, caller: &Member, report: Report) -> io::Result<OpenCall<'_>> {
        let id = report.replica;
        let call_id = fastrand::u64(..);
        // `disk` identifies a node's data directory, and a replica never moves to another one. So if this id
        // belongs to a member on another disk, the caller is a copy of that member.
        if self.members().all.get(&id).is_some_and(|member| member.disk != caller.disk) {
            return Err(io::Error::other("another server has this replica's id"));
        }
        self.watchers.send_modify(|all| {
            // Remove earlier calls by disk, not by id. A replica that takes a new id keeps its connection, so
            // its call under the old id would never end.
            all.retain(|_, it| it.member.disk != caller.disk);
            all.insert(id, Watcher { member: caller.clone(), report, call_id, call_ended_at: None });
        });
        Ok(OpenCall { leader: self, follower: id, call_id })
    }

    /// On a leader, lets the followers know whether it lacks a majority. Only a change wakes their calls.
    pub(super) fn announce_lack_of_majority(&self, lacks_majority: bool) {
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
        let mut applied = self.machine.applied_end.subscribe();
        let mut phase = self.phase.subscribe();
        while self.leading().is_some() {
            // The check below covers all entries so far, so only a later one should wake `applied.changed()`.
            applied.mark_unchanged();
            if self.lags_after_interval(follower).await {
                return Ok(Reply::Sequence(self.machine.stream.committed()));
            }
            // The follower has kept up, so the next check waits for a new entry or the end of the leadership.
            tokio::select! {
                biased;
                _ = phase.wait_for(|it| *it == Phase::Closing) => {}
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
        let Some(follower_end) = self.known_log_ends().get(&follower).copied() else { return true };
        follower_end < committed_end
    }

    /// Makes the leader contact a follower at once: ends openraft's pause between retries to that follower,
    /// and sends a heartbeat. The reply shows whether the follower has missed or lost entries, or has a
    /// higher vote.
    async fn send_heartbeat_now(&self, follower: ReplicaId) -> io::Result<()> {
        self.raft.trigger().reset_backoff([follower]).await.map_err(io::Error::other)?;
        self.raft.trigger().heartbeat().await.map_err(io::Error::other)
    }
}
