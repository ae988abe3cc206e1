//! What a leader's consumers have done and saved, in the form in which it is replicated.

use disruptor_engine::Sequence;
use disruptor_engine::replica::{Progress, SavedState, Source};
use serde::{Deserialize, Serialize};

use crate::Error;

/// How many bytes of dead letters are read into memory at once. Clients can cause any number of dead letters.
const LETTERS_PAGE_BYTES: usize = 1 << 20;

/// Groups and notes are stored as consumers, with a prefix in their names.
pub(crate) const GROUP_PREFIX: &str = "_group-";
const NOTE_PREFIX: &str = "_note-";
const SNAPSHOT_NOTE_PREFIX: &str = "_note-snapshot-";

/// A change to the consumers. It becomes an entry of Raft's log.
#[derive(Debug)]
pub(crate) enum Update {
    Progress(Vec<ConsumerProgress>),
    State(StatePart),
    /// `consumer` is empty, and `next` is the dead letter's number on the leader.
    DeadLetter(StatePart),
    /// The consumer with this name was removed.
    Removed(String),
}

/// A chunk of a saved state, starting at byte `offset`. The chunks of a state are sent in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StatePart {
    pub(crate) consumer: String,
    /// The first event that isn't part of the state.
    pub(crate) next: Sequence,
    pub(crate) offset: usize,
    pub(crate) total: usize,
    pub(crate) bytes: Vec<u8>,
}

impl StatePart {
    /// Returns the entire state as a single chunk.
    pub(crate) fn whole(SavedState { consumer, next, bytes }: SavedState) -> Self {
        Self { consumer, next, offset: 0, total: bytes.len(), bytes }
    }

    /// Returns chunks of at most `size` bytes. An empty state has one chunk, too.
    pub(crate) fn split(&self, size: usize) -> impl Iterator<Item = Self> {
        let length = self.bytes.len();
        let chunk_starts = (0..length.max(1)).step_by(size);
        chunk_starts.map(move |start| {
            let end = length.min(start + size);
            Self {
                consumer: self.consumer.clone(),
                offset: self.offset + start,
                bytes: self.bytes[start..end].to_vec(),
                ..*self
            }
        })
    }
}

/// The wire format of [`Progress`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConsumerProgress {
    pub(crate) consumer: String,
    pub(crate) from: Sequence,
    pub(crate) position: Sequence,
    pub(crate) outcomes: Vec<u8>,
}

impl ConsumerProgress {
    /// Returns the approximate size of this value.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.consumer.len() + self.outcomes.len()
    }
}

impl From<Progress> for ConsumerProgress {
    fn from(progress: Progress) -> Self {
        let Progress { consumer, from, position, outcomes } = progress;
        Self { consumer, from, position, outcomes }
    }
}

impl From<ConsumerProgress> for Progress {
    fn from(progress: ConsumerProgress) -> Self {
        let ConsumerProgress { consumer, from, position, outcomes } = progress;
        Self { consumer, from, position, outcomes }
    }
}

/// A page of dead letters in their stored format.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Letters {
    pub(crate) stored: Vec<Vec<u8>>,
    pub(crate) has_more: bool,
}

impl Letters {
    /// Reads a page of dead letters. `from` is the number of the first one.
    pub(crate) fn read(source: &Source, from: Sequence) -> Result<Self, Error> {
        let stored = source.dead_letters(from, LETTERS_PAGE_BYTES)?;
        if stored.is_empty() {
            return Ok(Self { stored, has_more: false });
        }
        let after_page = from + stored.len() as Sequence;
        // With a limit of one byte, the read returns at most one letter.
        let following = source.dead_letters(after_page, 1)?;
        Ok(Self { stored, has_more: !following.is_empty() })
    }
}

/// Whether this name belongs to a consumer group, or to a note other than a snapshot. A change to either is
/// acknowledged only once it is replicated.
pub(crate) fn is_group_or_awaited_note(consumer: &str) -> bool {
    let is_group = consumer.starts_with(GROUP_PREFIX);
    let is_note = consumer.starts_with(NOTE_PREFIX);
    // A service's snapshot is a note too. Nothing waits for it, since a standby can compute it from events.
    let is_snapshot = consumer.starts_with(SNAPSHOT_NOTE_PREFIX);
    is_group || (is_note && !is_snapshot)
}

/// Returns the groups and notes that a replica has, and that its leader lacks. `source` reads the replica.
///
/// The replica may have created such a group or note while it led, without ever getting it committed. It must
/// remove them, or they would take effect when it leads again.
pub(crate) fn uncommitted_groups_and_notes(source: &Source, names_on_leader: &[String]) -> Vec<String> {
    let mut names = source.consumers();
    names.retain(|name| is_group_or_awaited_note(name) && !names_on_leader.contains(name));
    names
}
