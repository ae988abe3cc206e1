//! A node's checkpoint: how far it has followed the log. It is stored in a small file beside the stream.

pub(crate) mod roster;
pub(crate) mod term;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use disruptor_engine::{Sequence, files};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::nats::record::{Extension, Leader, Record};
use crate::nats::stamp::Stamp;
use roster::Roster;
use term::{Ballot, Divergence, MIN_QUORUM_VOTERS, Term};

/// The file, in the stream's directory.
const FILE: &str = "replica.json";

/// The directory of a replica on Raft, in the stream's directory.
pub(crate) const RAFT_DIRECTORY: &str = "raft";

/// Orders the replicas of a cluster on NATS. The highest of them has everything that was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct NatsRank {
    ballot: (u64, u64),
    end: Sequence,
    was_leader: bool,
    record: u64,
    pub(crate) epoch: u64,
}

impl NatsRank {
    /// Adds the end of the replica's events, which only its journal knows.
    pub(crate) fn ending_at(self, end: Sequence) -> Self {
        Self { end, ..self }
    }
}

/// A saved state of at least this size is assumed to be unchanged as long as its sequence is the same.
/// Smaller states are always resent, because notes often change without a new sequence.
const LARGE_STATE_BYTES: usize = 256 << 10;

/// The checkpoint: the replication state that survives a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NatsCheckpoint {
    /// Identifies this directory. Only its clones have the same value.
    pub(crate) instance: u64,
    /// The id of the log that the other fields refer to.
    #[serde(rename = "log_id")]
    pub(crate) id: u64,
    /// The number of the last log record that has been applied to the stream on disk.
    pub(crate) log: u64,
    /// The sequence after the last event up to that record.
    pub(crate) next: Sequence,
    /// The last leader up to that record.
    pub(crate) leader: Option<Leader>,
    /// Whether a record of another epoch has appeared since that leader's first record.
    #[serde(default)]
    pub(crate) is_interrupted: bool,
    /// Whether the log alone can't bring this replica up to date. The events below `next` are still correct.
    #[serde(default)]
    pub(crate) needs_snapshot: bool,
    /// The checksum of the last valid record, if it has one.
    #[serde(default)]
    pub(crate) checksum: Option<u32>,
    /// The last term that this replica has accepted. Leaders running earlier versions don't send a term.
    #[serde(default)]
    pub(crate) term: Option<Term>,
    /// The ballot of this replica's [`History`](super::term::History), if there is a term.
    #[serde(default)]
    rank: Ballot,
    /// The number of the last record that this replica applied in the term of its rank, once it has accepted
    /// a later term.
    #[serde(default)]
    ranked_log: u64,
    /// Whether an earlier term had enough voters for a quorum.
    #[serde(default)]
    had_quorum: bool,
    /// A divergence that no operator has resolved yet.
    #[serde(default)]
    pub(crate) divergence: Option<Divergence>,
    /// The id of the last term that this node has won.
    #[serde(default)]
    pub(crate) won: u64,
    /// The position of each consumer, as recorded in the log.
    #[serde(default)]
    pub(crate) positions: BTreeMap<String, Sequence>,
    /// The consumers whose last state in the log is large, each with that state's sequence. A new leader
    /// doesn't resend these states, because resending would slow down its first commits.
    #[serde(default)]
    pub(crate) large_states: BTreeMap<String, Sequence>,
    /// How many of this replica's dead letters, counting from the oldest, are known to be in the log.
    #[serde(default)]
    pub(crate) dead_letters: Sequence,
}

impl NatsCheckpoint {
    pub(crate) fn epoch(&self) -> u64 {
        self.leader.as_ref().map_or(0, |leader| leader.epoch)
    }

    /// Returns the id of the last term, or 0.
    pub(crate) fn term_id(&self) -> u64 {
        self.term.as_ref().map_or(0, |term| term.id)
    }

    /// Returns the ballot of the last term.
    pub(crate) fn ballot(&self) -> Ballot {
        self.term.as_ref().map_or(Ballot { generation: 0, epoch: self.epoch() }, |term| term.ballot)
    }

    /// Returns the ballot of this replica's [`History`](super::term::History).
    pub(crate) fn rank(&self) -> Ballot {
        if self.term.is_some() { self.rank } else { self.ballot() }
    }

