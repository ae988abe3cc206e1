//! The format of the notes that hold the ids of [`Options::keep_ids`](crate::Options::keep_ids).
//!
//! A note has an entry for each id, in the order of their events: the sequence (8 bytes), the length of the id
//! (4), and the id. The id window is spread over several notes, so that a save rewrites only the newest ids.

use std::sync::Arc;

use disruptor_runtime::Sequence;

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

/// Returns the number of the note for the id of this event.
pub(crate) fn number_of(sequence: Sequence, id_window: Sequence) -> usize {
    // A window begins and ends within a range, so it needs one note more than its length alone would.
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

/// Returns the entries of a note, whose checksum has been checked.
pub(crate) fn decode(mut bytes: &[u8]) -> Vec<PlainId> {
    let mut ids = Vec::new();
    while let Some(id) = take_entry(&mut bytes) {
        ids.push(id);
    }
    ids
}

/// Removes the first entry from `bytes`, and returns it.
fn take_entry(bytes: &mut &[u8]) -> Option<PlainId> {
    let (sequence, rest) = bytes.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let (id, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    *bytes = rest;
    Some(PlainId { sequence: Sequence::from_le_bytes(*sequence), id: Arc::from(str::from_utf8(id).ok()?) })
}

/// Returns a note without the ids of the events from `end` on.
pub(crate) fn cut(note: &[u8], end: Sequence) -> Vec<u8> {
    encode(decode(note).iter().filter(|id| id.sequence < end))
}
