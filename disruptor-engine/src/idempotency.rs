//! Idempotency keys: one key for all events of a request.
//!
//! The events get the ids `KEY`, `KEY/1`, `KEY/2`, …. Several requests can share a key as numbered parts. The
//! events of part 3, for example, get `KEY-3`, `KEY-3/1`, …. An id alone is ambiguous, since `a/1` could also
//! be the first event of the key `a/1`. So each event also has a [`Mark`]. The mark says how to parse the id,
//! and whether more events follow under the same key.

use std::fmt::Write;

/// Makes a request of any number of events safe to retry: see
/// [`Publisher::try_publish_once`](crate::Publisher::try_publish_once).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct IdempotencyKey<'a> {
    pub(crate) key: &'a str,
    pub(crate) part: Option<u32>,
    /// The index of the first event in its request.
    pub(crate) first_index: u32,
    pub(crate) next: Next,
}

/// Whether more events follow an event under the same [`IdempotencyKey`]. The stream uses this to distinguish
/// a longer request from the retry of a partially stored request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Next {
    /// The rest of the request hasn't arrived, or can't be read.
    Unknown = 0,
    /// Another event of the same request.
    Event = 1,
    /// Another [part](IdempotencyKey::part).
    Part = 2,
    /// Nothing.
    End = 3,
}

/// The position of an event under its key. Positions sort in the order of the events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) part: u32,
    /// The event's index in its part.
    pub(crate) index: u32,
}

impl Position {
    pub(crate) const FIRST: Self = Self::in_first_part(0);

    pub(crate) const fn in_first_part(index: u32) -> Self {
        Self { part: 0, index }
    }
}

impl<'a> IdempotencyKey<'a> {
    /// Creates the key of a request that is published in one call.
    pub fn new(key: &'a str) -> Self {
        Self { key, part: None, first_index: 0, next: Next::End }
    }

    /// Marks the request as one of several that share the key. Parts are numbered from 0.
    pub fn part(self, number: u32) -> Self {
        Self { part: Some(number), ..self }
    }

    /// Declares that earlier calls have already published this many events of the request.
    pub fn after(self, events: u32) -> Self {
        Self { first_index: events, ..self }
    }

    /// Declares whether more events follow the last event of this call. The default is [`Next::End`].
    pub fn followed_by(self, next: Next) -> Self {
        Self { next, ..self }
    }

    /// Returns the key of a single event. `self` is the key of a batch of `event_count` events, and `index`
    /// is the event's place in that batch.
    pub(crate) fn of_event(self, index: usize, event_count: usize) -> Self {
        let next = if index + 1 >= event_count { self.next } else { Next::Event };
        // A request may have several batches, so this batch needn't begin at index 0.
        let index_in_request = self.first_index.saturating_add(index as u32);
        Self { first_index: index_in_request, next, ..self }
    }

    pub(crate) fn position(self) -> Position {
        Position { part: self.part.unwrap_or(0), index: self.first_index }
    }

    /// Returns the id of this key's first event: `KEY`, `KEY/INDEX`, `KEY-PART` or `KEY-PART/INDEX`. An index
    /// of 0 is left out. An id that isn't just the key is built in `buffer`.
    pub(crate) fn id<'b>(self, buffer: &'b mut String) -> &'b str
    where
        'a: 'b,
    {
        if self.part.is_none() && self.first_index == 0 {
            return self.key;
        }
        buffer.clear();
        buffer.push_str(self.key);
        // Writing to a string can't fail.
        if let Some(part) = self.part {
            let _ = write!(buffer, "-{part}");
        }
        if self.first_index > 0 {
            let _ = write!(buffer, "/{}", self.first_index);
        }
        buffer
    }

    /// Returns the mark, which says whether the id includes a part and an index, and what follows the event.
    pub(crate) fn mark(self) -> Mark {
        let has_part = if self.part.is_some() { HAS_PART } else { 0 };
        let has_index = if self.first_index > 0 { HAS_INDEX } else { 0 };
        Mark(MARK_PATTERN | has_part | has_index | self.next as u32)
    }

    /// Rebuilds an event's key from what was stored with it: its [`id`](Self::id), and its
    /// [`mark`](Self::mark), whose bits say which suffixes the id has. Returns `None` if the id lacks one of
    /// those suffixes.
    pub(crate) fn of_stored(id: &'a str, Mark(bits): Mark) -> Option<Self> {
        let next_by_discriminant = [Next::Unknown, Next::Event, Next::Part, Next::End];
        let next = next_by_discriminant[(bits & NEXT_BITS) as usize];
        let mut stored = Self { key: id, part: None, first_index: 0, next };
        // Strip the suffixes of `KEY-PART/INDEX` from the right: the index, and then the part.
        if bits & HAS_INDEX != 0 {
            let (rest, index) = split_number(stored.key, '/')?;
            stored.key = rest;
            stored.first_index = index;
        }
        if bits & HAS_PART != 0 {
            let (rest, part) = split_number(stored.key, '-')?;
            stored.key = rest;
            stored.part = Some(part);
        }
        Some(stored)
    }
}

pub(crate) fn split_number(id: &str, separator: char) -> Option<(&str, u32)> {
    let (rest, number) = id.rsplit_once(separator)?;
    Some((rest, number.parse().ok()?))
}

/// Four bits of metadata for an event with an [`IdempotencyKey`]. They are stored as a reserved value of the
/// envelope's `version`, because a new field would make the event unreadable for a replica of an earlier
/// release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark(u32);

/// Identifies a mark. Its lowest four bits are free for the metadata.
const MARK_PATTERN: u32 = 0xD15A_17E0;
const HAS_PART: u32 = 8;
const HAS_INDEX: u32 = 4;
/// The bits that hold the discriminant of `Next`.
const NEXT_BITS: u32 = 3;

impl Mark {
    /// Returns the mark that an envelope's `version` encodes, or `None` for an ordinary version.
    pub(crate) fn from_version(version: u32) -> Option<Self> {
        let metadata_bits = HAS_PART | HAS_INDEX | NEXT_BITS;
        (version & !metadata_bits == MARK_PATTERN).then_some(Self(version))
    }

    pub(crate) fn to_version(self) -> u32 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_id_and_the_mark_give_the_key_back(
            key in "[a1/-]{1,6}",
            part in prop::option::of(0..3u32),
            first_index in 0..3u32,
            next in prop::sample::select(&[Next::Unknown, Next::Event, Next::Part, Next::End][..]),
        ) {
            let key = IdempotencyKey { key: &key, part, first_index, next };
            let mark = Mark::from_version(key.mark().to_version()).expect("a mark");
            let mut buffer = String::new();
            prop_assert_eq!(IdempotencyKey::of_stored(key.id(&mut buffer), mark), Some(key));
        }
    }
}
