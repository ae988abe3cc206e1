//! What nodes say to each other, encoded with `postcard`. Any change needs a new `wire::VERSION`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};

use super::types::{Applied, Ballot, DiskId, Events, HistoryId, Id, Key, Member, ReplicaId, StoredEntry};
use crate::replication::consumers::ConsumerProgress;
use crate::replication::replica_file::NatsRank;

/// What one node asks of another in a call.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// A call to a replica, from one with this history.
    Group(Key, Option<HistoryId>, Rpc),
    /// See [`Cluster::request`](crate::Cluster::request).
    Application(Bytes),
    /// A request of a damaged replica whose events belong to this history. The other one needn't be open.
    Salvage(Key, HistoryId, Wanted),
    /// An operator recovers the group, so a replica that doesn't open must do without what is damaged.
    GiveUp(Key),
    /// The caller has led this term, and stands again once it has reopened its replica.
    Returning(Key, u64),
    /// Asks whether the node has begun to leave the cluster. If not, it refuses.
    IsLeaving,
    /// Asks for the groups of which the node has a replica.
    Groups,
    /// Asks what the node has found at its seeds.
    Seeds,
}

/// What a damaged replica needs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Wanted {
    Events(Sequence),
    DeadLetters(Sequence),
    /// A consumer's files, with everything up to this entry.
    Consumer(String, Id),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Rpc {
    /// A message of Raft, which only the replica with this id may take.
    Raft(ReplicaId, Protocol),
    /// Asks for the replica's [`Standing`]. The first call of a search makes the replica look again, too.
    Survey {
        is_first: bool,
    },
    /// Asks the leader for its [`View`], as soon as that differs from this one. A follower always has such a
    /// call open, so both sides notice when the other is gone, and an idle group sends nothing.
    Watch(Report, Option<View>),
    /// Asks the leader to hand over to this replica.
    HandOver(ReplicaId),
    ReadIndex,
    /// Makes the replica authoritative.
    Resolve,
    Fetch(Fetch),
    /// Appends an event to the list of pipelines.
    Publish(Bytes),
    /// Asks the leader for the sequence after its last event, as soon as this follower falls behind. The
    /// appends would tell too late, because they are what is slow.
    WatchLag(ReplicaId),
    /// Takes the vote of the server with this name, which is lost for good.
    Remove(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Protocol {
    Append {
        vote: Ballot,
        previous: Option<Id>,
        entries: Vec<StoredEntry>,
        committed: Option<Id>,
        /// See `WriteAhead::checked`.
        checked: Range<Sequence>,
    },
    Vote {
        vote: Ballot,
        last: Option<Id>,
        is_transfer: bool,
        is_pre_vote: bool,
    },
    Transfer {
        vote: Ballot,
        to: ReplicaId,
        last: Option<Id>,
    },
    Snapshot {
        vote: Ballot,
        applied: Applied,
    },
    /// The replica lacks an entry that it has acknowledged.
    Forgot,
}

/// What a replica reads from the leader's stream.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Fetch {
    /// The committed events from this sequence on, or from the oldest one, up to this many bytes.
    Events(Sequence, usize),
    /// Everything about the consumers, apart from the saved states with these fingerprints.
    Consumers(Vec<Fingerprint>),
    DeadLetters(Sequence),
    /// The pending timers whose events retention has removed.
    Timers,
}

/// A saved state's consumer, sequence and SHA-256.
pub(crate) type Fingerprint = (String, Sequence, [u8; 32]);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Refused(String),
    /// The caller's history has been replaced.
    Superseded,
    Done,
    Appended(Option<Id>),
    Conflict(Id),
    /// The replica's vote. For an append, it is higher than the caller's.
    Vote(Ballot),
    Voted {
        vote: Ballot,
        last: Option<Id>,
        is_granted: bool,
    },
    Standing(Box<Standing>),
    /// With the sequence after the leader's last event.
    View(View, Sequence),
    Sequence(Sequence),
    /// With the sequence after the leader's last event.
    Events(Events, Sequence),
    Consumers(Consumers),
    DeadLetters(Vec<Bytes>),
    Timers(Vec<(Sequence, Vec<u8>)>),
    Application(Bytes),
    /// The name and the contents of each file.
    Files(Vec<(String, Bytes)>),
    Groups(Vec<Key>),
    Seeds(Seeds),
}

