//! The snapshot that lets a replica start in the middle of the log, and how the leader serves it.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use disruptor_engine::Sequence;
use disruptor_engine::replica::Source;
use serde::{Deserialize, Serialize};

use super::place::Place;
use super::record::{ConsumerProgress, Leader};
use super::talk::{self, Ask, Talk};
use super::term::Term;
use crate::Error;

/// How long the leader keeps an idle download.
const DOWNLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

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
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TermSnapshot {
    pub(super) term: Term,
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
    /// Takes a snapshot of the leader's stream, and encodes it.
    pub(super) fn take(source: &Source, place: &Place) -> Result<Vec<u8>, Error> {
        // States that are saved later are replicated through the log.
        let states = source.all_states()?.into_iter().filter(|state| state.next <= place.next);
        let snapshot = Self {
            log: place.log,
            next: place.next,
            leader: place.leader.clone(),
            is_interrupted: place.is_interrupted,
            progress: source.all_progress(place.next).into_iter().map(Into::into).collect(),
            states: states.map(|state| (state.consumer, state.next, state.bytes)).collect(),
            timers: source.old_timers()?,
            term: None,
        };
        let term = TermSnapshot {
            term: place.term.clone().expect("this node leads"),
            is_established: place.is_ranked(),
            checksum: place.checksum,
            end: source.limit(),
            dead_letters: source.dead_letters(0, usize::MAX)?,
        };
        Ok(talk::encode(&(snapshot, term)))
    }

    /// Asks the leader for a snapshot. Returns `None` if no leader responds.
    pub(super) async fn fetch(talk: &Talk) -> Option<Self> {
        let (snapshot, term) = talk::decode_both(&download(talk, Ask::Snapshot).await?)?;
        Some(Self { term, ..snapshot })
    }
}

/// Fetches all parts of the leader's response to `ask`.
pub(super) async fn download(talk: &Talk, mut ask: Ask) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        let response = talk.ask(&ask).await?;
        let part: Part<'_> = postcard::from_bytes(&response).ok()?;
        bytes.extend_from_slice(part.bytes);
        if part.is_last {
            return Some(bytes);
        }
        ask = Ask::Part { id: part.id, offset: bytes.len() };
    }
}

/// The downloads in progress, each with the time of its last request.
#[derive(Debug, Default)]
pub(super) struct Downloads(HashMap<u64, (Vec<u8>, Instant)>);

impl Downloads {
    /// Caches a response, and returns its first chunk. The response's id is random, because a former leader
    /// may also still be responding.
    pub(super) fn begin(&mut self, bytes: Vec<u8>, size: usize) -> Option<Vec<u8>> {
        let id = fastrand::u64(..);
        self.0.insert(id, (bytes, Instant::now()));
        self.part(id, 0, size)
    }

    /// Returns a message with up to `size` bytes of a response, if this node has it.
    pub(super) fn part(&mut self, id: u64, offset: usize, size: usize) -> Option<Vec<u8>> {
        let (bytes, asked) = self.0.get_mut(&id)?;
        *asked = Instant::now();
        let rest = bytes.get(offset..)?;
        let is_last = rest.len() <= size;
        let message = talk::encode(&Part { id, is_last, bytes: &rest[..rest.len().min(size)] });
        if is_last {
            self.0.remove(&id);
        }
        Some(message)
    }

    pub(super) fn forget_old(&mut self) {
        self.0.retain(|_, (_, asked)| asked.elapsed() < DOWNLOAD_IDLE_TIMEOUT);
    }
}
