//! The ids and idempotency keys of recent events, used to deduplicate retries.
//!
//! They are rebuilt from the journal when a stream is opened, and from the replicated events on a standby.
//! `kept_ids` adds some whose events retention has removed, and `old_ids` those that are older.
//!
//! Releases up to 63fbeac gave a request's events plain ids: `KEY`, `KEY/1`, and so on.

use std::collections::{VecDeque, hash_map};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use disruptor_runtime::Sequence;
use foldhash::HashMap;

use crate::envelope::{Event, Message};
use crate::error::PublishError;
use crate::id_index::IdIndex;
use crate::id_notes::PlainId;
use crate::idempotency::{IdempotencyKey, Next, Position, split_number};
use crate::memory::{Account, Reservation, Use};

/// While a key is still in use, its events are remembered even after they leave the window. This constant
/// caps the total number of remembered events, as a multiple of the window size.
const MAX_WINDOWS_KEPT: usize = 10;

/// The memory overhead of a key, excluding its text and its events: one entry in the map, one entry in the
/// queue, and an allocation's header.
const KEY_OVERHEAD_BYTES: usize = 192;

/// The reservation changes in steps of this size, so that most events don't change it.
const RESERVATION_STEP_BYTES: usize = 64 << 10;

/// This many keys from the index stay in the table, so that a retry of many calls reads its events only once.
const MAX_ADOPTED_KEYS: usize = 16;

/// The keys whose last event is among the last `window` events, or isn't in the index yet. A plain id, which
/// is the id of a single message, is a key with one event.
#[derive(Debug)]
pub(crate) struct Ids {
    keys: HashMap<Arc<str>, Entry>,
    /// The keys in the order in which events were added to them. Each entry has the key's last sequence at
    /// that time.
    expiry_queue: VecDeque<(Sequence, Arc<str>)>,
    /// Like `expiry_queue`, for the keys that have come back from the index.
    adopted: VecDeque<(Sequence, Arc<str>)>,
    /// The index has the keys of the events below this sequence.
    indexed_end: Arc<AtomicI64>,
    /// Asks the index to save its new keys early. `None` if the index is off.
    wants_save: Option<Arc<AtomicBool>>,
    /// The number of events in all entries.
    event_count: usize,
    window: Sequence,
    /// The sequence and the time of the last stored event with a plain id.
    last_plain: Option<(Sequence, u64)>,
    /// The total length of all keys in `expiry_queue`.
    key_bytes: usize,
    reservation: Reservation,
}

#[derive(Debug)]
struct Entry {
    /// The key's events before `last`, sorted by position. Most keys have none, and so allocate nothing here.
    earlier: VecDeque<KnownEvent>,
    last: KnownEvent,
    origin: Origin,
}

/// How the first event of an entry was published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Key,
    /// With a plain id. Releases up to 63fbeac stored all idempotency keys that way.
    Plain,
    /// With the plain id `KEY/N`, in a batch of `KEY`. The string `KEY/N` can still be used as a key of its
    /// own.
    PlainInBatch,
}

#[derive(Clone, Copy, Debug)]
struct KnownEvent {
    position: Position,
    sequence: Sequence,
    digest: u64,
    next: Next,
}

/// The first events of a request, which an earlier attempt has stored.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StoredPrefix {
    pub(crate) events: usize,
    /// The sequence of the last of them.
    pub(crate) last: Option<Sequence>,
}

/// What earlier attempts of a request have stored.
struct EarlierAttempts<'a> {
    /// The events under the request's key.
    entry: Option<&'a Entry>,
    /// The events of the request's current part, if release 63fbeac has stored them as the key `KEY-PART`.
    legacy_part: Option<&'a Entry>,
}

