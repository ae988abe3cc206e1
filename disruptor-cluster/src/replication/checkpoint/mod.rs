//! The file `replica.json` beside each replica. On NATS, it says how far the node has followed the log. On
//! Raft, it names the stream, and ranks the replicas of a cluster that has moved from NATS.
//!
//! On NATS, the *log* is a stream in JetStream, and a *record* is one of its entries. A *term* lasts from one
//! election to the next, and has one or more *epochs*, each of which begins with a record that names the
//! leader. A *ballot* orders the terms. A term is *established* once enough replicas have accepted it. A
//! replica's *rank* in elections is the ballot of the last established term that the replica has caught up
//! with.
//!
//! | module | content |
//! |---|---|
//! | `term` | leaders, their terms, and the histories of replicas |
//! | `roster` | the voters of a term |

pub(crate) mod roster;
pub(crate) mod term;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use disruptor_engine::{Sequence, files};
use serde::{Deserialize, Serialize};

use crate::Error;
use term::{Ballot, Divergence, Leader, Term};

/// The file, in the stream's directory.
const FILE: &str = "replica.json";

/// The directory of a replica on Raft, in the stream's directory.
pub(crate) const RAFT_DIRECTORY: &str = "raft";

/// Orders the replicas of a cluster that moves from NATS to Raft, by comparing the fields in order. The
/// highest replica has everything that was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct NatsRank {
    ballot: (u64, u64),
    end: Sequence,
    was_leader: bool,
    record: u64,
    pub(crate) epoch: u64,
}

impl NatsRank {
    /// The rank of a replica that has lost `replica.json`, or has diverged. Any rank from a term outranks it.
    /// No real replica has reached this `record`.
    pub(crate) const LOST: Self =
        Self { ballot: (0, 0), end: 0, was_leader: false, record: u64::MAX, epoch: 0 };

    /// Whether this rank comes from a leader's term that the replica has caught up with.
    ///
    /// Otherwise the rank has the lowest `ballot`, like `LOST`. That happens if the replica:
    /// - has an unknown term,
    /// - has never caught up, or
    /// - has given up its rank after losing events.
    pub(crate) fn is_from_term(self) -> bool {
        self.ballot != Self::LOST.ballot
    }

    /// Whether the replica with this rank may have acknowledged an event that the replica with the rank
    /// `highest` lacks.
    pub(crate) fn may_exceed(self, highest: Self) -> bool {
        if self.is_from_term() {
            // This replica has caught up with a known term, so the order of the ranks is reliable: `highest`
            // has every event that this replica acknowledged.
            return false;
        }
        let is_lost = self.record == Self::LOST.record;
        if is_lost {
            // This replica's term is unknown, and might be later than that of `highest`. Then even a longer
            // `highest` might lack this replica's events. So it is enough that this replica has any event.
            return self.end > 0;
        }
        // This replica is still catching up, or has given up its rank after losing events. All that can be
        // compared is where the two replicas' events end.
        self.end > highest.end
    }

    /// Adds the end of the replica's events, which only its journal knows.
    pub(crate) fn ending_at(self, end: Sequence) -> Self {
        Self { end, ..self }
    }
}

/// The checkpoint: the replication state that survives a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NatsCheckpoint {
    /// Identifies this directory. Only its clones have the same value.
    pub(crate) instance: u64,
    /// The id of the log that the other fields refer to.
    #[serde(rename = "log_id")]
    pub(crate) id: u64,
    /// The number of the last log record that has been applied to the stream on disk.
    #[serde(rename = "log")]
    pub(crate) last_record: u64,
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
    /// The ballot of this replica's [`History`](term::History), if there is a term.
    #[serde(default)]
    pub(crate) rank: Ballot,
    /// The number of the last record that this replica applied in the term of its rank, once it has accepted
    /// a later term.
    #[serde(default, rename = "ranked_log")]
    pub(crate) last_record_of_earlier_term: u64,
    /// Whether an earlier term had enough voters for a quorum.
    #[serde(default)]
    pub(crate) had_quorum: bool,
    /// A divergence that no operator has resolved yet.
    #[serde(default)]
    pub(crate) divergence: Option<Divergence>,
    /// The id of the last term that this node has won.
    #[serde(default, rename = "won")]
    pub(crate) last_won_term: u64,
    /// The position of each consumer, as recorded in the log.
    #[serde(default)]
    pub(crate) positions: BTreeMap<String, Sequence>,
    /// The consumers whose last state in the log is large, each with that state's sequence. A new leader
    /// doesn't resend these states, because resending would slow down its first commits.
    #[serde(default)]
    pub(crate) large_states: BTreeMap<String, Sequence>,
    /// How many of this replica's dead letters, counting from the oldest, are known to be in the log.
    #[serde(default, rename = "dead_letters")]
    pub(crate) dead_letters_in_log: Sequence,
}

