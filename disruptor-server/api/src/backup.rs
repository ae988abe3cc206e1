//! The records that make up a backup. Servers send and receive them, and backup directories store them
//! unchanged. `docs/reference/formats.md` describes the format.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

/// The media type of a body that consists of records.
pub const MEDIA_TYPE: &str = "application/octet-stream";

/// The version of the record format.
pub const FORMAT: u32 = 1;

/// The size of the length and the checksum at the start of a record.
pub const HEADER_BYTES: usize = 12;

/// No stream reaches this sequence.
const MAX_SEQUENCE: i64 = 1 << 60;

/// The pipelines that a server can back up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct BackupSources {
    /// All pipelines, sorted by name.
    pub pipelines: Vec<BackupSource>,
    /// Why the cluster may have pipelines that aren't listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A pipeline that can be backed up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct BackupSource {
    /// The pipeline's name.
    pub name: String,
    /// The pipelines to which this pipeline's stages or service publish.
    pub targets: Vec<String>,
    /// Whether the pipeline is the log of a service that sends or receives messages.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_channels: bool,
}

/// The range of a pipeline's events, and the history to which these events belong.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Bounds {
    /// The version of the record format.
    pub format: u32,
    /// Distinguishes the pipeline from earlier and later pipelines with the same name.
    pub instance: String,
    /// The name of the leader. Empty for a local pipeline.
    pub leader: String,
    /// The leader's epoch. Zero for a local pipeline.
    pub epoch: u64,
    /// The sequence of the first event.
    pub first: i64,
    /// The sequence after the last event.
    pub next: i64,
    /// The number of dead letters.
    pub dead_letters: i64,
    /// In a response with events: whether these events continue the events that the client already has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub continues: bool,
    /// In the bounds at which a copy ends: the sequence below which retention has removed the events.
    pub expired: Option<i64>,
    /// In the same bounds: when the definition was stored, in microseconds since 1970.
    pub defined_micros: Option<u64>,
    /// In the same bounds: whether the service has logged something for a channel since `held_from`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub channels_moved: bool,
}

/// What a record contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// [`Bounds`] as JSON.
    Bounds = 1,
    /// The definition as JSON, with its secrets.
    Definition = 2,
    /// The saved state of the named consumer. The state includes the events before the sequence.
    State = 3,
    /// The outcomes and counts of the named consumer. The sequence is the consumer's position.
    Position = 4,
    /// A pending timer whose event was removed by retention.
    Timer = 5,
    /// The positions of the named input.
    Input = 6,
    /// Consecutive [events](Record::events), starting at the sequence.
    Events = 7,
    /// Consecutive [events](Record::events) of the dead-letter stream, starting at the sequence.
    DeadLetters = 8,
    /// A [`Refusal`](crate::Refusal) as JSON. This record ends a response that failed after it had begun.
    Failure = 9,
}

/// Why bytes aren't a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// The record is incomplete, or its checksum is wrong.
    #[error("a record is incomplete, or its checksum is wrong")]
    Damaged,
    /// A newer version wrote the record.
    #[error("a newer version of `disruptor` wrote a record that this version can't read")]
    Unknown,
}

/// One record. Its [`Kind`] determines the meaning of the other fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record<'a> {
    /// What the record contains.
    pub kind: Kind,
    /// The name of a consumer or an input. Empty for other kinds.
    pub name: &'a str,
    /// A sequence. Zero for kinds that have no sequence.
    pub sequence: i64,
    /// The content.
    pub data: &'a [u8],
}

impl<'a> Record<'a> {
    /// Creates a record.
    #[must_use]
    pub fn new(kind: Kind, name: &'a str, sequence: i64, data: &'a [u8]) -> Self {
        Self { kind, name, sequence, data }
    }

    /// Returns the size of the record that begins with this header. The size includes the header.
    #[must_use]
    pub fn size(header: &[u8; HEADER_BYTES]) -> u64 {
        u64::from_le_bytes(*header.first_chunk().expect("it has 12 bytes"))
            .saturating_add(HEADER_BYTES as u64)
    }

