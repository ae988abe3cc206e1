//! Responds to the calls of other nodes.

use std::io;
use std::sync::Arc;

use disruptor_engine::lock;
use openraft::ReadPolicy;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};

use super::node::Node;
use super::replica::{Order, Replica, SUPERSEDED, not_leader};
use crate::raft::decisions::conflict::{lacks_applied_events, lacks_committed_entry};
use crate::raft::formats::message::{Protocol, Reply, Request, Rpc};
use crate::raft::formats::types::{Applied, Ballot, HistoryId, Key, Member, next_index};
use crate::raft::storage::store::Repair;
use crate::raft::transport::connect::Incoming;
use crate::raft::transport::link::{Link, unexpected};
use crate::raft::world::World;

/// A follower takes no more entries while this many committed bytes wait to be applied.
const MAX_UNAPPLIED_BYTES: u64 = 64 << 20;

/// A follower whose disk is full takes no more entries while this many bytes of events wait for its journal.
/// Below this limit, entries with the consumers' progress still arrive, which lets retention make room.
const MAX_UNSTORED_BYTES: usize = 4 << 20;

const CATCHING_UP: &str = "the replica is catching up";

fn refusal(error: impl ToString) -> Reply {
    Reply::Refused(error.to_string())
}

/// Decodes a request from another node, carries it out, and sends the reply under the request's `number`.
/// Errors are sent as refusals.
pub(super) async fn respond(node: Arc<Node>, Incoming { caller, link, number, request }: Incoming) {
    let world = &*node.endpoint.world;
    let Ok(decoded) = link.decode(request, world).await else {
        return link.send(number, &refusal("the request is unknown; run the same version on all servers"));
    };
    // The arms that `return` pass work that may block to a job, which sends the reply itself.
    let reply = match decoded {
        // A request for the application. `responder` is the function that it has registered to respond.
        Request::Application(request) => match lock(&node.responder).clone() {
            Some(responder) => {
                let job = move || link.send_large(number, &Reply::Application(responder(&request).into()));
                return world.run(Box::new(job));
            }
            // This tells the caller that the node serves no such requests.
            None => Reply::Done,
        },
        // A damaged replica asks for data. `replica_directory` reads this replica's files, even if it isn't
        // open.
        Request::Salvage(key, history, wanted) => match node.replica_directory(&key) {
            Ok(replica_directory) => {
                return respond_from_disk(world, link, number, move || {
                    replica_directory.salvage(history, wanted)
                });
            }
            Err(error) => refusal(error),
        },
        Request::GiveUp(key) => node.replica_directory(&key).map_or_else(refusal, |replica_directory| {
            node.allow_elections();
            replica_directory.allow_dropping_damage();
            Reply::Done
        }),
        // The caller was the leader in `term`, and is reopening its replica. Record that, so that the caller
        // gets a short time to win the next election.
        Request::Returning(key, term) => {
            node.returning_leaders.record(key, caller.disk, term);
            Reply::Done
        }
        // `Done` means yes.
        Request::IsLeaving if *lock(&node.leave_attempts) > 0 => Reply::Done,
        Request::IsLeaving => refusal("it stays"),
        Request::Seeds => Reply::Seeds(node.endpoint.dial_seeds().await),
        Request::Groups => Reply::Groups(node.undeleted_groups().await),
        Request::Group(key, history, call) => {
            let admitted =
                node.replica(&key).map_err(refusal).and_then(|it| it.admit_call(history, &call).map(|()| it));
            match (admitted, call) {
                (Err(refused), _) => refused,
                (Ok(replica), Rpc::Fetch(fetch)) => {
                    let machine = replica.machine.clone();
                    return respond_from_disk(world, link, number, move || machine.fetch(fetch));
                }
                (Ok(replica), call) => replica.respond(&node, &caller, call).await.unwrap_or_else(refusal),
            }
        }
    };
    link.send(number, &reply);
}

/// Reads, encodes and sends a large reply in a blocking job. All groups share the current thread, so reading
/// or encoding here would hold them all up.
fn respond_from_disk(
    world: &dyn World,
    link: Arc<Link>,
    number: u64,
    read: impl FnOnce() -> io::Result<Reply> + Send + 'static,
) {
    world.run(Box::new(move || {
        let reply = read().unwrap_or_else(refusal);
        link.send_large(number, &reply);
    }));
}