impl EarlierAttempts<'_> {
    /// Returns the stored event that a retried event repeats, if there is one. `event_key` says which part of
    /// the request the retried event is in, and at which index.
    #[inline]
    fn find(&self, event_key: IdempotencyKey<'_>) -> Option<&KnownEvent> {
        let index_in_part = event_key.first_index;
        // Release 63fbeac stored each part of a request as a request of its own. `legacy_part` is the one
        // for this event's part. It has no further parts, so only the index matters there.
        if let Some(part) = self.legacy_part
            && let Some(stored) = part.at(Position::in_first_part(index_in_part))
        {
            return Some(stored);
        }
        self.entry?.at(event_key.position())
    }
}

impl KnownEvent {
    /// Returns the events of one publish call, whose sequences begin at `first`.
    #[inline]
    fn of_call(key: IdempotencyKey<'_>, first: Sequence, digests: &[u64]) -> impl Iterator<Item = Self> {
        digests.iter().enumerate().map(move |(index, &digest)| {
            let event = key.of_event(index, digests.len());
            Self { position: event.position(), sequence: first + index as Sequence, digest, next: event.next }
        })
    }

    /// Checks that a retried event is the same as this stored one, or returns `KeyReused`. `digest` is the
    /// retried event's hash, and `next` says what follows that event in its request.
    fn check_same(&self, digest: u64, next: Next) -> Result<(), PublishError> {
        let agrees_on_next = self.next == Next::Unknown || next == Next::Unknown || self.next == next;
        if self.digest != digest || !agrees_on_next {
            return Err(PublishError::KeyReused { sequence: self.sequence });
        }
        Ok(())
    }
}

impl Entry {
    fn first(&self) -> &KnownEvent {
        self.earlier.front().unwrap_or(&self.last)
    }

    fn event_count(&self) -> usize {
        self.earlier.len() + 1
    }

    fn at(&self, position: Position) -> Option<&KnownEvent> {
        if position == self.last.position {
            return Some(&self.last);
        }
        self.earlier.get(self.earlier.binary_search_by_key(&position, |known| known.position).ok()?)
    }

    #[inline]
    fn extend(&mut self, events: impl IntoIterator<Item = KnownEvent>) {
        self.earlier.extend(events.into_iter().map(|event| std::mem::replace(&mut self.last, event)));
    }

    /// Forgets the events with this sequence or a later one. Returns whether any event is left.
    fn forget_from(&mut self, next: Sequence) -> bool {
        while self.last.sequence >= next {
            let Some(previous) = self.earlier.pop_back() else { return false };
            self.last = previous;
        }
        true
    }

    /// Forgets the oldest events while there are more than `max_events`. Never forgets an event that is
    /// within `window` sequences of the last one.
    #[inline]
    fn trim(&mut self, max_events: usize, window: Sequence) {
        assert!(max_events > 0, "an entry keeps its last event");
        while self.event_count() > max_events && self.last.sequence - self.first().sequence >= window {
            self.earlier.pop_front();
        }
    }

    /// Checks that a new event may be added to this key at `position`, its place in the request.
    fn check_can_add_at(&self, position: Position) -> Result<(), PublishError> {
        let last = self.last;
        // Earlier positions aren't remembered, so the event can't be compared with a stored one.
        if position < self.first().position {
            return Err(PublishError::KeyExpired {
                last: last.sequence,
                is_complete: last.next == Next::End,
            });
        }
        // `last.next` is what the earlier attempt announced after its last event: another event in the same
        // part, a new part, or the end. A retry that adds anything else is a different request.
        let is_as_announced = match last.next {
            Next::Unknown => true,
            Next::Event => position.part == last.position.part,
            Next::Part => position.part > last.position.part,
            Next::End => false,
        };
        if is_as_announced && position > last.position {
            Ok(())
        } else {
            Err(PublishError::KeyReused { sequence: last.sequence })
        }
    }
}

impl Ids {
    pub(crate) fn new(window: Sequence) -> Self {
        Self {
            keys: HashMap::default(),
            expiry_queue: VecDeque::new(),
            adopted: VecDeque::new(),
            indexed_end: Arc::new(Sequence::MAX.into()),
            wants_save: None,
            event_count: 0,
            window,
            last_plain: None,
            key_bytes: 0,
            reservation: Account::default().empty(Use::Ids),
        }
    }

