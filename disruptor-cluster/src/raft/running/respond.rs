//! Responds to the calls of other nodes.

use std::io;
use std::sync::Arc;

use disruptor_engine::lock;
use openraft::ReadPolicy;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};

use super::node::Node;
use super::replica::{Order, Replica, SUPERSEDED, not_leader};
use crate::raft::formats::message::{Call, Protocol, Reply, Request};
use crate::raft::formats::types::{Ballot, History, Id, Key, Member, Types, next_index};
use crate::raft::storage::store::Repair;
use crate::raft::transport::connect::Incoming;
use crate::raft::transport::link::{Link, frame};
use crate::raft::world::World;

/// A follower takes no more entries while this many committed bytes wait to be applied.
const MAX_UNAPPLIED_BYTES: u64 = 64 << 20;

/// The same for events that a full disk doesn't take. Up to here, progress still arrives, which lets
/// retention make room.
const MAX_UNSTORED_BYTES: usize = 4 << 20;

fn refusal(error: impl ToString) -> Reply {
    Reply::Refused(error.to_string())
}

/// Decodes a request from another node, carries it out, and sends the reply. Errors are sent as refusals.
pub(super) async fn respond(node: Arc<Node>, Incoming { caller, link, number, request }: Incoming) {
    let world = &*node.endpoint.world;
    let reply = match postcard::from_bytes(&request) {
        Err(_) => refusal("the request is unknown; run the same version on all servers"),
        Ok(Request::Relay(request)) => match lock(&node.relay).clone() {
            Some(relay) => {
                let job = move || link.send(number, &Reply::Relayed(relay(&request).into()));
                return world.run(Box::new(job));
            }
            None => Reply::Done,
        },
        Ok(Request::Salvage(key, history, wanted)) => match node.site(&key) {
            Ok(site) => return respond_from_disk(world, link, number, move || site.salvage(history, wanted)),
            Err(error) => refusal(error),
        },
        Ok(Request::GiveUp(key)) => match node.site(&key) {
            Ok(site) => {
                site.let_give_up();
                Reply::Done
            }
            Err(error) => refusal(error),
        },
        Ok(Request::Returning(key, term)) => {
            node.returns.expect(key, caller.disk, term);
            Reply::Done
        }
        Ok(Request::IsLeaving) if *lock(&node.leaves) > 0 => Reply::Done,
        Ok(Request::IsLeaving) => refusal("it stays"),
        Ok(Request::Groups) => Reply::Groups(node.undeleted_groups().await),
        Ok(Request::Group(key, history, call)) => match node.replica(&key) {
            Err(error) => refusal(error),
            Ok(replica) => match (replica.refusal_of(history, &call), call) {
                (Some(refusal), _) => refusal,
                (None, Call::Fetch(fetch)) => {
                    let machine = replica.machine.clone();
                    return respond_from_disk(world, link, number, move || machine.fetch(fetch));
                }
                (None, call) => replica.respond(&node, &caller, call).await.unwrap_or_else(refusal),
            },
        },
    };
    link.send(number, &reply);
}

/// Reads and encodes a large reply in a job, because both would hold up the thread of all groups.
fn respond_from_disk(
    world: &dyn World,
    link: Arc<Link>,
    number: u64,
    read: impl FnOnce() -> io::Result<Reply> + Send + 'static,
) {
    world.run(Box::new(move || {
        let reply = read().unwrap_or_else(refusal);
        link.send_frame(frame(number, &reply, Vec::new()));
    }));
}

impl Replica {
    /// Returns the reply to a call that this replica must not take, or `None` if it may. `theirs` is the
    /// caller's history. A replica without a history adopts `theirs` with the first message of Raft, and one
    /// whose history `theirs` supersedes is ordered to take a new id.
    fn refusal_of(&self, theirs: Option<History>, call: &Call) -> Option<Reply> {
        let own = self.history();
        // These calls are for replicas of any history.
        if matches!(call, Call::Survey { .. } | Call::Resolve) {
            return None;
        }
        if let (Some(own), Some(theirs)) = (own, theirs) {
            if own.supersedes(theirs) {
                return Some(Reply::Superseded);
            }
            if theirs.supersedes(own) {
                self.order(SUPERSEDED);
                return Some(refusal("the replica is about to join this history"));
            }
        }
        if let Call::Raft(to, _) = call {
            if *to != self.id {
                return Some(refusal("that replica no longer exists"));
            }
            if self.is_in_doubt() {
                return Some(refusal("the replica's disk is a copy"));
            }
            // Only a group that has this replica as a member knows its id, so its history may be adopted.
            if let (None, Some(theirs)) = (own, theirs)
                && self.machine.log.adopt(theirs) == theirs
            {
                return None;
            }
        }
        let is_same_history = own.is_some() && own == theirs;
        if is_same_history { None } else { Some(refusal("the replica has another history")) }
    }

