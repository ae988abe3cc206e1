//! What a leader's consumers have done and saved, in the form in which it is replicated.

use disruptor_engine::Sequence;
use disruptor_engine::replica::{Progress, Source};
use serde::{Deserialize, Serialize};

/// Groups and notes are stored as consumers, with a prefix in their names.
pub(crate) const GROUP_PREFIX: &str = "_group-";
const NOTE_PREFIX: &str = "_note-";
const SNAPSHOT_NOTE_PREFIX: &str = "_note-snapshot-";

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
    fn from(Progress { consumer, from, position, outcomes }: Progress) -> Self {
        Self { consumer, from, position, outcomes }
    }
}

impl From<ConsumerProgress> for Progress {
    fn from(ConsumerProgress { consumer, from, position, outcomes }: ConsumerProgress) -> Self {
        Self { consumer, from, position, outcomes }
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
