//! The format of the notes that hold the ids of [`Options::keep_ids`](crate::Options::keep_ids).
//!
//! A note has an entry for each id, in the order of their events: the sequence (8 bytes), the length of the
//! id (4), and the id. The ids are spread over several notes, so that a save rewrites only the newest ids.

use std::sync::Arc;

use disruptor_runtime::Sequence;

use crate::fields::Fields;

const NAME_PREFIX: &str = "_note-_ids-";

/// The number of notes. Consecutive ranges of sequences take turns at them.
pub(crate) const NOTES: usize = 16;

/// The id of a single message, and the sequence of its event.
#[derive(Debug)]
pub(crate) struct PlainId {
    pub(crate) sequence: Sequence,
    pub(crate) id: Arc<str>,
}

/// Returns the name of the consumer that stores the note with this number.
pub(crate) fn name(number: usize) -> String {
    format!("{NAME_PREFIX}{number}")
}

pub(crate) fn is_id_note(consumer: &str) -> bool {
    consumer.starts_with(NAME_PREFIX)
}

/// Returns the number of the note that stores the id of the event `sequence`. The stream remembers the ids of
/// its last `id_window` events. Each note takes a range of consecutive sequences, and after `NOTES` ranges,
/// the first note is used again.
pub(crate) fn number_of(sequence: Sequence, id_window: Sequence) -> usize {
    // The newest ids must not share a note with the oldest. The window usually begins in the middle of a
    // range, and so touches one extra range. So size the ranges such that `NOTES - 1` of them hold the
    // window. The `+ 1` makes up for the division, which rounds down.
    let events_per_note = id_window / (NOTES as Sequence - 1) + 1;
    (sequence / events_per_note) as usize % NOTES
}

pub(crate) fn encode<'a>(ids: impl IntoIterator<Item = &'a PlainId>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for PlainId { sequence, id } in ids {
        let length = u32::try_from(id.len()).expect("an id is part of an event");
        bytes.extend_from_slice(&sequence.to_le_bytes());
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(id.as_bytes());
    }
    bytes
}

/// Returns the ids that `encode` has stored in `bytes`. The checksum of `bytes` was verified when they were
/// loaded, so this reports no damage, and just stops at the first entry that it can't parse.
pub(crate) fn decode(bytes: &[u8]) -> Vec<PlainId> {
    let mut fields = Fields(bytes);
    let next_entry = || {
        let (sequence, length) = (fields.i64()?, fields.u32()?);
        let id = str::from_utf8(fields.take(length as usize)?).ok()?;
        Some(PlainId { sequence, id: id.into() })
    };
    std::iter::from_fn(next_entry).collect()
}

/// Returns a copy of a note that has only the ids of the events below `end`.
pub(crate) fn keep_below(note: &[u8], end: Sequence) -> Vec<u8> {
    encode(decode(note).iter().filter(|id| id.sequence < end))
}
