//! Responds to the calls of other nodes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use tokio::time::Instant;

use super::node::Node;
use super::replica::{Order, Replica, SUPERSEDED, Watcher};
use crate::lock::lock;
use crate::raft::formats::message::{Call, Protocol, Reply, Report, Request, View};
use crate::raft::formats::types::{History, Key, Member, ReplicaId};
use crate::raft::storage::log::next_index;
use crate::raft::storage::store::Repair;
use crate::raft::transport::link::{Link, frame};

/// A follower takes no more entries while this many committed bytes wait to be applied.
const MAX_UNAPPLIED_BYTES: u64 = 64 << 20;

/// The same for events that a full disk doesn't take. Up to here, progress still arrives, which lets
/// retention make room.
const MAX_UNSTORED_BYTES: usize = 4 << 20;

/// A follower that lacks a committed entry for this long is told where the leader's events end.
const LAG_INTERVAL: Duration = Duration::from_millis(250);

fn refusal(error: impl ToString) -> Reply {
    Reply::Refused(error.to_string())
}

fn not_leader() -> io::Error {
    io::Error::other("the other server doesn't lead it now")
}

pub(crate) async fn respond(
    node: Arc<Node>,
    caller: Arc<Member>,
    link: Arc<Link>,
    number: u64,
    request: Bytes,
) {
    let reply = match postcard::from_bytes(&request) {
        Err(_) => refusal("the request is unknown; run the same version on all servers"),
        Ok(Request::Relay(request)) => match lock(&node.relay).clone() {
            Some(relay) => {
                let job = move || link.send(number, &Reply::Relayed(relay(&request).into()));
                return node.world.run(Box::new(job));
            }
            None => Reply::Done,
        },
        Ok(Request::Salvage(key, history, wanted)) => match node.site(&key) {
            Ok(site) => {
                let reply = move || site.salvage(history, wanted).unwrap_or_else(refusal);
                return node
                    .world
                    .run(Box::new(move || link.send_frame(frame(number, &reply(), Vec::new()))));
            }
            Err(error) => refusal(error),
        },
        Ok(Request::GiveUp(key)) => node.site(&key).map_or_else(refusal, |site| {
            site.let_give_up();
            Reply::Done
        }),
        Ok(Request::Returning(key, term)) => {
            node.expect_return(key, caller.disk, term);
            Reply::Done
        }
        Ok(Request::IsLeaving) if *lock(&node.leaves) > 0 => Reply::Done,
        Ok(Request::IsLeaving) => refusal("it stays"),
        Ok(Request::Groups) => Reply::Groups(node.undeleted_groups().await),
        Ok(Request::Group(key, history, call)) => match (node.replica(&key), call) {
            (Err(error), _) => refusal(error),
            (Ok(replica), call) => match (replica.admit(history, &call), call) {
                (Some(refusal), _) => refusal,
                (None, Call::Fetch(fetch)) => {
                    let machine = replica.machine.clone();
                    let reply = move || machine.fetch(fetch).unwrap_or_else(refusal);
                    return node
                        .world
                        .run(Box::new(move || link.send_frame(frame(number, &reply(), Vec::new()))));
                }
                (None, call) => replica.respond(&caller, call).await.unwrap_or_else(refusal),
            },
        },
    };
    link.send(number, &reply);
}

impl Replica {
    /// Returns the reply to a call that this replica must not take.
    fn admit(&self, theirs: Option<History>, call: &Call) -> Option<Reply> {
        let (own, is_for_me) = (self.history(), matches!(call, Call::Raft(to, _) if *to == self.id));
        match (own, theirs, call) {
            (.., Call::Survey { .. } | Call::Resolve) => None,
            (Some(own), Some(theirs), _) if own.supersedes(theirs) => Some(Reply::Superseded),
            (Some(own), Some(theirs), _) if theirs.supersedes(own) => {
                self.order(SUPERSEDED);
                Some(refusal("the replica is about to join this history"))
            }
            (.., Call::Raft(..)) if !is_for_me => Some(refusal("that replica no longer exists")),
            (.., Call::Raft(..)) if self.is_in_doubt() => Some(refusal("the replica's disk is a copy")),
            // Only a group that has this replica as a member knows its id.
            (None, Some(theirs), Call::Raft(..)) if self.machine.log.adopt(theirs) == theirs => None,
            (Some(_), ..) if own == theirs => None,
            _ => Some(refusal("the replica has another history")),
        }
    }