impl Replica {
    /// Decides whether this replica takes a call from one with the history `theirs`. The error is the reply.
    fn admit_call(&self, theirs: Option<HistoryId>, call: &Rpc) -> Result<(), Reply> {
        let mut own = self.history();
        match (call, own.zip(theirs)) {
            // These ask for the history, and replace it.
            (Rpc::Survey { .. } | Rpc::Resolve, _) => return Ok(()),
            (_, Some((own, theirs))) if own.supersedes(theirs) => return Err(Reply::Superseded),
            (_, Some((own, theirs))) if theirs.supersedes(own) => {
                self.order(SUPERSEDED);
                return Err(refusal("the replica is about to join this history"));
            }
            (Rpc::Raft(to, _), _) if *to != self.id => return Err(refusal("that replica no longer exists")),
            (Rpc::Raft(..), _) if self.is_in_doubt() => return Err(refusal("the replica's disk is a copy")),
            // Only a group that has this replica as a member knows its id.
            (Rpc::Raft(..), None) => own = own.or_else(|| Some(self.machine.log.adopt(theirs?))),
            _ => {}
        }
        if own.is_some() && own == theirs { Ok(()) } else { Err(refusal("the replica has another history")) }
    }

    /// Responds to a call of another node, or of this one.
    ///
    /// The futures of rare calls are boxed. This function's future would otherwise be as large as the largest
    /// of them, even for an append.
    pub(crate) async fn respond(&self, node: &Node, caller: &Member, call: Rpc) -> io::Result<Reply> {
        Ok(match call {
            Rpc::Raft(_, message) => self.pass_to_raft(caller, message).await?,
            Rpc::Survey { is_first } => {
                // `is_first` means that the caller has just begun to look for a leader. If this replica is
                // looking too, it surveys the others again.
                if is_first {
                    self.survey_request.notify_one();
                }
                Reply::Standing(Box::new(self.standing()))
            }
            // A follower's long poll. `last_view` is what the leader last told the follower, and the leader
            // replies once it has something different to tell.
            Rpc::Watch(report, last_view) => Box::pin(self.hold_watch(caller, report, last_view)).await?,
            Rpc::HandOver(to) => {
                self.order(Order::HandOver(to));
                Reply::Done
            }
            Rpc::ReadIndex => self.respond_to_read_index(node).await?,
            Rpc::Resolve => Box::pin(self.resolve(node)).await.map(|()| Reply::Done)?,
            // Appends an edit to the list of pipelines.
            Rpc::Publish(event) => Reply::Sequence(Box::pin(node.list.publish(&event)).await?),
            // A long poll: the leader replies once `follower` falls behind.
            Rpc::WatchLag(follower) => Box::pin(self.hold_lag_watch(follower)).await?,
            Rpc::Remove(name) => Box::pin(self.remove_voter(&name)).await?,
            // A fetch from another node doesn't get here: the free function `respond` passes it to a job.
            Rpc::Fetch(_) => return Err(unexpected()),
        })
    }

    /// Confirms that this replica leads, and replies with its committed sequence, for a linearizable read.
    async fn respond_to_read_index(&self, node: &Node) -> io::Result<Reply> {
        // Two simultaneous recoveries can begin two conflicting Raft logs. A `rival` is a replica with the
        // other log. If that log prevails, this replica takes no events, and refuses reads too.
        //
        // The list of pipelines (`LIST`) stays readable, so that the server can tell which pipelines are
        // affected.
        if let Some(rival) = self.rival(node)
            && rival.prevails
            && self.key != Key::LIST
        {
            return Err(io::Error::other(rival.alert));
        }
        let confirming = Box::pin(self.raft.ensure_linearizable(ReadPolicy::ReadIndex));
        confirming.await.map_err(|_| not_leader())?;
        Ok(Reply::Sequence(self.machine.stream.committed()))
    }

    /// Whether this follower's backlog is small enough for it to take more entries.
    fn has_room_for_entries(&self) -> bool {
        let applied = self.machine.state().applied.last;
        let log = self.machine.log.state();
        let unapplied =
            log.bytes_from(next_index(applied)).saturating_sub(log.bytes_from(next_index(log.committed)));
        drop(log);
        unapplied < MAX_UNAPPLIED_BYTES
            && (self.report.borrow().has_room || self.machine.stream.unwritten_bytes() < MAX_UNSTORED_BYTES)
    }

