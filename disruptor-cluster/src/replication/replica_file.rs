//! The file `replica.json`, which marks a stream's directory as a replica, and names its stream.
//!
//! A replica that a cluster on NATS wrote (63fbeac to c84ff104) also says there how far it had followed its
//! leaders. That ranks it against the other replicas, when their Raft group is founded.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use disruptor_engine::{Sequence, files};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

const FILE: &str = "replica.json";

/// The directory of Raft's files, in the stream's directory.
pub(crate) const RAFT_DIRECTORY: &str = "raft";

/// Orders replicas that come from NATS, by comparing the fields in order. Raft's checkpoint stores it.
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

    /// Whether the replica had caught up with the leader of a known term. Only then is its rank reliable.
    pub(crate) fn is_from_term(self) -> bool {
        self.ballot != Self::LOST.ballot
    }

    /// Whether the replica with this rank may have acknowledged an event that the replica with the rank
    /// `highest` lacks.
    pub(crate) fn may_exceed(self, highest: Self) -> bool {
        if self.is_from_term() {
            return false;
        }
        if self.record == Self::LOST.record {
            // Its term might be later than that of `highest`, so even a longer `highest` might lack its
            // events.
            return self.end > 0;
        }
        // It was still catching up, or had given up its rank after losing events.
        self.end > highest.end
    }

    /// Adds the end of the replica's events, which only its journal knows.
    pub(crate) fn ending_at(self, end: Sequence) -> Self {
        Self { end, ..self }
    }
}

/// The contents of the file. All fields but `id` come from NATS.
#[derive(Deserialize)]
pub(crate) struct ReplicaFile {
    #[serde(rename = "log_id")]
    pub(crate) id: u64,
    /// The random id of this directory.
    #[serde(default)]
    instance: u64,
    /// The number of the last record of the log in NATS that the stream had applied.
    #[serde(default)]
    log: u64,
    leader: Option<Leader>,
    /// The last term that the replica had accepted. Release 63fbeac has no terms.
    term: Option<Term>,
    /// The last term that the replica had caught up with, and that a majority had accepted.
    #[serde(default)]
    rank: Ballot,
    /// The last record of the term `rank`, if `term` is a later one.
    #[serde(default)]
    ranked_log: u64,
    /// The id of the last term that this replica had led.
    #[serde(default)]
    won: u64,
    /// Set if two replicas had acknowledged different events.
    divergence: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Leader {
    epoch: u64,
    instance: u64,
}

#[derive(Deserialize)]
struct Term {
    ballot: Ballot,
    id: u64,
    voters: Vec<String>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
struct Ballot {
    generation: u64,
    epoch: u64,
}

impl ReplicaFile {
    /// Reads the file in this directory, if there is one. Fails with `InvalidData` if it is damaged.
    pub(crate) fn read(directory: &Path) -> io::Result<Option<Self>> {
        let parse = |text: Vec<u8>| {
            serde_json::from_slice(&text).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
        };
        match files::read_sealed(&directory.join(FILE)).and_then(parse) {
            Ok(file) => Ok(Some(file)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(explain(directory, &error)),
        }
    }

    /// Returns the path of the file in this directory, if that file is damaged.
    pub(crate) fn find_damaged(directory: &Path) -> Option<PathBuf> {
        let is_damaged = Self::read(directory).is_err_and(|error| error.kind() == ErrorKind::InvalidData);
        is_damaged.then(|| directory.join(FILE))
    }

    /// Writes the file for a replica of the stream `id`, and atomically replaces any existing one.
    pub(crate) fn create(directory: &Path, id: u64) -> io::Result<()> {
        let contents = files::seal(serde_json::json!({ "log_id": id }).to_string().as_bytes());
        files::create_directories(directory)
            .and_then(|()| files::replace(&directory.join(FILE), &contents))
            .map_err(|error| explain(directory, &error))
    }

    pub(crate) fn create_if_missing(directory: &Path, id: u64) -> io::Result<()> {
        if fs::exists(directory.join(FILE))? { Ok(()) } else { Self::create(directory, id) }
    }

    /// Returns the replica's rank, or `None` if it has never had a leader on NATS.
    pub(crate) fn nats_rank(&self) -> Option<NatsRank> {
        let Leader { epoch, instance } = *self.leader.as_ref()?;
        if self.divergence.is_some() {
            // Even the replica with the latest term may lack acknowledged events.
            return Some(NatsRank { epoch, ..NatsRank::LOST });
        }
        let (ballot, was_leader, record) = match &self.term {
            None => (Ballot { generation: 0, epoch }, instance == self.instance, self.log),
            Some(term) if term.ballot == self.rank => (self.rank, term.id == self.won, self.log),
            Some(_) => (self.rank, false, self.ranked_log),
        };
        Some(NatsRank { ballot: (ballot.generation, ballot.epoch), end: 0, was_leader, record, epoch })
    }

    /// Returns the names of the servers that last voted on NATS.
    pub(crate) fn nats_voters(self) -> Vec<String> {
        self.term.map(|term| term.voters).unwrap_or_default()
    }
}

fn explain(directory: &Path, error: &io::Error) -> io::Error {
    let text = format!(
        "cannot use {}: {error}; free up disk space, or move the pipeline's directory away so that the server \
         fetches a new replica",
        directory.join(FILE).display()
    );
    io::Error::new(error.kind(), text)
}
