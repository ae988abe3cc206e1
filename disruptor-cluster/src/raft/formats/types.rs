//! What a Raft log holds. openraft's own types are never serialized, so that its releases can't change our
//! formats.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use disruptor_engine::Sequence;
use disruptor_engine::replica::Batch;
use openraft::EntryPayload;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::type_config::alias;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::replication::consumers::ConsumerProgress;

openraft::declare_raft_types!(pub(crate) Types: D = Change, R = (), Node = Member);

pub(crate) type LogId = alias::LogIdOf<Types>;
pub(crate) type Vote = alias::VoteOf<Types>;
pub(crate) type Entry = alias::EntryOf<Types>;
pub(crate) type Membership = openraft::Membership<ReplicaId, Member>;

/// From this size on, jobs encode and decode an append, and apply an entry. One thread runs all groups and
/// connections of a node, and the other nodes hold elections if that thread is busy for a lease.
pub(crate) const LARGE_BYTES: usize = 2 << 20;

/// A replica's id in its group. A replica that may have forgotten something gets a new one.
pub(crate) type ReplicaId = u64;

/// The id of a node's disk, which means its data directory.
pub(crate) type DiskId = u64;

/// Names a Raft group: the replicas of one stream, or of the list of pipelines.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Key {
    pub(crate) name: String,
    pub(crate) id: u64,
}

impl Key {
    /// The group of the list of pipelines.
    pub(crate) const LIST: Self = Self { name: String::new(), id: 0 };

    pub(crate) fn new(name: &str, id: u64) -> Self {
        Self { name: name.to_owned(), id }
    }

    /// Returns a pseudo-random number for the node with this data directory, which breaks ties between
    /// candidates for leader. All nodes compute the same number. It differs between groups, which spreads
    /// their leaders over the nodes.
    pub(crate) fn tie_breaker(&self, disk: DiskId) -> u64 {
        fastrand::Rng::with_seed(disk ^ self.id ^ u64::from(crc32c::crc32c(self.name.as_bytes()))).u64(..)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::LIST { f.write_str("the list of pipelines") } else { write!(f, "`{}`", self.name) }
    }
}

/// Where a replica is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) disk: DiskId,
    pub(crate) name: String,
}

/// Names a Raft log. Replicas of different histories never exchange votes or entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct HistoryId {
    pub(crate) cluster: u64,
    /// How often an operator has made one replica authoritative.
    pub(crate) generation: u64,
    /// Random, because two replicas can begin the same generation.
    pub(crate) fork: u64,
}

impl HistoryId {
    pub(crate) fn begin(cluster: u64, generation: u64) -> Self {
        Self { cluster, generation, fork: fastrand::u64(..) }
    }

    /// Whether this history replaces `other`, because it is a later generation of the same cluster. An
    /// operator's resolve or recovery begins a new generation.
    pub(crate) fn supersedes(self, other: Self) -> bool {
        self.cluster == other.cluster && self.generation > other.generation
    }
}

/// A [`LogId`], with the same order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Id {
    pub(crate) term: u64,
    pub(crate) leader: ReplicaId,
    pub(crate) index: u64,
}

impl Id {
    /// Whether the entry with this id was proposed by the leader that `vote` names, in the term of that vote.
    pub(crate) fn is_from(self, vote: Ballot) -> bool {
        self.term == vote.term && self.leader == vote.leader
    }
}

/// Returns the index after this entry, or 0 if there is no entry.
pub(crate) fn next_index(last: Option<Id>) -> u64 {
    last.map_or(0, |id| id.index + 1)
}

impl From<LogId> for Id {
    fn from(LogId { leader_id, index }: LogId) -> Self {
        Self { term: leader_id.term, leader: leader_id.node_id, index }
    }
}

impl From<Id> for LogId {
    fn from(Id { term, leader, index }: Id) -> Self {
        Self { leader_id: LeaderId { term, node_id: leader }, index }
    }
}

/// A [`Vote`], with the same order: a term with its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ballot {
    pub(crate) term: u64,
    pub(crate) leader: ReplicaId,
    /// Whether a majority has granted it.
    pub(crate) is_won: bool,
}

impl From<Vote> for Ballot {
    fn from(Vote { leader_id, committed }: Vote) -> Self {
        Self { term: leader_id.term, leader: leader_id.node_id, is_won: committed }
    }
}

impl From<Ballot> for Vote {
    fn from(Ballot { term, leader, is_won }: Ballot) -> Self {
        Self { leader_id: LeaderId { term, node_id: leader }, committed: is_won }
    }
}

/// A [`Membership`]. It has two sets of voters while they change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Members {
    pub(crate) voters: Vec<BTreeSet<ReplicaId>>,
    pub(crate) all: BTreeMap<ReplicaId, Member>,
}

impl Members {
    pub(crate) fn of_voters(all: BTreeMap<ReplicaId, Member>) -> Self {
        Self { voters: vec![all.keys().copied().collect()], all }
    }

    pub(crate) fn is_voter(&self, replica: ReplicaId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&replica))
    }

    pub(crate) fn voting(&self) -> impl Iterator<Item = (ReplicaId, &Member)> {
        self.all.iter().map(|(id, member)| (*id, member)).filter(|(id, _)| self.is_voter(*id))
    }

    /// Whether the replicas for which `counts` holds are a majority of the voters. While the voters change,
    /// they must be a majority of both sets.
    pub(crate) fn is_majority(&self, counts: impl Fn(ReplicaId) -> bool) -> bool {
        let has_majority_in = |voter_set: &BTreeSet<ReplicaId>| {
            let counted = voter_set.iter().filter(|id| counts(**id)).count();
            2 * counted > voter_set.len()
        };
        !self.voters.is_empty() && self.voters.iter().all(has_majority_in)
    }
}

