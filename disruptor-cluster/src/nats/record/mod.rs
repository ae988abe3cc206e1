//! The records of a replicated stream, formats 1 and 2.
//!
//! A record is one JetStream message: the format version (1 byte), whether the rest is compressed with LZ4 (1
//! byte), and a [`Record`] encoded with `postcard`. [`Record::Events`] is followed by the events' bytes, back
//! to back. Format 2 adds [`Record::State`], and is used only for those records.
//!
//! An [`Extension`] is appended to an empty [`Record::Progress`], where earlier versions ignore it.
//! [`stamp`](super::stamp) describes the headers.

#[cfg(any(test, feature = "_fuzzing"))]
pub(crate) mod check;

use std::collections::VecDeque;

use bytes::Bytes;
use disruptor_engine::Sequence;
use disruptor_engine::replica::{Batch, SavedState};
use serde::{Deserialize, Serialize};

use super::rpc;
use crate::Error;
use crate::replication::checkpoint::term::Leader;
use crate::replication::consumers::{ConsumerProgress, StatePart, Update, highest_position};

const FORMAT: u8 = 1;
const WITH_STATES: u8 = 2;
const PLAIN: u8 = 0;
const LZ4: u8 = 1;

/// Smaller records aren't compressed, because the gain would be small.
const MIN_COMPRESSED_BYTES: usize = 256;

/// One byte of LZ4 data decompresses to at most this many bytes.
const MAX_LZ4_RATIO: usize = 255;

/// One record of a replicated stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Record {
    /// A node becomes the leader, or starts a new epoch because some of its records were lost.
    Leader(Leader),
    /// Events with consecutive sequences, from `first` on, with their lengths.
    Events {
        first: Sequence,
        lengths: Vec<u32>,
        #[serde(skip)]
        bytes: Bytes,
    },
    /// The progress of named consumers.
    Progress(Vec<ConsumerProgress>),
    /// The leader has stepped down. The node `to` takes over, or any node if none is named. A leader that
    /// reopens its replica names itself.
    Handover { to: Option<String> },
    /// A part of the state that a consumer has saved.
    State(StatePart),
    #[serde(skip)]
    Extension(Extension),
}

/// An optional record, which older nodes can safely ignore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Extension {
    /// This consumer was removed.
    Removed(String),
    /// A chunk of a dead letter, in its storage format. `consumer` is empty, and `next` is the dead letter's
    /// number on the leader.
    DeadLetter(StatePart),
    /// A chunk of the message of a [`Record::Events`] that is too large for the log, but must be applied as a
    /// whole. An empty `Record::Events` that begins after those events follows the last chunk, and applies
    /// them. A replica that lacks a chunk sees a gap there, and fetches the events from the leader.
    Events(StatePart),
    /// A chunk of the names of a new leader's consumers. A leader sends them before any change to a consumer.
    Names(StatePart),
}

impl From<Update> for Record {
    fn from(update: Update) -> Self {
        match update {
            Update::Progress(consumers) => Self::Progress(consumers),
            Update::State(part) => Self::State(part),
            Update::DeadLetter(part) => Self::Extension(Extension::DeadLetter(part)),
            Update::Names(part) => Self::Extension(Extension::Names(part)),
            Update::Removed(consumer) => Self::Extension(Extension::Removed(consumer)),
        }
    }
}

impl Record {
    /// Returns the update that this record carries, if it concerns the consumers.
    pub(crate) fn into_update(self) -> Option<Update> {
        match self {
            Self::Progress(consumers) => Some(Update::Progress(consumers)),
            Self::State(part) => Some(Update::State(part)),
            Self::Extension(Extension::DeadLetter(part)) => Some(Update::DeadLetter(part)),
            Self::Extension(Extension::Names(part)) => Some(Update::Names(part)),
            Self::Extension(Extension::Removed(consumer)) => Some(Update::Removed(consumer)),
            Self::Leader(_)
            | Self::Events { .. }
            | Self::Handover { .. }
            | Self::Extension(Extension::Events(_)) => None,
        }
    }

    /// Returns the sequence below which a replica must have all events before it applies this record.
    pub(crate) fn needed_events_end(&self) -> Sequence {
        match self {
            Self::Leader(Leader { next, .. }) | Self::State(StatePart { next, .. }) => *next,
            Self::Events { first, .. } => *first,
            Self::Progress(consumers) => highest_position(consumers),
            Self::Handover { .. } | Self::Extension(_) => 0,
        }
    }

    /// Whether a client may be waiting for this record to be replicated. Records with events don't count.
    pub(crate) fn is_awaited(&self) -> bool {
        match self {
            // Some requests are stored as a saved state, such as a consumer group's acks and a service's
            // skips. The client gets its answer only once the state's last part is replicated.
            Self::State(part) => part.is_last(),
            // A client may have asked to remove this consumer.
            Self::Extension(extension) => matches!(extension, Extension::Removed(_)),
            _ => false,
        }
    }