    /// Appends the encoded record.
    pub fn encode(&self, into: &mut Vec<u8>) {
        let (start, body) = (into.len(), 13 + self.name.len() + self.data.len());
        into.reserve(HEADER_BYTES + body);
        into.extend((body as u64).to_le_bytes());
        into.extend([0, 0, 0, 0, self.kind as u8]);
        into.extend(self.sequence.to_le_bytes());
        push_item(into, self.name.as_bytes());
        into.extend_from_slice(self.data);
        let checksum = crc32c::crc32c(&into[start + HEADER_BYTES..]);
        into[start + 8..start + HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
    }

    /// Decodes exactly one record.
    ///
    /// # Errors
    /// Returns a [`RecordError`] if the bytes are damaged, or if the record's kind is unknown.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, RecordError> {
        use Kind::*;
        let split = || {
            let (header, body) = bytes.split_first_chunk()?;
            if Self::size(header) != bytes.len() as u64 || header[8..] != crc32c::crc32c(body).to_le_bytes() {
                return None;
            }
            let (kind, rest) = body.split_first()?;
            let (sequence, rest) = rest.split_first_chunk()?;
            let (name, data) = split_item(rest)?;
            let sequence = Some(i64::from_le_bytes(*sequence)).filter(|sequence| *sequence >= 0)?;
            Some((*kind, str::from_utf8(name).ok()?, sequence, data))
        };
        let (kind, name, sequence, data) = split().ok_or(RecordError::Damaged)?;
        let kinds = [Bounds, Definition, State, Position, Timer, Input, Events, DeadLetters, Failure];
        let kind = kinds.into_iter().find(|known| *known as u8 == kind).ok_or(RecordError::Unknown)?;
        Ok(Self { kind, name, sequence, data })
    }

    /// Reads the bytes of the next record into `buffer`, without decoding them. Returns false at the end of
    /// the input.
    ///
    /// # Errors
    /// Returns the reader's error. An incomplete record is reported by [`decode`](Self::decode) instead.
    pub fn read(input: &mut dyn std::io::Read, buffer: &mut Vec<u8>) -> std::io::Result<bool> {
        use std::io::Read;
        buffer.clear();
        input.take(HEADER_BYTES as u64).read_to_end(buffer)?;
        if let Some(size) = buffer.first_chunk().map(Self::size) {
            // The length may be damaged, so the buffer grows only as bytes arrive.
            input.take(size - HEADER_BYTES as u64).read_to_end(buffer)?;
        }
        Ok(!buffer.is_empty())
    }

    /// Returns the stored events in a record of the kind `Events` or `DeadLetters`.
    ///
    /// # Errors
    /// Returns [`RecordError::Damaged`] if an event is incomplete.
    pub fn events(&self) -> Result<Vec<&'a [u8]>, RecordError> {
        let (mut events, mut rest) = (Vec::new(), self.data);
        while !rest.is_empty() {
            let (event, after) = split_item(rest).ok_or(RecordError::Damaged)?;
            events.push(event);
            rest = after;
        }
        Ok(events)
    }

    /// Returns the bounds in a record of the kind `Bounds`.
    ///
    /// # Errors
    /// Returns a [`RecordError`] if the record has no valid bounds, or if their format is too new.
    pub fn bounds(&self) -> Result<Bounds, RecordError> {
        let bounds = serde_json::from_slice(self.data).ok().filter(|_| self.kind == Kind::Bounds);
        match bounds.ok_or(RecordError::Damaged)? {
            Bounds { format, .. } if format != FORMAT => Err(RecordError::Unknown),
            Bounds { next: MAX_SEQUENCE.., .. } => Err(RecordError::Damaged),
            bounds if (0..=bounds.next).contains(&bounds.first) && bounds.dead_letters >= 0 => Ok(bounds),
            _ => Err(RecordError::Damaged),
        }
    }
}

impl Bounds {
    /// Appends the bounds as a record.
    pub fn encode(&self, into: &mut Vec<u8>) {
        let data = serde_json::to_vec(self).expect("it is plain data");
        Record::new(Kind::Bounds, "", 0, &data).encode(into);
    }
}

/// Appends an event to the data of a record, with the event's length before it.
pub fn push_item(data: &mut Vec<u8>, item: &[u8]) {
    data.extend((item.len() as u32).to_le_bytes());
    data.extend_from_slice(item);
}

fn split_item(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_changed_bit_and_every_truncation_is_detected() {
        let (record, mut bytes) = (Record::new(Kind::State, "risk", 41, b"state"), Vec::new());
        record.encode(&mut bytes);
        assert_eq!(Record::decode(&bytes), Ok(record));
        for bit in 0..8 * bytes.len() {
            let (mut changed, mut buffer) = (bytes.clone(), Vec::new());
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(Record::read(&mut &changed[..], &mut buffer).expect("read"));
            assert_eq!(Record::decode(&buffer), Err(RecordError::Damaged));
            assert_eq!(Record::decode(&bytes[..bit / 8]), Err(RecordError::Damaged));
        }
    }
}