impl From<&Membership> for Members {
    fn from(membership: &Membership) -> Self {
        let all = membership.nodes().map(|(id, member)| (*id, member.clone())).collect();
        Self { voters: membership.get_joint_config().clone(), all }
    }
}

impl From<Members> for Membership {
    fn from(Members { voters, all }: Members) -> Self {
        // `new` fails for members without voters. Only a replica without a log has such members, and it gets
        // the empty membership.
        Self::new(voters, all).unwrap_or_default()
    }
}

/// What an entry does to a stream.
///
/// A variant is encoded as its position, so a new one goes last. It also needs a new `wire::VERSION`.
#[derive(Clone, Debug, Serialize, Deserialize, derive_more::Display)]
// Omits the contents, which are the users' data.
#[display("{} bytes for consumers", self.bytes())]
pub(crate) enum Change {
    /// One batch, as the publishers have filled it.
    #[display("{_0:?}")]
    Events(Events),
    /// A leader begins with these consumers. Whatever an earlier leader has done but not committed is undone.
    Begin(Vec<String>),
    Progress(Vec<ConsumerProgress>),
    State(Part),
    DeadLetter(Part),
    /// The consumer with this name was removed.
    Removed(String),
}

impl Change {
    /// Returns about how much memory it holds.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Events(events) => events.bytes(),
            Self::Progress(consumers) => consumers.iter().map(ConsumerProgress::bytes).sum(),
            Self::State(part) | Self::DeadLetter(part) => part.bytes.len(),
            Self::Begin(_) | Self::Removed(_) => 0,
        }
    }
}

/// A chunk of a saved state or of a dead letter. The chunks of one value follow each other, apart from
/// events.
#[derive(Clone, Serialize, Deserialize, derive_more::Debug)]
#[debug("`{consumer}` at {next}, from byte {offset} of {total}")]
pub(crate) struct Part {
    pub(crate) consumer: String,
    /// The first event that isn't part of the state, or the dead letter's number on the leader.
    pub(crate) next: Sequence,
    pub(crate) offset: usize,
    pub(crate) total: usize,
    pub(crate) bytes: Bytes,
}

impl Part {
    pub(crate) fn is_last(&self) -> bool {
        self.offset + self.bytes.len() == self.total
    }
}

/// Encoded as the first sequence, each event's length, and the events' bytes.
#[derive(Clone, derive_more::Debug)]
#[debug("events {}..{}", _0.first(), _0.end())]
pub(crate) struct Events(pub(crate) Arc<Batch>);

impl Events {
    /// Returns about how much memory it holds.
    pub(crate) fn bytes(&self) -> usize {
        self.0.size() + size_of_val(self.0.ends())
    }
}

impl Serialize for Events {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let batch = &self.0;
        (batch.first(), Lengths { ends: batch.ends() }, RawBytes(batch.bytes())).serialize(serializer)
    }
}

/// Serializes the length of each event, given the offsets at which the events end.
struct Lengths<'a> {
    ends: &'a [usize],
}

impl Serialize for Lengths<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut begin = 0;
        serializer.collect_seq(self.ends.iter().map(|&end| end - std::mem::replace(&mut begin, end)))
    }
}

/// Serializes bytes in one piece, whereas a plain slice would be serialized byte by byte.
struct RawBytes<'a>(&'a [u8]);

impl Serialize for RawBytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

impl<'de> Deserialize<'de> for Events {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (first, lengths, bytes) = <(Sequence, Vec<usize>, &[u8])>::deserialize(deserializer)?;
        let batch = Batch::from_lengths(first, &lengths, bytes);
        batch.map(|batch| Self(Arc::new(batch))).ok_or_else(|| D::Error::custom("the lengths are wrong"))
    }
}

/// An [`Entry`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredEntry {
    pub(crate) id: Id,
    pub(crate) content: Content,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Content {
    /// A leader's first entry.
    Blank,
    Change(Change),
    Members(Members),
}

/// Returns about how much memory the contents of an entry hold.
pub(crate) fn content_bytes(entry: &Entry) -> usize {
    if let EntryPayload::Normal(change) = &entry.payload { change.bytes() } else { 0 }
}

impl From<Entry> for StoredEntry {
    fn from(Entry { log_id, payload }: Entry) -> Self {
        let content = match payload {
            EntryPayload::Blank => Content::Blank,
            EntryPayload::Normal(change) => Content::Change(change),
            EntryPayload::Membership(membership) => Content::Members((&membership).into()),
        };
        Self { id: log_id.into(), content }
    }
}

impl From<StoredEntry> for Entry {
    fn from(StoredEntry { id, content }: StoredEntry) -> Self {
        let payload = match content {
            Content::Blank => EntryPayload::Blank,
            Content::Change(change) => EntryPayload::Normal(change),
            Content::Members(members) => EntryPayload::Membership(members.into()),
        };
        Self { log_id: id.into(), payload }
    }
}

/// What the entries up to some point amount to, apart from the stream's files. It is also Raft's snapshot:
/// the replica that installs it fetches the rest from the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Applied {
    pub(crate) last: Option<Id>,
    /// The last entry with members, and those members.
    pub(crate) members: (Option<Id>, Members),
    /// The sequence after the last event.
    pub(crate) next: Sequence,
    pub(crate) positions: BTreeMap<String, Sequence>,
    /// The sequence of each large state that a new leader needn't send again.
    pub(crate) large_states: BTreeMap<String, Sequence>,
    /// How many of this replica's dead letters, counting from the oldest, the group is known to have.
    pub(crate) dead_letters: Sequence,
}

pub(crate) fn encode(value: &impl Serialize, into: Vec<u8>) -> Vec<u8> {
    postcard::serialize_with_flavor(value, into).expect("memory is the only limit")
}