    /// Counts the memory of the ids against an account.
    pub(crate) fn charged_to(self, account: &Account) -> Self {
        Self { reservation: account.empty(Use::Ids), ..self }
    }

    /// Keeps each key until `index` has its last event.
    pub(crate) fn indexed_by(self, index: &IdIndex) -> Self {
        Self { indexed_end: index.shared_end(), wants_save: index.save_request(), ..self }
    }

    fn held_bytes(&self) -> usize {
        self.key_bytes
            + self.expiry_queue.len() * KEY_OVERHEAD_BYTES
            + self.event_count * size_of::<KnownEvent>()
    }

    /// Makes sure that there is memory for more ids, or returns `TooManyIds`. `evictable_end` returns the
    /// sequence below which ids may be evicted for that. A stream with an index never fails here.
    pub(crate) fn make_room(&mut self, evictable_end: impl FnOnce() -> Sequence) -> Result<(), PublishError> {
        if self.wants_save.is_some() || self.try_reserve_more() {
            return Ok(());
        }
        // The budget has no room, so new ids can only reuse the memory of evictable ones. Evicting any others
        // would let duplicates through.
        let used_bytes = self.held_bytes();
        self.evict_below(evictable_end());
        self.correct_reservation();
        if self.held_bytes() < used_bytes {
            return Ok(());
        }
        self.reservation.account().note_shortage(Use::Ids);
        Err(PublishError::TooManyIds)
    }

    /// Returns whether the reservation has room for another id, after enlarging it if necessary.
    #[inline]
    fn try_reserve_more(&mut self) -> bool {
        let used_bytes = self.held_bytes();
        // Every stream may store a few ids, no matter how much memory other streams use.
        let allowed_bytes = self.reservation.bytes().max(RESERVATION_STEP_BYTES);
        used_bytes < allowed_bytes || self.reservation.try_resize(used_bytes + RESERVATION_STEP_BYTES)
    }

    pub(crate) fn window(&self) -> Sequence {
        self.window
    }

    /// Returns the sequence of the event with this id. If `id` is an idempotency key, which can cover several
    /// events, this returns the oldest one that is still remembered.
    pub(crate) fn find(&self, id: &str) -> Option<Sequence> {
        self.keys.get(id).map(|entry| entry.first().sequence)
    }

    /// Returns the plain ids that begin with `prefix`, of the events with these sequences.
    pub(super) fn plain_with_prefix(&self, prefix: &str, sequences: Range<Sequence>) -> Vec<PlainId> {
        let mut ids = Vec::new();
        for (sequence, id) in &self.expiry_queue {
            if id.starts_with(prefix)
                && sequences.contains(sequence)
                && let Some(entry) = self.keys.get(id)
                && entry.origin == Origin::Plain
            {
                ids.push(PlainId { sequence: *sequence, id: Arc::clone(id) });
            }
        }
        ids
    }

    /// Adds the saved `ids` of events that retention has removed, and skips any id that is known already. The
    /// added ids may be older than the known ones.
    pub(super) fn add_earlier(&mut self, ids: &[PlainId]) {
        // Only requests with an idempotency key are compared by their digests.
        let no_digest = 0;
        for PlainId { sequence, id } in ids {
            if !self.keys.contains_key(id) {
                self.add(id, *sequence, no_digest);
            }
        }
        // The oldest keys must be at the front.
        self.expiry_queue.make_contiguous().sort_by_key(|(sequence, _)| *sequence);
    }

    /// Takes over this key, which the table lacks, from a table of events that are in the index.
    pub(super) fn adopt(&mut self, key: &str, mut old: Self) {
        let Some((key, entry)) = old.keys.remove_entry(key) else { return };
        self.event_count += entry.event_count();
        self.adopted.push_back((entry.last.sequence, Arc::clone(&key)));
        assert!(self.keys.insert(key, entry).is_none(), "the table's own events are newer");
        if self.adopted.len() > MAX_ADOPTED_KEYS {
            let (last, oldest) = self.adopted.pop_front().expect("there is one");
            self.evict(oldest, last);
        }
        self.correct_reservation();
    }