    /// Decodes a JetStream message.
    pub(crate) fn decode(message: &[u8]) -> Result<Self, Error> {
        let plain = uncompressed_body(message)?;
        let (mut record, trailing) = postcard::take_from_bytes::<Self>(&plain).map_err(|_| damaged())?;
        // An extension is sent as an empty `Progress` record, followed by the extension's bytes.
        if matches!(&record, Self::Progress(consumers) if consumers.is_empty()) {
            return match postcard::from_bytes(trailing) {
                Ok(extension) => Ok(Self::Extension(extension)),
                // There is no extension, or it comes from a newer version. The empty record has no effect.
                Err(_) => Ok(record),
            };
        }
        if let Self::Events { first, lengths, bytes } = &mut record {
            // The events' sequences must not be negative or overflow.
            let sequences_fit = *first >= 0 && first.checked_add(lengths.len() as Sequence + 1).is_some();
            // `trailing` holds the events' bytes, back to back, so `lengths` must add up to its size.
            let total_length = || lengths.iter().map(|length| *length as usize).sum::<usize>();
            if !sequences_fit || total_length() != trailing.len() {
                return Err(damaged());
            }
            let trailing_offset = plain.len() - trailing.len();
            *bytes = Bytes::from(plain).slice(trailing_offset..);
        }
        Ok(record)
    }
}

/// Returns what follows a message's two-byte header, which names the format and the compression.
fn uncompressed_body(message: &[u8]) -> Result<Vec<u8>, Error> {
    let (header, body) = message.split_at_checked(2).ok_or_else(damaged)?;
    match header {
        [FORMAT | WITH_STATES, PLAIN] => Ok(body.to_vec()),
        [FORMAT | WITH_STATES, LZ4] => {
            // Check the declared size first, because a buffer of that size is allocated before the data is
            // validated.
            let size_prefix = body.first_chunk::<4>().ok_or_else(damaged)?;
            let declared_size = u32::from_le_bytes(*size_prefix) as usize;
            if declared_size > body.len() * MAX_LZ4_RATIO {
                return Err(damaged());
            }
            lz4_flex::decompress_size_prepended(body).map_err(|_| damaged())
        }
        _ => Err(Error::Record { reason: "a newer version wrote it, so upgrade this node" }),
    }
}

pub(super) fn damaged() -> Error {
    Error::Record { reason: "it is damaged" }
}

/// Encodes records as messages, reusing its buffers.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    plain: Vec<u8>,
    compressed: Vec<u8>,
}

impl Encoder {
    /// Returns the message with the events of a batch.
    pub(crate) fn events(&mut self, batch: &Batch) -> Bytes {
        // The batch has the offset at which each event ends, and the record needs each event's length.
        let mut lengths = Vec::with_capacity(batch.ends().len());
        let mut begin = 0;
        for &end in batch.ends() {
            lengths.push((end - begin) as u32);
            begin = end;
        }
        // Serde skips the field `bytes`. `encode` appends the events' bytes after the record instead.
        self.encode(&Record::Events { first: batch.first(), lengths, bytes: Bytes::new() }, batch.bytes())
    }

    /// Returns the message of a record without events.
    pub(crate) fn record(&mut self, record: &Record) -> Bytes {
        match record {
            Record::Extension(extension) => {
                // Send it after an empty `Progress` record, so that earlier versions, which read only that
                // record, ignore it.
                self.encode(&Record::Progress(Vec::new()), &rpc::encode(extension))
            }
            _ => self.encode(record, &[]),
        }
    }

    /// Returns the message with `record`, followed by the raw bytes in `trailing`. The message is compressed
    /// if it is large enough and compression makes it smaller.
    fn encode(&mut self, record: &Record, trailing: &[u8]) -> Bytes {
        let Self { plain, compressed } = self;
        // Older nodes can't read the format `WITH_STATES`, so use it only for the records that need it.
        let format = if matches!(record, Record::State(_)) { WITH_STATES } else { FORMAT };
        plain.clear();
        *plain = postcard::to_extend(record, std::mem::take(plain)).expect("memory is the only limit");
        plain.extend_from_slice(trailing);
        if plain.len() >= MIN_COMPRESSED_BYTES {
            let worst_case_size = lz4_flex::block::get_maximum_output_size(plain.len());
            if compressed.len() < worst_case_size {
                compressed.resize(worst_case_size, 0);
            }
            let length = lz4_flex::compress_into(plain, compressed).expect("there is enough room");
            if length < plain.len() {
                // `decode` needs the uncompressed size in front of the compressed data.
                let size = (plain.len() as u32).to_le_bytes();
                return [&[format, LZ4], &size[..], &compressed[..length]].concat().into();
            }
        }
        [&[format, PLAIN], &plain[..]].concat().into()
    }
}

