//! Tracks the keys of events that are published but not yet committed, for conditional appends.
//!
//! Tracking begins with a stream's first conditional append. Until then, a publisher takes no lock, and only
//! sets a flag of its own while it claims slots. From then on, a publisher announces its keys before it
//! claims slots, and records its sequences afterwards. A conditional append holds the same lock while it
//! checks these records and claims its slots, so no other publisher can claim slots unnoticed. No thread
//! waits for the ring or the disk while it holds the lock.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use disruptor_runtime::Sequence;

use crate::envelope::Event;
use crate::index::hash;
use crate::lock::lock;

#[derive(Debug, Default)]
pub(super) struct InFlight {
    is_tracking: AtomicBool,
    records: Mutex<Records>,
}

/// Whether a publisher is claiming slots. Each flag has its own cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct Presence(AtomicBool);

impl Presence {
    #[inline]
    pub(super) fn leave(&self) {
        // Release: pairs with the load in `InFlight::track`, which then sees this publisher's claim.
        self.0.store(false, Ordering::Release);
    }
}

#[derive(Debug, Default)]
pub(super) struct Records {
    /// The publishers that may claim slots without announcing them. Empty once `tracked_from` is set.
    publishers: Vec<Weak<Presence>>,
    /// The keys of all events from this sequence on are tracked.
    tracked_from: Option<Sequence>,
    last_ticket: u64,
    /// The number of publishers that have announced events, and haven't recorded their sequences yet.
    claiming: usize,
    /// The ticket of such a publisher, for the hash of each of its keys.
    announced: Vec<(u64, u64)>,
    claimed: VecDeque<Claimed>,
    /// For each running check, the sequence from which that check needs the records.
    checks: Vec<Sequence>,
}

/// An event with a key that has a slot in the ring.
#[derive(Debug)]
struct Claimed {
    hash: u64,
    epoch: usize,
    /// The sequence after the last event of the call that published the event.
    end: Sequence,
}

/// Returns the hashes of the keys of encoded events. Consecutive events with the same key count once.
pub(super) fn key_hashes<'a>(stored: &'a [u8], ends: &'a [usize]) -> impl Iterator<Item = u64> + 'a {
    let (mut begin, mut last) = (0, None);
    let keys =
        ends.iter().filter_map(move |end| Event::key_of(&stored[std::mem::replace(&mut begin, *end)..*end]));
    keys.filter(move |key| last.replace(*key) != Some(*key)).map(hash)
}

impl InFlight {
    pub(super) fn records(&self) -> MutexGuard<'_, Records> {
        lock(&self.records)
    }

    /// Returns the flag for a publisher that joins a ring.
    pub(super) fn register(&self) -> Arc<Presence> {
        let (presence, mut records) = (Arc::default(), self.records());
        if records.tracked_from.is_none() {
            if records.publishers.len() == records.publishers.capacity() {
                records.publishers.retain(|publisher| publisher.strong_count() > 0);
            }
            records.publishers.push(Arc::downgrade(&presence));
        }
        presence
    }

    /// Must be called before a publisher claims slots. Afterwards, the publisher must pass the ticket, if it
    /// got one, to [`settle`](Self::settle), and then call [`Presence::leave`].
    #[inline]
    pub(super) fn enter(&self, presence: &Presence, stored: &[u8], ends: &[usize]) -> Option<u64> {
        // SeqCst: these two operations pair with the store and the load in `track`. Either this publisher
        // sees that tracking has begun, or `track` sees this publisher's flag.
        presence.0.store(true, Ordering::SeqCst);
        self.is_tracking.load(Ordering::SeqCst).then(|| self.announce(presence, stored, ends))
    }

    fn announce(&self, presence: &Presence, stored: &[u8], ends: &[usize]) -> u64 {
        presence.leave();
        let mut records = self.records();
        records.last_ticket += 1;
        records.claiming += 1;
        let ticket = records.last_ticket;
        records.announced.extend(key_hashes(stored, ends).map(|hash| (ticket, hash)));
        ticket
    }

    /// Records the epoch and the end of the slots that a publisher has claimed, if its claim has succeeded.
    pub(super) fn settle(&self, ticket: u64, claim: Option<(usize, Sequence)>, committed: Sequence) {
        let records = &mut *self.records();
        records.claiming -= 1;
        records.forget_below(committed);
        for (_, hash) in records.announced.extract_if(.., |(own, _)| *own == ticket) {
            records.claimed.extend(claim.map(|(epoch, end)| Claimed { hash, epoch, end }));
        }
    }

    /// Begins tracking, and returns the sequence from which all keys are tracked. Returns `None` while a
    /// publisher may be claiming slots without having announced them.
    pub(super) fn track(&self, next_sequence: impl FnOnce() -> Sequence) -> Option<Sequence> {
        let mut records = self.records();
        if records.tracked_from.is_none() {
            // SeqCst: see `enter`.
            self.is_tracking.store(true, Ordering::SeqCst);
            records.publishers.retain(|it| it.upgrade().is_some_and(|it| it.0.load(Ordering::SeqCst)));
            records.tracked_from = records.publishers.is_empty().then(next_sequence);
        }
        records.tracked_from
    }

    /// Frees the records of a stream that goes idle. All its events are committed.
    pub(super) fn release_memory(&self) {
        let mut records = self.records();
        records.forget_below(Sequence::MAX);
        records.claimed.shrink_to_fit();
        records.announced.shrink_to_fit();
        records.publishers.retain(|publisher| publisher.strong_count() > 0);
    }
}

impl Records {
    fn forget_below(&mut self, committed: Sequence) {
        let needed = self.checks.iter().copied().fold(committed, Sequence::min);
        while self.claimed.front().is_some_and(|claimed| claimed.end <= needed) {
            self.claimed.pop_front();
        }
    }

    /// Keeps the records from this sequence on, until [`end_check`](Self::end_check).
    pub(super) fn begin_check(&mut self, committed: Sequence) {
        self.forget_below(committed);
        self.checks.push(committed);
    }

    pub(super) fn end_check(&mut self, committed: Sequence) {
        if let Some(index) = self.checks.iter().position(|from| *from == committed) {
            self.checks.swap_remove(index);
        }
    }

    /// Whether any publisher is claiming slots.
    pub(super) fn has_claims(&self) -> bool {
        self.claiming > 0
    }

    /// Whether an event with this key may get a sequence of at least `from`. The events of earlier epochs are
    /// either lost, or below the first sequence of the current ring.
    pub(super) fn has_key(&self, key: &str, epoch: usize, from: Sequence) -> bool {
        let hash = hash(key.as_bytes());
        self.announced.iter().any(|announced| announced.1 == hash)
            || self.claimed.iter().any(|it| it.hash == hash && it.epoch >= epoch && it.end > from)
    }

    pub(super) fn add_claimed(&mut self, hashes: Vec<u64>, epoch: usize, end: Sequence) {
        self.claimed.extend(hashes.into_iter().map(|hash| Claimed { hash, epoch, end }));
    }
}
