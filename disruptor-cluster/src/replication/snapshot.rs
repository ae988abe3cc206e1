//! What a copy needs to begin in the middle of the log, and how the leader hands that out.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use disruptor_engine::Sequence;
use disruptor_engine::replica::Source;
use serde::{Deserialize, Serialize};

use super::place::Place;
use super::record::{ConsumerProgress, Leader};
use super::talk::{self, Ask, Talk};
use crate::Error;

/// How long the leader keeps a snapshot for which nobody asks.
const KEPT: Duration = Duration::from_secs(5);

/// All that the log says up to a record, except the events.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Snapshot {
    /// The number of the record.
    pub(super) log: u64,
    /// The sequence after the last event up to there.
    pub(super) next: Sequence,
    pub(super) leader: Option<Leader>,
    pub(super) is_interrupted: bool,
    pub(super) progress: Vec<ConsumerProgress>,
    /// The consumer, the sequence and the bytes of each saved state.
    pub(super) states: Vec<(String, Sequence, Vec<u8>)>,
    pub(super) timers: Vec<(Sequence, Vec<u8>)>,
}

/// As much of an encoded snapshot as fits into a message.
#[derive(Debug, Serialize, Deserialize)]
struct Part<'a> {
    id: u64,
    is_last: bool,
    bytes: &'a [u8],
}

impl Snapshot {
    /// Takes a snapshot of the leader's stream.
    pub(super) fn take(source: &Source, place: &Place) -> Result<Self, Error> {
        // Later states come through the log.
        let states = source.all_states()?.into_iter().filter(|state| state.next <= place.next);
        Ok(Self {
            log: place.log,
            next: place.next,
            leader: place.leader.clone(),
            is_interrupted: place.is_interrupted,
            progress: source.all_progress(place.next).into_iter().map(Into::into).collect(),
            states: states.map(|state| (state.consumer, state.next, state.bytes)).collect(),
            timers: source.old_timers()?,
        })
    }

    /// Asks the leader for a snapshot. Returns `None` if no leader answers.
    pub(super) async fn fetch(talk: &Talk) -> Option<Self> {
        let (mut bytes, mut ask) = (Vec::new(), Ask::Snapshot);
        loop {
            let answer = talk.ask(&ask).await?;
            let part: Part<'_> = postcard::from_bytes(&answer).ok()?;
            bytes.extend_from_slice(part.bytes);
            if part.is_last {
                return postcard::from_bytes(&bytes).ok();
            }
            ask = Ask::SnapshotPart { id: part.id, offset: bytes.len() };
        }
    }
}

/// The encoded snapshots that standbys are fetching, each with the time of its last request.
#[derive(Debug, Default)]
pub(super) struct Downloads(HashMap<u64, (Vec<u8>, Instant)>);

impl Downloads {
    /// Keeps a snapshot, and returns its id. The id is random, as a former leader may still answer, too.
    pub(super) fn add(&mut self, snapshot: &Snapshot) -> u64 {
        let id = fastrand::u64(..);
        self.0.insert(id, (talk::encode(snapshot), Instant::now()));
        id
    }

    /// Returns a message with up to `size` bytes of a snapshot, if this node has it.
    pub(super) fn part(&mut self, id: u64, offset: usize, size: usize) -> Option<Vec<u8>> {
        let (bytes, asked) = self.0.get_mut(&id)?;
        *asked = Instant::now();
        let rest = bytes.get(offset..)?;
        Some(talk::encode(&Part { id, is_last: rest.len() <= size, bytes: &rest[..rest.len().min(size)] }))
    }

    pub(super) fn forget_old(&mut self) {
        self.0.retain(|_, (_, asked)| asked.elapsed() < KEPT);
    }
}