    /// Responds to a call of another node, or of this one.
    ///
    /// Rare calls are boxed, because the future of every append would otherwise have their size.
    pub(crate) async fn respond(&self, node: &Node, caller: &Member, call: Call) -> io::Result<Reply> {
        Ok(match call {
            Call::Raft(_, message) => self.pass_to_raft(caller, message).await?,
            Call::Survey { is_first } => {
                if is_first {
                    self.has_company.notify_one();
                }
                Reply::Standing(Box::new(self.standing()))
            }
            Call::Watch(report, known) => Box::pin(self.hold_watch(caller, report, known)).await?,
            Call::HandOver(to) => {
                self.order(Order::HandOver(to));
                Reply::Done
            }
            Call::ReadIndex => {
                // The list stays readable, so that the server can tell which pipelines are affected.
                if let Some(rival) = self.rival(node).filter(|it| it.prevails && self.key != Key::REGISTRY) {
                    return Err(io::Error::other(rival.alert));
                }
                let confirmed = Box::pin(self.raft.ensure_linearizable(ReadPolicy::ReadIndex));
                confirmed.await.map_err(|_| not_leader())?;
                Reply::Sequence(self.machine.stream.committed())
            }
            Call::Resolve => Box::pin(self.resolve(node)).await.map(|()| Reply::Done)?,
            Call::Publish(event) => Reply::Sequence(Box::pin(node.registry.publish(&event)).await?),
            Call::WatchLag(follower) => Box::pin(self.hold_lag_watch(follower)).await?,
            Call::Remove(name) => Box::pin(self.remove_voter(&name)).await?,
            Call::Fetch(fetch) => self.machine.unblock(|machine| machine.fetch(fetch)).await?,
        })
    }

    /// Whether this follower may take more entries. It may not while too many committed entries wait to be
    /// applied, or while its disk is full and too many events are only in memory.
    fn has_room_for_entries(&self) -> bool {
        let applied = self.machine.state().applied.last;
        let log = self.machine.log.state();
        let unapplied =
            log.bytes_from(next_index(applied)).saturating_sub(log.bytes_from(next_index(log.committed)));
        drop(log);
        unapplied < MAX_UNAPPLIED_BYTES
            && (self.report.borrow().has_room || self.machine.stream.unwritten_bytes() < MAX_UNSTORED_BYTES)
    }

    /// Converts another replica's request for a vote into openraft's type. `is_transfer` says that a leader
    /// is handing over to the candidate. The request may then end that leader's lease, during which this
    /// replica would refuse its vote.
    fn vote_request(&self, vote: Ballot, last: Option<Id>, is_transfer: bool) -> VoteRequest<Types> {
        // The message doesn't name the leader that hands over, but its successor is a candidate in the next
        // term. So the request may end the lease of an earlier term, and never that of a newer leader.
        let own = self.vote();
        let ends_lease = is_transfer && own.term < vote.term;
        VoteRequest {
            vote: vote.into(),
            last_log_id: last.map(Into::into),
            leadership_transfer_from: if ends_lease { Some(own.into()) } else { None },
        }
    }

    /// Passes a message of Raft to openraft, unless the replica can't take entries or a snapshot now.
    async fn pass_to_raft(&self, caller: &Member, message: Protocol) -> io::Result<Reply> {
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
                // `checked` covers only committed events, so it is valid even if the sender no longer leads.
                self.machine.stream.set_checked(checked);
                let prev_log_id = previous.map(Into::into);
                let leader_commit = committed.map(Into::into);
                let entries = entries.into_iter().map(Into::into).collect();
                let request = AppendEntriesRequest { vote: vote.into(), prev_log_id, entries, leader_commit };
                match self.raft.append_entries(request).await.map_err(io::Error::other)? {
                    Ok(last) => Reply::Appended(last.map(Into::into)),
                    Err(AppendError::Conflict { log_id, .. }) => Reply::Conflict(log_id.into()),
                    Err(AppendError::HigherVote(vote)) => Reply::Vote(vote.into()),
                }
            }
            Protocol::Vote { vote, last, is_transfer, is_pre_vote } => {
                let request = self.vote_request(vote, last, is_transfer);
                let response = if is_pre_vote {
                    Box::pin(self.raft.pre_vote(request)).await
                } else {
                    Box::pin(self.raft.vote(request)).await
                };
                let response = response.map_err(io::Error::other)?;
                let vote = response.vote.into();
                let last = response.last_log_id.map(Into::into);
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
                let installed = self
                    .raft
                    .install_full_snapshot(vote.into(), applied.into_snapshot(Some(origin.into_copy())));
                Reply::Vote(Box::pin(installed).await.map_err(io::Error::other)?.vote.into())
            }
            Protocol::Forgot => {
                self.order(Order::Reopen(Repair::Forget("it has lost entries that it had acknowledged")));
                Reply::Done
            }
        })
    }
}