    /// Compares a request's events, given by their digests, with the events stored under its key. Returns
    /// how many of them are stored already, or an error if the request differs from the stored one.
    pub(crate) fn compare(
        &mut self,
        key: IdempotencyKey<'_>,
        digests: &[u64],
    ) -> Result<StoredPrefix, PublishError> {
        let Some(last_index) = digests.len().checked_sub(1) else {
            // If the call starts the request from the beginning, a retry would repeat the stored events.
            if let Some(entry) = self.find_request(key.key)
                && key.position() == Position::FIRST
            {
                return Err(PublishError::KeyReused { sequence: entry.first().sequence });
            }
            return Ok(StoredPrefix { events: 0, last: None });
        };
        let prefix = self.stored_prefix(key, digests)?;
        if prefix.events == digests.len() {
            // The earlier attempt may not have known whether the request continues after its last event. If
            // this retry knows, record that.
            let last_event = key.of_event(last_index, digests.len());
            self.record_what_follows(last_event);
        }
        Ok(prefix)
    }

    /// Returns how many of a request's events are stored already. `digests` has a hash of each event. Fails
    /// if an event differs from the stored one, or if the first new event can't follow the stored ones.
    #[inline]
    fn stored_prefix(&self, key: IdempotencyKey<'_>, digests: &[u64]) -> Result<StoredPrefix, PublishError> {
        let earlier = self.earlier_attempts(key);
        let mut last = None;
        for (index, digest) in digests.iter().enumerate() {
            let event_key = key.of_event(index, digests.len());
            let Some(known) = earlier.find(event_key) else {
                self.check_can_follow(&earlier, event_key)?;
                return Ok(StoredPrefix { events: index, last });
            };
            known.check_same(*digest, event_key.next)?;
            last = Some(known.sequence);
        }
        Ok(StoredPrefix { events: digests.len(), last })
    }

