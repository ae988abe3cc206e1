//! The stored format of a snapshot. `docs/reference/formats.md` specifies it.

use crate::failure::{Failure, FailureKind};
use crate::fields::{Fields, put_bytes};
use crate::hashes;
use crate::outputs::Produced;
use crate::replies::Replies;
use crate::sequencer::Cursor;
use crate::timers::Timers;

const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Snapshot {
    pub(crate) cursor: Cursor,
    pub(crate) produced: Produced,
    pub(crate) replies: Replies,
    pub(crate) states: Vec<Saved>,
}

/// The ids, timers and state of one worker. A stage's workers are stored in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Saved {
    pub(crate) stage: String,
    pub(crate) bytes: Vec<u8>,
}

impl Saved {
    /// Returns the timers, and the bytes that [`State::save`](crate::State::save) has written.
    pub(crate) fn split(&self) -> Option<(Timers, &[u8])> {
        let mut fields = Fields(&self.bytes);
        fields.u64()?;
        Some((Timers::decode(&mut fields)?, fields.0))
    }
}

impl Snapshot {
    /// Creates a snapshot. It leaves out the empty parts, which belong to new stages that haven't started.
    pub(crate) fn new(cursor: Cursor, produced: Produced, replies: Replies, mut states: Vec<Saved>) -> Self {
        states.retain(|saved| !saved.bytes.is_empty());
        Self { cursor, produced, replies, states }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let (Cursor { next, time, version }, Produced { count, last }) = (self.cursor, self.produced);
        let mut bytes = FORMAT.to_le_bytes().to_vec();
        bytes.extend(next.to_le_bytes());
        bytes.extend(time.to_le_bytes());
        bytes.extend(version.to_le_bytes());
        bytes.extend(count.to_le_bytes());
        bytes.extend(last.0.to_le_bytes());
        bytes.extend(last.1.to_le_bytes());
        self.replies.encode(&mut bytes);
        bytes.extend((self.states.len() as u64).to_le_bytes());
        for saved in &self.states {
            put_bytes(&mut bytes, saved.stage.as_bytes());
            put_bytes(&mut bytes, &saved.bytes);
        }
        bytes
    }

    /// Decodes only the position of a snapshot, and returns the fields that follow.
    pub(crate) fn head(bytes: &[u8]) -> Result<(Cursor, Produced, Fields<'_>), Failure> {
        let mut fields = Fields(bytes);
        let mut read = || {
            fields.u32().filter(|format| *format == FORMAT)?;
            let cursor = Cursor { next: fields.i64()?, time: fields.u64()?, version: fields.u32()? };
            Some((cursor, Produced { count: fields.u64()?, last: (fields.i64()?, fields.u32()?) }))
        };
        let (cursor, produced) = read().ok_or_else(unknown_format)?;
        Ok((cursor, produced, fields))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        let (cursor, produced, mut fields) = Self::head(bytes)?;
        let mut read = || {
            let (replies, mut states) = (Replies::decode(&mut fields)?, Vec::new());
            for _ in 0..fields.u64()? {
                let stage = str::from_utf8(fields.bytes()?).ok()?.to_owned();
                states.push(Saved { stage, bytes: fields.bytes()?.to_vec() });
            }
            Some(Self { cursor, produced, replies, states })
        };
        read().ok_or_else(unknown_format)
    }

    /// Returns a hash of the states. It leaves out the stored replies, whose number depends on settings.
    pub(crate) fn hash(&self) -> u64 {
        self.states.iter().fold(0, |hash, saved| hashes::add(hash, &saved.bytes))
    }
}

/// The file's checksum was correct, so a snapshot that can't be decoded has an unknown format rather than
/// being damaged.
fn unknown_format() -> Failure {
    Failure::new(FailureKind::Version, "the snapshot has an unknown format")
}