    /// Returns the reason if the message brings entries or a snapshot that the replica can't take now.
    fn reason_to_refuse(&self, message: &Protocol) -> Option<&'static str> {
        match message {
            // An empty append, such as a heartbeat, brings nothing to store.
            Protocol::Append { entries, .. } if entries.is_empty() => None,
            Protocol::Append { .. } if !self.has_room_for_entries() => {
                Some("the replica's disk is full, or too slow")
            }
            // The replica must finish copying the leader's stream first. Entries can't supply the rest.
            Protocol::Append { .. } if self.machine.state().is_mid_catch_up => Some(CATCHING_UP),
            // A snapshot is still being installed. Refuse a second one here, because openraft would confirm
            // it before the installation has ended.
            Protocol::Snapshot { .. } if self.machine.state().copying_up_to.is_some() => Some(CATCHING_UP),
            _ => None,
        }
    }

    /// Whether the message comes from a leader that lacks an entry that this replica has committed.
    fn conflicts_with_committed(&self, message: &Protocol) -> bool {
        // Read both under one lock. An older vote could make a former leader look like the current one.
        let log = self.machine.log.state();
        let (Some(vote), Some(committed)) = (log.vote, log.committed) else { return false };
        lacks_committed_entry(message, vote, committed)
    }

    /// Makes this replica take a new id, and returns the reply for a leader that lacks committed entries. The
    /// replica then joins the group again, which moves its events aside if they differ from the leader's.
    fn rejoin_after_conflict(&self) -> Reply {
        let reason = "the leader lacks committed entries, as after a rollback of other servers' disks";
        self.order(Order::Reopen(Repair::Forget(reason)));
        refusal(reason)
    }

    /// Installs a snapshot from the `leader`, by copying what this replica lacks of the leader's stream.
    async fn install_snapshot(&self, leader: &Member, vote: Ballot, applied: Applied) -> io::Result<Reply> {
        let origin = self.connect_for_copy(leader.disk, self.history()).await?;
        // The copy only appends events, so it would hide a conflict among the earlier ones.
        // A former leader's events don't count, because openraft ignores its snapshot.
        let lacks_events = lacks_applied_events(&applied, &self.machine.state().applied);
        if vote >= self.vote() && (lacks_events || origin.contradicts(&self.machine).await) {
            return Ok(self.rejoin_after_conflict());
        }
        // Another snapshot may have arrived during the waits above.
        if self.machine.state().copying_up_to.is_some() {
            return Ok(refusal(CATCHING_UP));
        }
        // The message has no events. So attach a function that copies the leader's stream. The state machine
        // calls that function when it installs the snapshot.
        let snapshot = applied.into_snapshot(Some(Box::new(move |machine| {
            Box::pin(async move { origin.copy_to(&machine).await })
        })));
        let response =
            self.raft.install_full_snapshot(vote.into(), snapshot).await.map_err(io::Error::other)?;
        Ok(Reply::Vote(response.vote.into()))
    }

    /// Passes a message of Raft to openraft, unless the replica can't take entries or a snapshot now.
    async fn pass_to_raft(&self, caller: &Member, message: Protocol) -> io::Result<Reply> {
        if self.conflicts_with_committed(&message) {
            return Ok(self.rejoin_after_conflict());
        }
        if let Some(reason) = self.reason_to_refuse(&message) {
            return Ok(refusal(reason));
        }
        Ok(match message {
            Protocol::Append { vote, previous, entries, committed, checked } => {
                // For a service's stream, `checked` is the range of calls whose outputs the leader has
                // checked, so that this replica needn't. openraft hasn't yet verified that the sender still
                // leads. Storing the range is safe anyway, because those calls are all committed.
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
                // A handover ends the leader's lease, during which openraft refuses to vote. But a replica
                // that has reached the candidate's term follows a newer leader than the one that is handing
                // over.
                let own = self.vote();
                let leadership_transfer_from = (is_transfer && own.term < vote.term).then(|| own.into());
                let request = VoteRequest {
                    vote: vote.into(),
                    last_log_id: last.map(Into::into),
                    leadership_transfer_from,
                };
                let response = if is_pre_vote {
                    Box::pin(self.raft.pre_vote(request)).await
                } else {
                    Box::pin(self.raft.vote(request)).await
                };
                let response = response.map_err(io::Error::other)?;
                let last = response.last_log_id.map(Into::into);
                Reply::Voted { vote: response.vote.into(), last, is_granted: response.vote_granted }
            }
            Protocol::Transfer { vote, to, last } => {
                let request = TransferLeaderRequest::new(vote.into(), to, last.map(Into::into));
                let handling = Box::pin(self.raft.handle_transfer_leader(request));
                let response = handling.await.map_err(io::Error::other)?;
                response.map_err(io::Error::other)?;
                Reply::Done
            }
            Protocol::Snapshot { vote, applied } => {
                Box::pin(self.install_snapshot(caller, vote, applied)).await?
            }
            // The leader has found that this replica lacks entries that it had acknowledged. Raft can't rely
            // on such a replica, so it reopens with a new id.
            Protocol::Forgot => {
                self.order(Order::Reopen(Repair::Forget("it has lost entries that it had acknowledged")));
                Reply::Done
            }
        })
    }
}