    /// Returns `None` if the replica has never had a leader on NATS.
    pub(crate) fn nats_rank(&self) -> Option<NatsRank> {
        let (Ballot { generation, epoch }, was_leader) = (self.rank(), self.is_leader() && self.is_ranked());
        let rank = NatsRank {
            ballot: (generation, epoch),
            end: 0,
            was_leader,
            record: self.record(),
            epoch: self.epoch(),
        };
        self.leader.as_ref().map(|_| rank)
    }

    /// Whether the last term is established, and this replica has all the events that the term's leader had
    /// when elected.
    pub(crate) fn is_ranked(&self) -> bool {
        self.rank() == self.ballot()
    }

    pub(crate) fn set_ranked(&mut self) {
        self.rank = self.ballot();
    }

    /// Gives up this replica's say in elections until it has caught up again, because it has lost events.
    pub(crate) fn forget_rank(&mut self) {
        (self.rank, self.ranked_log) = Default::default();
    }

    /// Returns the number of the last record that this replica has applied in the term of its rank. Notes and
    /// changes of the voters add no events, so only this number shows which replica has them.
    pub(crate) fn record(&self) -> u64 {
        if self.is_ranked() { self.log } else { self.ranked_log }
    }

    /// Whether the voters were enough for a quorum once, and no longer are.
    pub(crate) fn has_shrunk(&self) -> bool {
        self.had_quorum && self.term.as_ref().is_some_and(|term| term.voters.len() < MIN_QUORUM_VOTERS)
    }

    /// Keeps a divergence, unless it is resolved or one is known already. Returns whether it was kept.
    pub(crate) fn remember(&mut self, divergence: Option<&Divergence>) -> bool {
        let new = divergence.filter(|it| self.divergence.is_none() && !it.is_resolved_by(self.ballot()));
        if new.is_some() {
            self.divergence = new.cloned();
        }
        new.is_some()
    }

    /// Returns the voters of the last term. For a leader of an earlier version, that is only the leader
    /// itself.
    pub(crate) fn voters(&self) -> Roster {
        let leader = || Roster::named(self.leader.iter().map(|leader| leader.node.clone()).collect());
        self.term.as_ref().map_or_else(leader, |term| term.voters.clone())
    }

    /// Whether the log names this node as its last leader.
    pub(crate) fn is_leader(&self) -> bool {
        match &self.term {
            Some(term) => term.id == self.won,
            None => self.leader.as_ref().is_some_and(|leader| leader.instance == self.instance),
        }
    }

    /// Whether the log's next record is valid. A record from an earlier epoch that arrived late is invalid.
    /// The records after it are invalid too, until a new epoch begins, because the late record may have taken
    /// the place of a record that they depend on.
    pub(crate) fn counts(&self, record: &Record, stamp: &Stamp) -> bool {
        matches!(record, Record::Leader(_))
            || stamp.epoch.is_none_or(|epoch| epoch == self.epoch() && !self.is_interrupted)
    }

    /// Whether a valid record directly follows the records that this replica has read.
    pub(crate) fn is_continued_by(&self, stamp: &Stamp) -> bool {
        stamp.link.zip(self.checksum).is_none_or(|(link, checksum)| link.previous == checksum)
    }

    /// Accepts a new leader and its term.
    pub(crate) fn accept(&mut self, leader: Option<Leader>, term: Option<Term>) {
        (self.rank, self.ranked_log) = (self.rank(), self.record());
        self.had_quorum |= self.voters().len() >= MIN_QUORUM_VOTERS;
        (self.leader, self.term) = (leader, term);
        let ballot = self.ballot();
        self.divergence.take_if(|it| it.is_resolved_by(ballot));
    }

    /// Advances past the next record, which is valid.
    pub(crate) fn advance_past(&mut self, record: &Record, stamp: &Stamp) {
        match record {
            Record::Leader(leader) => {
                (self.next, self.is_interrupted) = (leader.next, false);
                self.accept(Some(leader.clone()), stamp.term());
            }
            Record::Events { first, lengths, .. } => {
                self.next = self.next.max(first + lengths.len() as Sequence)
            }
            Record::Progress(consumers) => {
                self.positions.extend(consumers.iter().map(|it| (it.consumer.clone(), it.position)));
            }
            Record::Extension(Extension::Removed(consumer)) => {
                self.positions.remove(consumer);
                self.large_states.remove(consumer);
            }
            Record::State(part) if part.offset + part.bytes.len() == part.total => {
                self.set_state(&part.consumer, part.next, part.total);
            }
            Record::Extension(Extension::DeadLetter(part)) => {
                if self.is_leader() && part.offset + part.bytes.len() == part.total {
                    self.dead_letters = self.dead_letters.max(part.next + 1);
                }
            }
            Record::Handover { .. } | Record::State(_) | Record::Extension(Extension::Events(_)) => {}
        }
        (self.log, self.checksum) = (self.log + 1, stamp.checksum());
    }

