//! Collects the records of the events that no file covers yet.

use disruptor_runtime::Sequence;

use super::file::Record;
use crate::envelope::Event;
use crate::index::hash;

#[derive(Debug, Default)]
pub(super) struct Unsaved {
    /// In the order of their events.
    pub(super) records: Vec<Record>,
    /// The last event that had an id.
    previous: Option<Record>,
    /// What has been added since the last attempt to save.
    pub(super) ids: usize,
    pub(super) bytes: usize,
    /// How many attempts to save have failed in a row.
    pub(super) failures: u32,
}

impl Unsaved {
    /// Adds the next event, and returns whether it has an id.
    #[inline(always)]
    pub(super) fn add(&mut self, sequence: Sequence, event: &[u8]) -> bool {
        self.bytes += event.len();
        Event::is_timer_or_has_id(event) && self.add_id(sequence, event)
    }

    fn add_id(&mut self, sequence: Sequence, event: &[u8]) -> bool {
        let Some(key) = Event::request_of(event) else { return false };
        let record = Record { hash: hash(key.as_bytes()), sequence };
        // A large request needs only one record, because a lookup reads on in the journal.
        if self.previous.replace(record) != Some(Record { sequence: sequence - 1, ..record }) {
            self.records.push(record);
        }
        self.ids += 1;
        true
    }

    /// Forgets the events from `next` on, which a failed write has lost.
    pub(super) fn forget_from(&mut self, next: Sequence) {
        while self.records.pop_if(|record| record.sequence >= next).is_some() {}
        self.previous.take_if(|previous| previous.sequence >= next);
    }
}