/// What a node has found at its seeds, apart from itself.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Seeds {
    pub(crate) connected: BTreeSet<DiskId>,
    /// The addresses at which no node of the cluster responds.
    pub(crate) silent: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Consumers {
    pub(crate) names: Vec<String>,
    pub(crate) progress: Vec<ConsumerProgress>,
    pub(crate) states: Vec<(String, Sequence, Bytes)>,
}

/// What a replica has, for those that look for a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Standing {
    pub(crate) replica: ReplicaId,
    pub(crate) member: Member,
    /// `None` until the replica has joined a group.
    pub(crate) history: Option<HistoryId>,
    pub(crate) past: Past,
    pub(crate) vote: Ballot,
    pub(crate) last: Option<Id>,
    pub(crate) has_applied: bool,
    /// The sequence after its last committed event, and after the last one in its log.
    pub(crate) committed: Sequence,
    pub(crate) end: Sequence,
    pub(crate) is_leader: bool,
    /// Whether it still hears from a leader, and so would refuse its vote.
    pub(crate) is_following: bool,
    pub(crate) is_voter: bool,
    /// How many voters its group has.
    pub(crate) voters: usize,
    pub(crate) is_ready: bool,
    /// Whether its disk may be an outdated copy, so that it doesn't vote.
    pub(crate) is_in_doubt: bool,
    /// How long the last write to its log took.
    pub(crate) write_time: Duration,
}

impl Standing {
    /// Returns the history that the replica has joined, or else the one from which its events come.
    pub(crate) fn known_history(&self) -> Option<HistoryId> {
        self.history.or(self.past.history())
    }

    pub(crate) fn generation(&self) -> Option<u64> {
        self.known_history().map(|history| history.generation)
    }

    /// Whether this replica, while it was replicated through NATS, may have acknowledged events that `best`
    /// lacks. `best` is the replica that ranks highest.
    pub(crate) fn may_exceed_on_nats(&self, best: &Self) -> bool {
        match (self.past, best.past) {
            (Past::Nats(own_rank), Past::Nats(best_rank)) => {
                self.replica != best.replica && own_rank.may_exceed(best_rank)
            }
            _ => false,
        }
    }

    /// Whether the stream has contents that a new Raft log must begin with.
    pub(crate) fn has_contents(&self) -> bool {
        // `past` is also `Nothing` for a replica that has lost its checkpoint and still has its events.
        self.past != Past::Nothing || self.end > 0
    }
}

/// Where the contents of a replica's stream come from. A later variant outranks an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Past {
    #[default]
    Nothing,
    /// The stream wasn't replicated.
    Local,
    /// A cluster on NATS wrote the stream, in a release up to c84ff104.
    Nats(NatsRank),
    Raft(HistoryId),
}

impl Past {
    pub(crate) fn history(self) -> Option<HistoryId> {
        if let Self::Raft(history) = self { Some(history) } else { None }
    }
}

/// What a follower tells its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) replica: ReplicaId,
    /// Whether it could serve as the leader now.
    pub(crate) is_ready: bool,
    /// See [`Host::is_complete`](crate::replication::Host::is_complete).
    pub(crate) is_complete: bool,
    /// Whether its journal takes events.
    pub(crate) has_room: bool,
    /// Whether it wants to be removed from the group.
    pub(crate) leaves: bool,
}

/// What a leader tells its followers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct View {
    /// Whether the leader accepts events, and has a majority that can commit them.
    pub(crate) is_serving: bool,
    /// Whether the group has the follower. A removed follower gets no entry that tells it so.
    pub(crate) is_member: bool,
    /// Whether the leader can call the follower. That takes a connection of its own.
    pub(crate) is_reached: bool,
}
