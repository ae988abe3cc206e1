//! A leader's side of `Rpc::Watch` and `Rpc::WatchLag`, which it leaves unanswered until it has news.

use std::io;
use std::time::Duration;

use disruptor_engine::lock;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::replica::{Phase, Replica, not_leader};
use crate::raft::formats::message::{Reply, Report, View};
use crate::raft::formats::types::{Member, ReplicaId, next_index};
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
        *lock(&self.leader.lease_end) = Instant::now();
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
    /// On a leader, holds a follower's call open until its `View` differs from `last_view`. Fails if this
    /// replica no longer leads, or if a newer call replaces this one.
    pub(super) async fn hold_watch(
        &self,
        caller: &Member,
        report: Report,
        last_view: Option<View>,
    ) -> io::Result<Reply> {
        let vote = self.leading().ok_or_else(not_leader)?;
        let id = report.replica;
        let this_call = self.add_watcher(caller, report)?;
        if last_view.is_none() {
            // The follower begins to watch, or has waited too long for a commit.
            self.send_heartbeat_now(id).await?;
        }
        let mut metrics = self.raft.server_metrics();
        let mut phase = self.phase.subscribe();
        let mut lacks_majority = self.lacks_majority.subscribe();
        let mut watchers = self.watchers.subscribe();
        let mut peers = self.endpoint.peers.connected.subscribe();
        while self.leading() == Some(vote)
            && watchers.borrow_and_update().get(&id).is_some_and(|it| it.call_id == this_call.call_id)
        {
            let has_majority = !*lacks_majority.borrow_and_update();
            let view = View {
                is_serving: *phase.borrow_and_update() == Phase::Serving && has_majority,
                // Until its removal is committed, the others may need the follower's vote again.
                is_member: self.members().all.contains_key(&id)
                    || self.committed_members().all.contains_key(&id),
                is_reached: self.endpoint.peers.connected_by_disk(caller.disk).is_ok(),
            };
            if Some(view) != last_view {
                // An earlier heartbeat couldn't arrive without the leader's own connection.
                if view.is_reached && last_view.is_some_and(|last| !last.is_reached) {
                    self.send_heartbeat_now(id).await?;
                }
                return Ok(Reply::View(view, self.machine.stream.committed()));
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

    /// Counts a calling follower as present until the result is dropped. Replaces any earlier call from the
    /// same node.
    fn add_watcher(&self, caller: &Member, report: Report) -> io::Result<OpenCall<'_>> {
        let id = report.replica;
        let call_id = fastrand::u64(..);
        // A replica never moves to another disk. So if this id belongs to a member on another disk, the
        // caller is a copy of that member.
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

    /// On a leader, holds a follower's call open until that follower has lacked a committed entry for
    /// `LAG_INTERVAL`. Then replies with the leader's committed sequence, from which the follower learns how
    /// far behind it is. Fails if this replica doesn't lead.
    pub(super) async fn hold_lag_watch(&self, follower: ReplicaId) -> io::Result<Reply> {
        let mut applied = self.machine.applied_end.subscribe();
        let mut phase = self.phase.subscribe();
        while self.leading().is_some() {
            // The check below covers all entries so far, so only a later one should wake `applied.changed()`.
            applied.mark_unchanged();
            let committed_end = next_index(self.machine.log.state().committed);
            tokio::time::sleep(LAG_INTERVAL).await;
            if self.known_log_ends().get(&follower).is_none_or(|end| *end < committed_end) {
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

    /// Makes the leader contact a follower at once: ends openraft's pause between retries to that follower,
    /// and sends a heartbeat. The reply shows whether the follower has missed or lost entries, or has a
    /// higher vote.
    async fn send_heartbeat_now(&self, follower: ReplicaId) -> io::Result<()> {
        self.raft.trigger().reset_backoff([follower]).await.map_err(io::Error::other)?;
        self.raft.trigger().heartbeat().await.map_err(io::Error::other)
    }
}