    /// Rare calls are boxed, because the future of every append would otherwise have their size.
    pub(crate) async fn respond(self: &Arc<Self>, caller: &Member, call: Call) -> io::Result<Reply> {
        Ok(match call {
            Call::Raft(_, message) => self.take(caller, message).await?,
            Call::Survey { is_first } => {
                is_first.then(|| self.has_company.notify_one());
                Reply::Standing(Box::new(self.standing()))
            }
            Call::Watch(report, known) => Box::pin(self.hold_watch(caller, report, known)).await?,
            Call::HandOver(to) => {
                self.order(Order::HandOver(to));
                Reply::Done
            }
            Call::ReadIndex => {
                // The list stays readable, so that the server can tell which pipelines are affected.
                if let Some(rival) = self.rival().filter(|it| it.prevails && self.key != Key::REGISTRY) {
                    return Err(io::Error::other(rival.alert));
                }
                let confirmed = Box::pin(self.raft.ensure_linearizable(ReadPolicy::ReadIndex));
                confirmed.await.map_err(|_| not_leader())?;
                Reply::Sequence(self.machine.stream.committed())
            }
            Call::Resolve => Box::pin(self.resolve()).await.map(|()| Reply::Done)?,
            Call::Publish(event) => Reply::Sequence(Box::pin(self.node.registry.publish(&event)).await?),
            Call::WatchLag(follower) => Box::pin(self.hold_lag_watch(follower)).await?,
            Call::Remove(name) => Box::pin(self.remove_voter(&name)).await?,
            Call::Fetch(fetch) => self.machine.unblock(|machine| machine.fetch(fetch)).await?,
        })
    }

    fn has_room_for_entries(&self) -> bool {
        let applied = self.machine.state().applied.last;
        let log = self.machine.log.state();
        let unapplied =
            log.bytes_from(next_index(applied)).saturating_sub(log.bytes_from(next_index(log.committed)));
        drop(log);
        unapplied < MAX_UNAPPLIED_BYTES
            && (self.report.borrow().has_room || self.machine.stream.unwritten_bytes() < MAX_UNSTORED_BYTES)
    }

    async fn take(&self, caller: &Member, message: Protocol) -> io::Result<Reply> {
        Ok(match message {
            Protocol::Append { ref entries, .. } if !entries.is_empty() && !self.has_room_for_entries() => {
                refusal("the replica's disk is full, or too slow")
            }
            Protocol::Append { ref entries, .. }
                if !entries.is_empty() && self.machine.state().is_partial =>
            {
                refusal("the replica is catching up")
            }
            Protocol::Append { vote, previous, entries, committed, checked } => {
                // It concerns only committed events, so it holds even if its sender no longer leads.
                self.machine.stream.set_checked(checked);
                let (prev_log_id, leader_commit) = (previous.map(Into::into), committed.map(Into::into));
                let entries = entries.into_iter().map(Into::into).collect();
                let request = AppendEntriesRequest { vote: vote.into(), prev_log_id, entries, leader_commit };
                match self.raft.append_entries(request).await.map_err(io::Error::other)? {
                    Ok(last) => Reply::Appended(last.map(Into::into)),
                    Err(AppendError::Conflict { log_id, .. }) => Reply::Conflict(log_id.into()),
                    Err(AppendError::HigherVote(vote)) => Reply::Vote(vote.into()),
                }
            }
            Protocol::Vote { vote, last, is_transfer, is_pre_vote } => {
                // The message doesn't name the leader that hands over, but a successor stands in the term
                // after that leader's. So it may end the lease of an earlier term, and never that of a newer
                // leader.
                let own = self.vote();
                let ends_lease = is_transfer && own.term < vote.term;
                let request = VoteRequest {
                    vote: vote.into(),
                    last_log_id: last.map(Into::into),
                    leadership_transfer_from: ends_lease.then(|| own.into()),
                };
                let response = if is_pre_vote {
                    Box::pin(self.raft.pre_vote(request)).await
                } else {
                    Box::pin(self.raft.vote(request)).await
                };
                let response = response.map_err(io::Error::other)?;
                let (vote, last) = (response.vote.into(), response.last_log_id.map(Into::into));
                Reply::Voted { vote, last, is_granted: response.vote_granted }
            }
            Protocol::Transfer { vote, to, last } => {
                let request = TransferLeaderRequest::new(vote.into(), to, last.map(Into::into));
                Box::pin(self.raft.handle_transfer_leader(request))
                    .await
                    .map_err(io::Error::other)?
                    .map_err(io::Error::other)?;
                Reply::Done
            }
            // openraft would confirm a second snapshot while the first is still being installed.
            Protocol::Snapshot { .. } if self.machine.state().installing.is_some() => {
                refusal("the replica is catching up")
            }
            Protocol::Snapshot { vote, applied } => {
                let origin = Box::pin(self.origin(caller.disk, self.history())).await?;
                let installed =
                    self.raft.install_full_snapshot(vote.into(), applied.into_snapshot(Some(origin)));
                Reply::Vote(Box::pin(installed).await.map_err(io::Error::other)?.vote.into())
            }
            Protocol::Forgot => {
                self.order(Order::Reopen(Repair::Forget("it has lost entries that it had acknowledged")));
                Reply::Done
            }
        })
    }