    /// Records that the log has this state of a consumer.
    fn set_state(&mut self, consumer: &str, next: Sequence, bytes: usize) {
        if bytes >= LARGE_STATE_BYTES {
            self.large_states.insert(consumer.to_owned(), next);
        } else {
            self.large_states.remove(consumer);
        }
    }

    /// Advances past the next record, which is invalid.
    pub(crate) fn skip(&mut self) {
        self.log += 1;
        self.is_interrupted = true;
    }

    /// Returns the checkpoint for an empty replica that replaces this replica and starts at `first`. The term
    /// is kept, so that the new replica won't follow a leader from an earlier term.
    pub(crate) fn emptied(self, first: Sequence) -> Self {
        let Self { instance, id, leader, term, had_quorum, divergence, .. } = self;
        let empty = Self { next: first, needs_snapshot: true, ..Self::default() };
        Self { instance, id, leader, term, had_quorum, divergence, ..empty }
    }

    /// Reads the file in this directory, or starts a new replica of this log.
    pub(crate) fn read(directory: &Path, id: u64) -> Result<Self, Error> {
        match Self::stored(directory)? {
            Some(stored) => Ok(stored),
            None => Self::create(directory, id),
        }
    }

    /// Starts a new replica of this log, in place of whatever the file has.
    pub(crate) fn create(directory: &Path, id: u64) -> Result<Self, Error> {
        let new = Self { instance: fastrand::u64(1..), id, ..Self::default() };
        new.write(directory)?;
        Ok(new)
    }

    /// Reads the file in this directory, if there is one.
    pub(crate) fn stored(directory: &Path) -> Result<Option<Self>, Error> {
        let path = directory.join(FILE);
        let failed = |reason: String| Error::Place { path: path.clone(), reason };
        match files::read_sealed(&path) {
            Ok(text) => serde_json::from_slice(&text).map(Some).map_err(|error| failed(error.to_string())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// Returns the file in this directory if it is damaged.
    pub(crate) fn find_damaged(directory: &Path) -> Option<PathBuf> {
        let path = directory.join(FILE);
        let is_damaged = match files::read_sealed(&path) {
            Ok(text) => serde_json::from_slice::<Self>(&text).is_err(),
            Err(error) => error.kind() == ErrorKind::InvalidData,
        };
        is_damaged.then_some(path)
    }

    /// Replaces the file atomically, so a crash leaves either the old or the new version.
    pub(crate) fn write(&self, directory: &Path) -> Result<(), Error> {
        let path = directory.join(FILE);
        let write = || {
            files::create_directories(directory)?;
            files::replace(&path, &files::seal(&serde_json::to_vec(self).expect("it is plain data")))
        };
        write().map_err(|error| Error::Place { path: path.clone(), reason: error.to_string() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_late_record_nothing_counts_until_the_next_epoch() {
        let leader = |epoch, next| {
            Record::Leader(Leader { epoch, node: "a".into(), instance: 1, url: String::new(), next })
        };
        let event = |first| Record::Events { first, lengths: vec![0], bytes: Default::default() };
        // A checkpoint file from an earlier version, which has no `is_interrupted` field.
        let stored = r#"{"instance": 1, "log_id": 1, "log": 0, "next": 0, "leader": null}"#;
        let mut checkpoint: NatsCheckpoint = serde_json::from_str(stored).expect("it opens");
        let log = [
            (leader(2, 0), 2),
            (event(0), 2),
            (event(1), 1),
            (event(2), 2),
            (leader(3, 1), 3),
            (event(1), 3),
        ];
        let ends = log.map(|(record, epoch)| {
            let stamp = Stamp::new(&[], epoch, checkpoint.checksum, None);
            if checkpoint.counts(&record, &stamp) {
                checkpoint.advance_past(&record, &stamp)
            } else {
                checkpoint.skip()
            }
            checkpoint.next
        });
        assert_eq!((ends, checkpoint.log), ([0, 1, 1, 1, 1, 2], 6));
    }
}