/// Splits `message`, an encoded `Record::Events` that is too large for one record of the log, into
/// [chunks](Extension::Events) of `size` bytes. `end` is the sequence after the message's last event.
pub(crate) fn split_events(message: Vec<u8>, end: Sequence, size: usize) -> VecDeque<Record> {
    // `StatePart` can split a consumer's saved state into chunks. To reuse that code, wrap `message` as the
    // state of a consumer without a name.
    let all = StatePart::whole(SavedState { consumer: String::new(), next: end, bytes: message });
    // This empty record follows the chunks. It makes a replica join them and apply their events.
    let last = Record::Events { first: end, lengths: Vec::new(), bytes: Default::default() };
    all.split(size).map(|part| Record::Extension(Extension::Events(part))).chain([last]).collect()
}

/// Replaces a batch's events with those of a `Record::Events`, whose fields are `first`, `lengths` and
/// `bytes`.
pub(crate) fn unpack_events(batch: &mut Batch, first: Sequence, lengths: &[u32], bytes: &[u8]) {
    unpack_events_from(batch, first, lengths, bytes, first);
}

/// Like [`unpack_events`], but leaves out the events below the sequence `from`.
pub(crate) fn unpack_events_from(
    batch: &mut Batch,
    first: Sequence,
    lengths: &[u32],
    bytes: &[u8],
    from: Sequence,
) {
    let first_kept = from.max(first);
    batch.begin(first_kept);
    let mut offset = 0;
    for (sequence, length) in (first..).zip(lengths) {
        let next_offset = offset + *length as usize;
        if sequence >= first_kept {
            batch.push(&bytes[offset..next_offset]);
        }
        offset = next_offset;
    }
}

#[cfg(test)]
mod tests {
    use disruptor_engine::replica::Progress;

    use super::*;

    #[test]
    fn records_are_read_as_they_were_written() {
        let mut batch = Batch::default();
        batch.begin(7);
        (0..500).for_each(|number| batch.push(format!("event {number}").as_bytes()));
        let leader = Leader { epoch: 3, node: "a".into(), instance: 9, url: "http://a".into(), next: 7 };
        let progress = Progress { consumer: "risk".into(), from: 1, position: 5, outcomes: vec![1, 2, 3] };
        let records = [
            Record::Leader(leader),
            Record::State(StatePart {
                consumer: "risk".into(),
                next: 5,
                offset: 0,
                total: 2,
                bytes: vec![4],
            }),
            Record::Progress(vec![progress.into()]),
            Record::Handover { to: Some("b".into()) },
        ];
        let mut encoder = Encoder::default();
        for record in records {
            let message = encoder.record(&record);
            assert_eq!(Record::decode(&message).expect("it is whole"), record);
            assert!(Record::decode(&message[..message.len() - 1]).is_err());
        }
        let removed = Record::Extension(Extension::Removed("risk".into()));
        assert_eq!(Record::decode(&encoder.record(&removed)).expect("it is whole"), removed);
        let message = encoder.events(&batch);
        assert!(Record::decode(&message[..message.len() - 1]).is_err());
        assert!(message.len() < batch.size(), "it is compressed");
        let Record::Events { first, lengths, bytes } = Record::decode(&message).expect("it is whole") else {
            panic!("another record");
        };
        let mut again = Batch::default();
        unpack_events_from(&mut again, first, &lengths, &bytes, 0);
        assert_eq!(again, batch);
        unpack_events_from(&mut again, first, &lengths, &bytes, 10);
        assert_eq!((again.first(), again.get(10), again.end()), (10, Some(&b"event 3"[..]), 507));
    }

    #[test]
    fn impossible_sequences_and_sizes_are_refused_but_the_highest_compression_is_not() {
        let mut encoder = Encoder::default();
        for first in [-1, Sequence::MAX] {
            let message =
                encoder.encode(&Record::Events { first, lengths: vec![1], bytes: Bytes::new() }, b"x");
            assert!(Record::decode(&message).is_err(), "{first}");
        }
        // The compressed data is valid, but the size prefix claims 4 GiB.
        assert!(Record::decode(&[FORMAT, LZ4, 255, 255, 255, 255, 0x20, 3, 0]).is_err());
        assert!(Record::decode(&[FORMAT, LZ4, 2, 0, 0, 0, 0x20, 3, 0]).is_ok());
        let zeros = Record::Events { first: 0, lengths: vec![1 << 20], bytes: Bytes::new() };
        assert!(Record::decode(&encoder.encode(&zeros, &vec![0; 1 << 20])).is_ok());
    }

    #[test]
    fn a_record_of_a_newer_version_is_refused_with_the_remedy() {
        let error = Record::decode(&[3, 0, 5]).expect_err("unknown");
        assert!(error.to_string().contains("upgrade this node"), "{error}");
    }
}