impl NatsCheckpoint {
    pub(crate) fn epoch(&self) -> u64 {
        self.leader.as_ref().map_or(0, |leader| leader.epoch)
    }

    /// Returns the ballot (the sort key) of the last term that this replica has accepted.
    pub(crate) fn accepted_ballot(&self) -> Ballot {
        // A leader that runs an earlier release sends no term. Its epoch then serves as the ballot.
        self.term.as_ref().map_or(Ballot { generation: 0, epoch: self.epoch() }, |term| term.ballot)
    }

    /// Returns the ballot (a term's sort key) by which elections rank this replica.
    ///
    /// It may belong to an earlier term than `self.term`, because a term counts only once:
    /// - this replica has caught up with the term, and
    /// - enough replicas have accepted the term (a majority, with `quorum` consistency).
    pub(crate) fn rank(&self) -> Ballot {
        match self.term {
            Some(_) => self.rank,
            // A leader that runs an earlier release sends no term, so only that leader's epoch counts.
            None => self.accepted_ballot(),
        }
    }

    /// Returns the rank by which the replicas are compared when their cluster moves from NATS to Raft.
    /// Returns `None` if this replica has never had a leader on NATS.
    pub(crate) fn nats_rank(&self) -> Option<NatsRank> {
        let leader = self.leader.as_ref()?;
        if self.divergence.is_some() {
            // Two replicas have acknowledged different events. Then even the replica with the latest term may
            // lack acknowledged events. So use `LOST`, which ranks this replica as if its term were unknown.
            return Some(NatsRank { epoch: leader.epoch, ..NatsRank::LOST });
        }
        let rank = self.rank();
        Some(NatsRank {
            ballot: (rank.generation, rank.epoch),
            // A placeholder. Only the journal knows where the events end, so `ending_at` sets this later.
            end: 0,
            // Whether this node led the term of `rank`. `is_leader` tells that only for the last term.
            was_leader: self.is_leader() && self.is_ranked_by_last_term(),
            record: self.ranked_record(),
            epoch: leader.epoch,
        })
    }

    /// Whether elections rank this replica by the last term that it has accepted, and not by an earlier term.
    ///
    /// The last term counts once enough replicas have accepted it, and this replica has all the events that
    /// the term's leader had when elected.
    pub(crate) fn is_ranked_by_last_term(&self) -> bool {
        self.rank() == self.accepted_ballot()
    }

    /// Returns the number of this replica's last log record that counts in elections. Elections compare
    /// records as well as events, because some records, such as a change of the voters, add no event.
    pub(crate) fn ranked_record(&self) -> u64 {
        // While an earlier term determines the replica's rank, only the records up to that term count.
        if self.is_ranked_by_last_term() { self.last_record } else { self.last_record_of_earlier_term }
    }

    /// Whether the log names this node as its last leader.
    pub(crate) fn is_leader(&self) -> bool {
        match &self.term {
            Some(term) => term.id == self.last_won_term,
            // A leader that runs an earlier release sends no term. Recognize this node by `instance` instead,
            // the random id of its directory.
            None => self.leader.as_ref().is_some_and(|leader| leader.instance == self.instance),
        }
    }

    /// Reads `replica.json` in this directory. If the file is missing, creates it for a new replica of the
    /// log `id`.
    pub(crate) fn read_or_create(directory: &Path, id: u64) -> Result<Self, Error> {
        match Self::read_if_exists(directory)? {
            Some(stored) => Ok(stored),
            None => Self::create(directory, id),
        }
    }

    /// Writes `replica.json` for a new replica of the log `id`, and replaces any existing file. The directory
    /// gets a random id of its own, `instance`.
    pub(crate) fn create(directory: &Path, id: u64) -> Result<Self, Error> {
        let new = Self { instance: fastrand::u64(1..), id, ..Self::default() };
        new.write(directory)?;
        Ok(new)
    }

    /// Reads the file in this directory, if there is one.
    pub(crate) fn read_if_exists(directory: &Path) -> Result<Option<Self>, Error> {
        let path = directory.join(FILE);
        let failed = |reason: String| Error::Place { path: path.clone(), reason };
        match files::read_sealed(&path) {
            Ok(text) => serde_json::from_slice(&text).map(Some).map_err(|error| failed(error.to_string())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// Returns the path of `replica.json` in `directory`, if that file is damaged.
    pub(crate) fn find_damaged(directory: &Path) -> Option<PathBuf> {
        let path = directory.join(FILE);
        let is_damaged = match files::read_sealed(&path) {
            Ok(text) => serde_json::from_slice::<Self>(&text).is_err(),
            // `read_sealed` reports a wrong checksum as `InvalidData`. A missing file isn't damage.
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