    async fn hold_lag_watch(&self, follower: ReplicaId) -> io::Result<Reply> {
        let (mut applied, mut serving) = (self.machine.next.subscribe(), self.is_serving.subscribe());
        while self.leading().is_some() {
            applied.mark_unchanged();
            let committed = next_index(self.machine.log.state().committed);
            tokio::time::sleep(LAG_INTERVAL).await;
            if self.matched().get(&follower).is_none_or(|next| *next < committed) {
                return Ok(Reply::Sequence(self.machine.stream.committed()));
            }
            tokio::select! {
                biased;
                _ = serving.wait_for(Option::is_none) => {}
                () = self.wait_until(|| self.leading().is_none()) => {}
                _ = applied.changed() => {}
            }
        }
        Err(not_leader())
    }

    /// Sends a heartbeat, because the follower may have missed or lost entries, or have a higher vote.
    async fn greet(&self, follower: ReplicaId) -> io::Result<()> {
        self.raft.trigger().reset_backoff([follower]).await.map_err(io::Error::other)?;
        self.raft.trigger().heartbeat().await.map_err(io::Error::other)
    }

    /// Counts the caller as a follower, until the view differs from the one that it knows.
    async fn hold_watch(&self, caller: &Member, report: Report, known: Option<View>) -> io::Result<Reply> {
        /// Also runs when the connection fails.
        struct Leaving<'a>(&'a Replica, u64, u64);

        impl Drop for Leaving<'_> {
            fn drop(&mut self) {
                let Self(replica, id, call) = *self;
                replica.watchers.send_modify(|all| {
                    all.get_mut(&id)
                        .filter(|it| it.call == call)
                        .into_iter()
                        .for_each(|it| it.left = Some(Instant::now()));
                });
            }
        }

        let (vote, id, call) = (self.leading().ok_or_else(not_leader)?, report.replica, fastrand::u64(..));
        // A replica's id never moves to another disk, so the caller is a copy of that member.
        if self.members().all.get(&id).is_some_and(|member| member.disk != caller.disk) {
            return Err(io::Error::other("another server has this replica's id"));
        }
        self.watchers.send_modify(|all| {
            // A replica that has taken a new id keeps its connection, so its earlier call would never end.
            all.retain(|_, it| it.member.disk != caller.disk);
            all.insert(id, Watcher { member: caller.clone(), report, call, left: None });
        });
        let _leaving = Leaving(self, id, call);
        if known.is_none() {
            self.greet(id).await?;
        }
        let (mut metrics, mut serving, mut watchers) =
            (self.raft.server_metrics(), self.is_serving.subscribe(), self.watchers.subscribe());
        let mut peers = self.node.peers.connected.subscribe();
        while self.leading() == Some(vote)
            && watchers.borrow_and_update().get(&id).is_some_and(|it| it.call == call)
        {
            let is_serving = *serving.borrow_and_update() == Some(true);
            let is_reached = self.node.peers.get(caller.disk).is_ok();
            let view = View { is_serving, is_member: self.members().all.contains_key(&id), is_reached };
            if is_reached && known.is_some_and(|known| !known.is_reached) {
                // The first greeting found no connection.
                self.greet(id).await?;
            }
            if Some(view) != known {
                return Ok(Reply::View(view, self.machine.stream.committed()));
            }
            tokio::select! {
                biased;
                changed = metrics.changed() => changed.map_err(|_| not_leader())?,
                _ = serving.changed() => {}
                _ = watchers.changed() => {}
                _ = peers.changed() => {}
            }
        }
        Err(not_leader())
    }
}