    #[inline]
    fn earlier_attempts(&self, key: IdempotencyKey<'_>) -> EarlierAttempts<'_> {
        let entry = self.find_request(key.key);
        // Release 63fbeac stored each part of a request under a separate key. Look for
        // such a `legacy_part`, unless this release has stored the request's first event.
        let began_in_this_release = entry
            .is_some_and(|entry| entry.origin == Origin::Key && entry.first().position == Position::FIRST);
        let legacy_part = if began_in_this_release { None } else { self.find_legacy_part(key.key, key.part) };
        EarlierAttempts { entry, legacy_part }
    }

    /// Checks that a request's first new event may follow the events that `earlier` attempts have stored.
    /// `event_key` is the idempotency key of that one event.
    #[inline]
    fn check_can_follow(
        &self,
        earlier: &EarlierAttempts<'_>,
        event_key: IdempotencyKey<'_>,
    ) -> Result<(), PublishError> {
        // If release 63fbeac has stored this event's part of the request and also the next part, this event's
        // part is complete, and can't grow.
        if earlier.legacy_part.is_some()
            && let Some(next) =
                self.find_legacy_part(event_key.key, event_key.part.and_then(|part| part.checked_add(1)))
        {
            return Err(PublishError::KeyReused { sequence: next.first().sequence });
        }
        let Some(entry) = earlier.entry else { return Ok(()) };
        entry.check_can_add_at(event_key.position())
    }

    /// Returns the events of the request with this key.
    #[inline]
    fn find_request(&self, key: &str) -> Option<&Entry> {
        // Release 63fbeac stored event `N` of the request `KEY` under the id `KEY/N`. A `PlainInBatch`
        // entry is such an event. Ignore it, so that a new request may use `KEY/N` as its key.
        self.keys.get(key).filter(|entry| entry.origin != Origin::PlainInBatch)
    }

    /// Returns this `part` of the request `key`, if release 63fbeac has stored it under the id `KEY-PART`.
    /// `part` is `None` if the request isn't split into parts.
    fn find_legacy_part(&self, key: &str, part: Option<u32>) -> Option<&Entry> {
        let part = part?;
        self.keys.get(format!("{key}-{part}").as_str()).filter(|entry| entry.origin == Origin::Plain)
    }

    /// Records what follows `event`, if it is the last event of its key and was stored with `Next::Unknown`.
    fn record_what_follows(&mut self, event: IdempotencyKey<'_>) {
        if let Some(entry) = self.keys.get_mut(event.key)
            && entry.origin == Origin::Key
            && entry.last.position == event.position()
            && entry.last.next == Next::Unknown
        {
            entry.last.next = event.next;
        }
    }

    /// Remembers the id of a single message, as opposed to a request's idempotency key.
    pub(crate) fn add(&mut self, id: &str, sequence: Sequence, digest: u64) {
        self.insert(
            id,
            Origin::Plain,
            [KnownEvent { position: Position::FIRST, sequence, digest, next: Next::Unknown }],
        );
    }

    /// Remembers the events of one publish call under their idempotency key. Their sequences begin at
    /// `first`.
    pub(crate) fn add_to_key(&mut self, key: IdempotencyKey<'_>, first: Sequence, digests: &[u64]) {
        let events = KnownEvent::of_call(key, first, digests);
        let start = key.position();
        if let Some(previous) = self.last_of_request(key.key)
            && previous.position < start
        {
            // The call continues a request, so it is now known what follows the previous event.
            previous.next = if previous.position.part == start.part { Next::Event } else { Next::Part };
            self.extend(key.key, events);
        } else {
            // The key is new, or was used again after it had expired.
            self.insert(key.key, Origin::Key, events);
        }
    }

    /// Returns the last event of the request with this key. An entry with the origin `PlainInBatch` is
    /// ignored, because it is one event of another request, and not a request of its own.
    #[inline]
    fn last_of_request(&mut self, key: &str) -> Option<&mut KnownEvent> {
        Some(&mut self.keys.get_mut(key).filter(|entry| entry.origin != Origin::PlainInBatch)?.last)
    }

    /// Adds an event from the journal or from the leader, if it has an id.
    pub(crate) fn add_stored(&mut self, event: &Event<'_>) {
        let message = event.message();
        let Message { id: Some(id), time: Some(time), .. } = message else { return };
        let digest = message.digest();
        match event.idempotency_key() {
            Some(key) => self.add_to_key(key, event.sequence, &[digest]),
            None => self.add_stored_plain(id, event.sequence, time, digest),
        }
    }

    /// Adds a stored event that has a message id, but no idempotency key.
    #[inline]
    fn add_stored_plain(&mut self, id: &str, sequence: Sequence, time: u64, digest: u64) {
        let event = KnownEvent { position: Position::FIRST, sequence, digest, next: Next::Unknown };
        // All events of one publish call have the same time. Nothing else shows that they belong together.
        let has_time_of_previous = self.last_plain == Some((sequence - 1, time));
        self.last_plain = Some((sequence, time));
        // Release 63fbeac gave the id `KEY/N` to event `N` of the request `KEY`. But a publisher can also
        // choose such an id. So add the event to the request `KEY` if it fits there, and always under `id`.
        let origin = self.continue_legacy_request(id, event, has_time_of_previous);
        self.insert(id, origin, [event]);
    }

    /// If `id` has the form `KEY/N`, appends `event` to the request `KEY` as its event `N`. Does so only if
    /// that request so far ends with event `N - 1`.
    ///
    /// `has_time_of_previous` says whether `event` has the same time as the event before it in the stream.
    /// The result is the origin for the event's own entry, which the caller stores under `id`.
    #[inline]
    fn continue_legacy_request(&mut self, id: &str, event: KnownEvent, has_time_of_previous: bool) -> Origin {
        let Some((key, index @ 1..)) = split_number(id, '/') else { return Origin::Plain };
        let Some(Entry { origin: Origin::Plain, last: previous, .. }) = self.keys.get_mut(key) else {
            return Origin::Plain;
        };
        if previous.position != Position::in_first_part(index - 1) {
            return Origin::Plain;
        }
        // Adjacent events with the same time count as published together. Then `KEY/N` can't have been a
        // request of its own, and the origin `PlainInBatch` says so.
        let is_in_same_batch = has_time_of_previous && previous.sequence == event.sequence - 1;
        if is_in_same_batch {
            previous.next = Next::Event;
        }
        self.extend(key, [KnownEvent { position: Position::in_first_part(index), ..event }]);
        if is_in_same_batch { Origin::PlainInBatch } else { Origin::Plain }
    }

    /// Adds a key with its first events, which replace any events that the key had. Also evicts expired keys.
    fn insert(&mut self, key: &str, origin: Origin, events: impl IntoIterator<Item = KnownEvent>) {
        let mut events = events.into_iter();
        let last = events.next().expect("a key has events");
        let mut entry = Entry { earlier: VecDeque::with_capacity(events.size_hint().0), last, origin };
        entry.extend(events);
        let key = Arc::<str>::from(key);
        let last = entry.last.sequence;
        self.event_count += entry.event_count();
        if let Some(replaced) = self.keys.insert(Arc::clone(&key), entry) {
            self.event_count -= replaced.event_count();
        }
        self.set_expiry(key, last);
        self.evict_expired(last);
    }

    /// Adds events to a known key, and evicts expired keys. If all keys together then have too many events,
    /// this key's oldest events are forgotten.
    fn extend(&mut self, key: &str, events: impl IntoIterator<Item = KnownEvent>) {
        // `remove_entry` also returns the key's `Arc`, which `set_expiry` can then share.
        let (key, mut entry) = self.keys.remove_entry(key).expect("the caller has found it");
        let events_of_other_keys = self.event_count - entry.event_count();
        entry.extend(events);

        let max_total_events = MAX_WINDOWS_KEPT * self.window as usize;
        // An entry always keeps at least one event.
        let max_events_of_key = max_total_events.saturating_sub(events_of_other_keys).max(1);
        entry.trim(max_events_of_key, self.window);
        self.event_count = events_of_other_keys + entry.event_count();

        let last = entry.last.sequence;
        self.keys.insert(Arc::clone(&key), entry);
        self.set_expiry(key, last);
        self.evict_expired(last);
    }

    /// Makes the key expire one window after `last`, the sequence of its last event.
    fn set_expiry(&mut self, key: Arc<str>, last: Sequence) {
        self.key_bytes += key.len();
        self.expiry_queue.push_back((last, key));
    }

    /// Evicts the keys that have expired when the stream reaches `sequence`. A key expires once its last
    /// event is `self.window` sequences old, and in the index.
    fn evict_expired(&mut self, sequence: Sequence) {
        // Acquire: pairs with the Release in `IdIndex::set_end`.
        let indexed_end = self.indexed_end.load(Ordering::Acquire);
        self.evict_below(indexed_end.min(sequence - self.window + 1));
        if self.wants_save.is_some() && !self.try_reserve_more() {
            // The index can stand in for the table. Until its next save, the table exceeds the budget by the
            // keys that are on their way to the journal, which the queue limits.
            self.evict_below(indexed_end.min(sequence));
            if let Some(wants_save) = &self.wants_save
                && self.held_bytes() >= RESERVATION_STEP_BYTES
            {
                // Relaxed: the flag guards no other data.
                wants_save.store(true, Ordering::Relaxed);
            }
        }
        self.correct_reservation();
    }

    /// Evicts the idempotency keys that the index has. Plain ids stay, because `kept_ids` saves them from
    /// this table.
    pub(super) fn release_indexed_keys(&mut self) {
        if self.wants_save.is_none() {
            return;
        }
        // Acquire: pairs with the Release in `IdIndex::set_end`.
        let end = self.indexed_end.load(Ordering::Acquire);
        self.keys.retain(|_, entry| entry.origin != Origin::Key || entry.last.sequence >= end);
        self.recount();
        self.correct_reservation();
    }

    fn evict_below(&mut self, end: Sequence) {
        while let Some((queued_sequence, key)) = self.expiry_queue.pop_front_if(|(oldest, _)| *oldest < end) {
            self.key_bytes -= key.len();
            self.evict(key, queued_sequence);
        }
    }

    /// Evicts a key, unless it has got newer events than `queued_sequence`. It was queued again for those.
    #[inline]
    fn evict(&mut self, key: Arc<str>, queued_sequence: Sequence) {
        if let hash_map::Entry::Occupied(found) = self.keys.entry(key)
            && found.get().last.sequence == queued_sequence
        {
            self.event_count -= found.remove().event_count();
        }
    }

    /// Resizes the reservation to the memory in use, if the two differ by much, and frees the room that
    /// evicted keys have left.
    #[inline]
    fn correct_reservation(&mut self) {
        let (used_bytes, reserved_bytes) = (self.held_bytes(), self.reservation.bytes());
        if used_bytes > reserved_bytes + RESERVATION_STEP_BYTES {
            self.reservation.resize(used_bytes);
        } else if reserved_bytes > used_bytes + 2 * RESERVATION_STEP_BYTES {
            self.reservation.resize(used_bytes);
            self.keys.shrink_to(2 * self.keys.len());
            self.expiry_queue.shrink_to(4 * self.expiry_queue.len());
        }
    }

    /// Forgets lost events: those with this sequence or a later one.
    pub(crate) fn forget_from(&mut self, next: Sequence) {
        self.keys.retain(|_, entry| entry.forget_from(next));
        self.recount();
    }

    /// Derives the counts and the expiry queue from `keys`.
    fn recount(&mut self) {
        self.event_count = self.keys.values().map(Entry::event_count).sum();
        self.expiry_queue =
            self.keys.iter().map(|(key, entry)| (entry.last.sequence, Arc::clone(key))).collect();
        self.expiry_queue.make_contiguous().sort_unstable();
        self.key_bytes = self.keys.keys().map(|key| key.len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    const KEY: fn(&'static str) -> IdempotencyKey<'static> = IdempotencyKey::new;

    fn prefix(events: usize, last: Option<Sequence>) -> Result<StoredPrefix, PublishError> {
        Ok(StoredPrefix { events, last })
    }

    fn reused<T>(sequence: Sequence) -> Result<T, PublishError> {
        Err(PublishError::KeyReused { sequence })
    }

    #[test]
    fn ids_are_known_for_the_window_and_lost_ones_are_forgotten() {
        let mut ids = Ids::new(10);
        for (id, sequence) in [("a", 0), ("b", 5), ("c", 9)] {
            ids.add(id, sequence, 0);
        }
        assert_eq!(["a", "b", "c", "d"].map(|id| ids.find(id)), [Some(0), Some(5), Some(9), None]);
        ids.add("d", 10, 0);
        assert_eq!(["a", "b", "c", "d"].map(|id| ids.find(id)), [None, Some(5), Some(9), Some(10)]);
        ids.forget_from(9);
        assert_eq!(["b", "c", "d"].map(|id| ids.find(id)), [Some(5), None, None]);
        ids.add("c", 9, 0);
        assert_eq!(ids.find("c"), Some(9));
    }

    #[test]
    fn earlier_ids_expire_before_the_known_ones_and_replace_none() {
        let mut ids = Ids::new(10);
        ids.add("route/b", 5, 0);
        ids.add_to_key(KEY("route/key"), 6, &[0]);
        ids.add("other", 7, 0);
        let earlier = [("route/a", 1), ("route/b", 2)];
        ids.add_earlier(&earlier.map(|(id, sequence)| PlainId { sequence, id: id.into() }));
        let sequences = |ids: &Ids| {
            ids.plain_with_prefix("route/", 0..20).iter().map(|id| id.sequence).collect::<Vec<_>>()
        };
        assert_eq!(sequences(&ids), [1, 5]);
        ids.add("last", 11, 0);
        assert_eq!(sequences(&ids), [5]);
    }

    #[test]
    fn new_ids_are_refused_at_the_budget_and_known_ids_are_kept() {
        let budget = crate::memory::Budget::new(1 << 20);
        let mut ids = Ids::new(100_000).charged_to(&budget.account("a"));
        let mut next = 0;
        while ids.make_room(|| 0).is_ok() {
            ids.add(&format!("{next:1000}"), next, 0);
            next += 1;
        }
        assert!((300..500).contains(&next) && budget.usage().total_bytes() <= 512 << 10, "{next}");
        assert_eq!(ids.find(&format!("{:1000}", 0)), Some(0));
        assert_eq!(ids.make_room(|| next), Ok(()), "all ids may be evicted");
        assert_eq!(budget.usage().total_bytes(), 0);
    }

    #[test]
    fn a_request_whose_end_was_lost_can_only_be_completed() {
        let mut ids = Ids::new(10);
        ids.add_to_key(KEY("a"), 0, &[1, 2, 3]);
        assert_eq!(ids.compare(KEY("a"), &[1, 2, 3, 4]), reused(2));
        ids.forget_from(2);
        assert_eq!(ids.compare(KEY("a"), &[1, 2]), reused(1));
        assert_eq!(ids.compare(KEY("a"), &[1, 7, 3]), reused(1));
        assert_eq!(ids.compare(KEY("a"), &[1, 2, 3]), prefix(2, Some(1)));
        ids.add("b", 11, 0);
        assert_eq!((ids.find("a"), ids.event_count), (None, 1), "it still expires");
    }

    #[test]
    fn a_long_input_is_compared_beyond_the_window_and_refused_beyond_that() {
        let mut ids = Ids::new(2);
        let part = |number| KEY("a").part(number).followed_by(Next::Part);
        for number in 0..20 {
            ids.add_to_key(part(number), number.into(), &[number.into()]);
        }
        assert_eq!(ids.compare(part(0), &[0]), prefix(1, Some(0)));
        assert_eq!(ids.compare(part(0), &[7]), reused(0));
        ids.add_to_key(KEY("a").part(20), 20, &[20]);
        assert_eq!(ids.compare(part(0), &[0]), Err(PublishError::KeyExpired { last: 20, is_complete: true }));
        assert_eq!(ids.compare(KEY("a").part(20), &[20]), prefix(1, Some(20)));
    }

    #[test]
    fn keys_of_earlier_releases_count() {
        let mut ids = Ids::new(100);
        // Ids with their times in seconds. They represent a batch, two single events, and a file in two
        // parts.
        let stored = [("a", 1), ("a/1", 1), ("b", 2), ("b/1", 3), ("c-0", 4), ("c-0/1", 4), ("c-1", 5)];
        for (sequence, (id, time)) in (0..).zip(stored) {
            let (time, mut bytes) = (SystemTime::UNIX_EPOCH + Duration::from_secs(time), Vec::new());
            Message::new(id).id(id).time(time).encode(0, &mut bytes).expect("short");
            ids.add_stored(&Event::decode(sequence, &bytes).expect("whole"));
        }
        let mut compare = |key, data: &[&str]| {
            ids.compare(key, &data.iter().map(|data| Message::new(data).digest()).collect::<Vec<_>>())
        };
        assert_eq!(compare(KEY("a"), &["a", "a/1"]), prefix(2, Some(1)));
        assert_eq!(compare(KEY("a"), &["a"]), reused(0));
        assert_eq!(compare(KEY("a/1"), &["new"]), prefix(0, None));
        assert_eq!(compare(KEY("b"), &["b"]), prefix(1, Some(2)));
        assert_eq!(compare(KEY("b/1"), &["b/1"]), prefix(1, Some(3)));
        assert_eq!(compare(KEY("b/1"), &["other"]), reused(3));
        assert_eq!(compare(KEY("c").part(0).followed_by(Next::Part), &["c-0", "c-0/1"]), prefix(2, Some(5)));
        assert_eq!(compare(KEY("c").part(0), &["c-0", "c-0/1", "c-1"]), reused(6));
        assert_eq!(compare(KEY("c").part(1), &["c-1", "rest"]), prefix(1, Some(6)));
    }
}
