//! The snapshot that lets a replica start in the middle of the log, and how the leader serves it.
//!
//! The *log* is the stream in JetStream through which the leader replicates, and a *record* is one entry of
//! it. This snapshot describes a whole replica, and not one consumer's state. A *download* is a response that
//! the leader keeps in memory, and sends in parts that each fit into a NATS message.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use disruptor_engine::Sequence;
use disruptor_engine::replica::Source;
use serde::{Deserialize, Serialize};

use super::rpc::{self, Ask, Rpc};
use crate::Error;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::term::{Leader, Term};
use crate::replication::consumers::{ConsumerProgress, Letters};

/// How long the leader keeps an idle download.
const DOWNLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The second value of a request for a snapshot. It asks for only the first page of the dead letters, instead
/// of all of them. Leaders of earlier versions ignore that value.
const WANTS_PAGES: bool = true;

/// The state of the log up to a record, without the events.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Snapshot {
    /// The number of the record.
    pub(super) log: u64,
    /// The sequence after the last event up to that record.
    pub(super) next: Sequence,
    pub(super) leader: Option<Leader>,
    pub(super) is_interrupted: bool,
    pub(super) progress: Vec<ConsumerProgress>,
    /// The consumer, the sequence and the bytes of each saved state.
    pub(super) states: Vec<(String, Sequence, Vec<u8>)>,
    pub(super) timers: Vec<(Sequence, Vec<u8>)>,
    /// Encoded as a second value after the other fields. Leaders of earlier versions don't send it.
    #[serde(skip)]
    pub(super) term: Option<TermSnapshot>,
    /// The number of the first dead letter that the snapshot lacks, if it lacks any. Encoded as a third
    /// value, and only for a standby that has asked for pages.
    #[serde(skip)]
    pub(super) next_letter: Option<Sequence>,
    /// The names of all the leader's consumers, even those that `states` omits. Encoded as a fifth value,
    /// which leaders of earlier versions don't send.
    #[serde(skip)]
    pub(super) consumers: Option<Vec<String>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TermSnapshot {
    /// The whole term follows the snapshot as a fourth value, in JSON.
    #[serde(with = "crate::replication::checkpoint::term::first_fields")]
    pub(super) term: Term,
    /// Whether a majority has accepted the term.
    pub(super) is_established: bool,
    /// The checksum of the record.
    pub(super) checksum: Option<u32>,
    /// The sequence after the last event on the leader's disk.
    pub(super) end: Sequence,
    pub(super) dead_letters: Vec<Vec<u8>>,
}

/// As much of a download as fits into a message.
#[derive(Debug, Serialize, Deserialize)]
struct Part<'a> {
    id: u64,
    is_last: bool,
    bytes: &'a [u8],
}

impl Snapshot {
    /// Takes a snapshot of the leader's stream, and encodes it. If `is_paged`, the snapshot has only the
    /// first page of dead letters, and `next_letter` says where the rest begins.
    pub(super) fn take(
        source: &Source,
        checkpoint: &NatsCheckpoint,
        is_paged: bool,
    ) -> Result<Vec<u8>, Error> {
        let snapshot = Self::read_original_fields(source, checkpoint)?;
        let Letters { stored, has_more } = if is_paged {
            Letters::read(source, 0)?
        } else {
            Letters { stored: source.dead_letters(0, usize::MAX)?, has_more: false }
        };
        // The page begins at letter 0, so its length is the number of the next letter.
        let next_letter = has_more.then_some(stored.len() as Sequence);
        let term_snapshot = TermSnapshot {
            term: checkpoint.term.clone().expect("this node leads"),
            // Elections rank the leader by its current term once a majority has accepted that term.
            is_established: checkpoint.is_ranked_by_last_term(),
            checksum: checkpoint.checksum,
            end: source.limit(),
            dead_letters: stored,
        };
        // The binary encoding of `term_snapshot` has only the original fields of its `term`. So send the
        // whole `term` as well, as JSON.
        let whole_term = serde_json::to_string(&term_snapshot.term).expect("it is plain data");
        // Earlier releases decode `snapshot`, and ignore the trailing values that they don't know.
        Ok(rpc::encode(&(snapshot, term_snapshot, next_letter, whole_term, source.consumers())))
    }

    /// Returns a snapshot of the leader's stream, without the fields that only newer releases can decode.
    fn read_original_fields(source: &Source, checkpoint: &NatsCheckpoint) -> Result<Self, Error> {
        // The snapshot ends at `checkpoint.next`, so omit the consumers' states that are ahead of it. They
        // reach the replica later, through the log.
        let states = source.all_states()?.into_iter().filter(|state| state.next <= checkpoint.next);
        Ok(Self {
            log: checkpoint.last_record,
            next: checkpoint.next,
            leader: checkpoint.leader.clone(),
            is_interrupted: checkpoint.is_interrupted,
            progress: source.all_progress(checkpoint.next).into_iter().map(Into::into).collect(),
            states: states.map(|state| (state.consumer, state.next, state.bytes)).collect(),
            // Send only the timers whose events retention has removed. The replica finds the other timers in
            // the events that it copies.
            timers: source.old_timers()?,
            // Serde skips these three fields. `take` encodes their values after the snapshot.
            term: None,
            next_letter: None,
            consumers: None,
        })
    }

    /// Asks the leader for a snapshot. Returns `None` if no leader responds with a valid one.
    pub(super) async fn fetch(rpc: &Rpc) -> Option<Self> {
        let bytes = download(rpc, &(Ask::Snapshot, WANTS_PAGES)).await?;
        Self::decode(&bytes)
    }

    /// Decodes the five values that `take` encodes: `snapshot`, `term_snapshot`, `next_letter`, the whole
    /// `Term` as JSON, and `consumers`. Leaders of earlier versions send only the first few values.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (snapshot, rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        let Ok((mut term_snapshot, rest)) = postcard::take_from_bytes::<TermSnapshot>(rest) else {
            return Some(snapshot);
        };
        let Ok((next_letter, rest)) = postcard::take_from_bytes::<Option<Sequence>>(rest) else {
            return Some(Self { term: Some(term_snapshot), ..snapshot });
        };
        let Some((whole_term, consumers)) = rpc::decode_both::<String, Vec<String>>(rest) else {
            return Some(Self { term: Some(term_snapshot), next_letter, ..snapshot });
        };
        // `term_snapshot` was sent without the newer fields of `Term`. The JSON has all fields.
        term_snapshot.term = serde_json::from_str(&whole_term).ok()?;
        Some(Self { term: Some(term_snapshot), next_letter, consumers, ..snapshot })
    }
}

/// Fetches all parts of the leader's response to `ask`, and joins them. Returns `None` if a request gets no
/// valid response.
pub(super) async fn download(rpc: &Rpc, ask: &(impl Serialize + Sync)) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut response = rpc.ask(ask).await?;
    loop {
        let part: Part<'_> = postcard::from_bytes(&response).ok()?;
        bytes.extend_from_slice(part.bytes);
        if part.is_last {
            return Some(bytes);
        }
        response = rpc.ask(&Ask::Part { id: part.id, offset: bytes.len() }).await?;
    }
}

/// The downloads in progress.
#[derive(Debug, Default)]
pub(super) struct Downloads(HashMap<u64, Download>);

#[derive(Debug)]
struct Download {
    bytes: Vec<u8>,
    /// The time of its last request.
    asked: Instant,
}

impl Downloads {
    /// Caches a response as a new download, and returns the message with its first `size` bytes. The id is
    /// random so that it can't collide with a download that a former leader is still serving.
    pub(super) fn begin(&mut self, bytes: Vec<u8>, size: usize) -> Option<Vec<u8>> {
        let id = fastrand::u64(..);
        self.0.insert(id, Download { bytes, asked: Instant::now() });
        self.part(id, 0, size)
    }

    /// Returns the message with up to `size` bytes of a download, from `offset` on, or `None` if this node
    /// doesn't have these bytes. The download is forgotten after its last part.
    pub(super) fn part(&mut self, id: u64, offset: usize, size: usize) -> Option<Vec<u8>> {
        let Download { bytes, asked } = self.0.get_mut(&id)?;
        *asked = Instant::now();
        let rest = bytes.get(offset..)?;
        let is_last = rest.len() <= size;
        let message = rpc::encode(&Part { id, is_last, bytes: &rest[..rest.len().min(size)] });
        if is_last {
            self.0.remove(&id);
        }
        Some(message)
    }

    /// Returns the total size of the downloads, which counts against the leader's memory budget.
    pub(super) fn bytes(&self) -> usize {
        self.0.values().map(|download| download.bytes.len()).sum()
    }

    pub(super) fn forget_idle(&mut self) {
        self.0.retain(|_, download| download.asked.elapsed() < DOWNLOAD_IDLE_TIMEOUT);
    }
}
