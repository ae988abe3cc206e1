//! A group's dispatcher, connected to the stream's events, the dead letters and the clock.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use disruptor_runtime::Sequence;

use super::dispatcher::{Dispatcher, Millis, Report, State};
use super::events::Events;
use super::saved::Save;
use super::stored::{self, Head, Run, SealedRun};
use super::{GROUP_STAGE_PREFIX, GroupError, GroupOptions, lease};
use crate::dead::{DeadLetter, DeadLetters, Failed};
use crate::envelope::Event;
use crate::memory::{Reservation, Use};
use crate::registry::Named;
use crate::stream::StreamCore;
use crate::stream::batch::Batch;
use crate::{ConsumeError, Error};

/// The limits of one round of a pull. They bound the time for which a pull holds the group's lock, and the
/// memory that its batches keep allocated.
const MAX_ROUND_EVENTS: usize = 1 << 15;
const MAX_ROUND_BYTES: usize = 4 << 20;

/// A pull with a [range lease](lease) needn't wait for the disk if its events are less than this far beyond
/// the saved frontier. That bounds how far the group reads ahead for such a lease after a crash.
/// A group that follows a consumer always waits, because that consumer may resume before the pulled events.
pub(super) const MAX_UNRECORDED_EVENTS: Sequence = 1 << 14;

/// An estimate of the dispatcher's memory for one open event with its own key.
const OPEN_EVENT_BYTES: usize = 240;

/// A state up to this size fits into one block of the disk, so saving only its changes would gain nothing.
const MAX_SMALL_STATE_BYTES: usize = 4_000;

/// Retried events may exceed `max_pending` by this many, so that a full group still takes them.
const MAX_RETRIED_EVENTS: usize = 100_000;

/// The dispatcher reserves memory for this many open events at a time. A group may always have this many open
/// events, even if the budget is exhausted.
const RESERVATION_STEP_EVENTS: usize = 512;

/// An event that is leased to a pull.
#[derive(Debug)]
pub(super) struct Offer {
    pub(super) sequence: Sequence,
    pub(super) attempt: u32,
    /// Whether this is the first delivery of a new event without a key.
    pub(super) is_plain: bool,
    batch: Arc<Batch>,
}

impl Offer {
    pub(super) fn event(&self) -> Event<'_> {
        decode(&self.batch, self.sequence).expect("the group has decoded the event before")
    }
}

/// An event that the group has just read from the stream.
struct NewEvent {
    /// The hash of its key.
    key: Option<u64>,
    payload_bytes: usize,
}

/// A failed event, copied for its dead letter.
struct Letter {
    sequence: Sequence,
    reason: String,
    stored: Vec<u8>,
}

impl Letter {
    fn as_failed(&self) -> Failed<'_> {
        Failed { sequence: self.sequence, reason: &self.reason, stored: &self.stored }
    }
}

#[inline(always)]
fn decode(batch: &Batch, sequence: Sequence) -> Result<Event<'_>, ConsumeError> {
    let event = batch.get(sequence).and_then(|stored| Event::decode(sequence, stored));
    event.ok_or(ConsumeError::Envelope { sequence })
}

#[derive(Debug)]
pub(super) struct GroupState {
    core: Arc<StreamCore>,
    /// The consumer that the group's dead letters name.
    stage: String,
    pub(super) options: GroupOptions,
    pub(super) dispatcher: Dispatcher,
    pub(super) run: Run,
    /// See [`Head::sealed`].
    sealed: Vec<SealedRun>,
    /// Whether the run was loaded from the files. Its leases are then unknown, so it must hand out no more.
    pub(super) is_inherited: bool,
    /// Stored open events that aren't in the dispatcher yet, the newest first. Keys aren't stored, so these
    /// events must be read again. A standby never does that.
    pub(super) unresolved: Vec<(Sequence, State)>,
    /// The hash of the state that was last saved as a whole.
    base_hash: u64,
    /// How many bytes of changes may still be saved. Once the changes have cost as much as the whole state,
    /// it is saved again.
    change_bytes_left: usize,
    /// Increases with every change that must be saved.
    pub(super) version: u64,
    /// The time at which the dispatcher's clock showed 0.
    origin: Instant,
    last_lease: u64,
    hasher: RandomState,
    pub(super) events: Events,
    memory: Reservation,
    /// The number of open events that the memory budget allows.
    room: usize,
}

impl GroupState {
    pub(super) fn new(
        core: &Arc<StreamCore>,
        name: &str,
        head: Head,
        mut open: Vec<(Sequence, State)>,
    ) -> Self {
        open.reverse();
        let stage = format!("{GROUP_STAGE_PREFIX}{name}");
        Self {
            core: Arc::clone(core),
            dispatcher: Dispatcher::new(head.frontier, head.counts, head.options.attempts),
            options: head.options,
            run: head.run,
            sealed: head.sealed,
            is_inherited: false,
            unresolved: open,
            base_hash: 0,
            change_bytes_left: 0,
            version: 0,
            origin: Instant::now(),
            last_lease: 0,
            hasher: RandomState::new(),
            events: Events::new(core, stage.clone()),
            stage,
            memory: core.options.memory.empty(Use::Ids),
            room: RESERVATION_STEP_EVENTS,
        }
    }

    fn now(&self) -> Millis {
        self.origin.elapsed().as_millis() as Millis
    }

    /// Returns the dispatcher's time after this duration. The result is rounded up, so that no lease ends
    /// early.
    pub(super) fn after(&self, duration: Duration) -> Millis {
        (self.origin.elapsed() + duration).as_millis() as Millis + 1
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.dispatcher.next_due().map(|due| self.origin + Duration::from_millis(due))
    }

    /// Ends the run that was loaded from the group's files, so that its leases count only for the events
    /// below `end`. Does nothing if the group has begun a new run since, or if the run is already sealed at
    /// or below `end`.
    pub(super) fn seal(&mut self, end: Sequence) {
        if self.is_inherited && self.sealed_end(self.run.id).is_none_or(|own| own > end) {
            stored::seal(&mut self.sealed, self.run, end);
            self.version += 1;
        }
    }

    /// Returns the sequence below which the leases of a sealed run still count, or `None` if the run isn't
    /// sealed.
    fn sealed_end(&self, run: u64) -> Option<Sequence> {
        self.sealed.iter().find(|sealed| sealed.id == run).map(|sealed| sealed.end)
    }

    /// Seals an inherited run that isn't sealed yet, without limiting its leases. This is for a
    /// [mirrored](crate::replica::Mirror) group, whose events are the same on all machines. Every other group
    /// was sealed when its stream began to lead.
    fn seal_mirrored(&mut self) {
        self.seal(Sequence::MAX);
    }

    /// Returns the lease for a new pull. A group that was loaded from its files first begins a new run, with
    /// an id that no sealed run has.
    pub(super) fn new_lease(&mut self) -> u64 {
        if self.is_inherited {
            self.seal_mirrored();
            while self.sealed_end(self.run.id).is_some() {
                self.run = Run::new(self.run.is_rerun);
            }
            self.is_inherited = false;
            self.version += 1;
        }
        self.last_lease += 1;
        lease::counted(self.run.id, self.last_lease)
    }

    /// Returns the sequence below which every event is finished. The stored open events that aren't in the
    /// dispatcher yet count as unfinished, too.
    pub(super) fn position(&self) -> Sequence {
        let unresolved = self.unresolved.last().map_or(Sequence::MAX, |(sequence, _)| *sequence);
        self.dispatcher.position().min(unresolved)
    }

    /// Whether the group may read another event from the stream.
    pub(super) fn has_room(&self) -> bool {
        self.dispatcher.open_events() < self.room.min(self.options.max_pending as usize)
    }

    /// Grows the dispatcher's reservation if it is full. Returns whether the group may read another event.
    fn make_room(&mut self) -> bool {
        while self.dispatcher.open_events() >= self.room
            && self.room < self.options.max_pending as usize
            && self.memory.try_resize((self.room + RESERVATION_STEP_EVENTS) * OPEN_EVENT_BYTES)
        {
            self.room += RESERVATION_STEP_EVENTS;
        }
        self.has_room()
    }

    /// Returns the consumer that the option `after` names, or `None` without that option. Fails if that
    /// consumer doesn't exist.
    pub(super) fn upstream(&self) -> Result<Option<Arc<Named>>, GroupError> {
        let find = |after: &String| {
            self.core.consumers.get(after).ok_or_else(|| GroupError::NoUpstream { after: after.clone() })
        };
        self.options.after.as_ref().map(find).transpose()
    }

    /// Runs an operation that reads events. If events are missing from the stream, they are counted, and the
    /// operation runs again. Retention respects groups, but a rewind can race with it, and a new replica may
    /// have fewer old events than the leader had.
    fn reading<T>(
        &mut self,
        mut operation: impl FnMut(&mut Self) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        loop {
            let result = operation(self);
            let Err(GroupError::Stream(ConsumeError::Gone { first, .. })) = result else { return result };
            if first <= self.position() {
                return result;
            }
            let missing = self.unresolved.extract_if(.., |(sequence, _)| *sequence < first).count();
            self.dispatcher.counts.expired += missing as u64;
            self.dispatcher.forget_before(first);
            self.version += 1;
        }
    }

    /// Completes loading the group, ends the leases whose time is up, and writes their dead letters.
    pub(super) fn refresh(&mut self) -> Result<(), GroupError> {
        self.seal_mirrored();
        self.reading(|this| {
            while let Some(&(sequence, state)) = this.unresolved.last() {
                let event = decode(this.events.batch(sequence)?, sequence)?;
                this.dispatcher.add(sequence, event.key().map(|key| this.hasher.hash_one(key)), state);
                this.unresolved.pop();
            }
            Ok(())
        })?;
        if self.dispatcher.expire(self.now()) {
            self.version += 1;
        }
        self.write_dead_letters()
    }

    /// Writes the dead letters of all failed events, and then finishes these events. If the disk fails, the
    /// remaining events get another attempt later, and the error is returned.
    fn write_dead_letters(&mut self) -> Result<(), GroupError> {
        self.reading(|this| {
            while !this.dispatcher.failed.is_empty() {
                let letters = this.next_letters()?;
                let all = letters.iter().map(Letter::as_failed);
                let written = DeadLetters::of(&this.core).and_then(|it| it.add(&this.stage, all));
                if matches!(written, Err(Error::Io { .. } | Error::Journal(_))) {
                    // The disk may be full. Retention can free it only if workers acknowledge events, so the
                    // failed events must not block the group.
                    this.dispatcher.postpone_failed(this.now());
                    this.version += 1;
                }
                written?;
                crate::files::point("group.dead");
                this.dispatcher.finish_failed(letters.len());
                this.version += 1;
            }
            Ok(())
        })
    }

    /// Copies the first failed events, as many as one round may hold in memory.
    fn next_letters(&mut self) -> Result<Vec<Letter>, GroupError> {
        let mut letters = Vec::new();
        let mut bytes = 0;
        for (sequence, reason) in &self.dispatcher.failed {
            let batch = self.events.batch(*sequence)?;
            let stored = batch.get(*sequence).expect("the batch has the event").to_vec();
            bytes += stored.len() + reason.len();
            // Equal dead letters are stored only once, but a failure in a retry or a rerun is new.
            let retry_of = self.dispatcher.state(*sequence).and_then(|state| state.retry_of);
            let reason = match (retry_of, self.run) {
                (Some(letter), _) => format!("in the retry of dead letter {letter}: {reason}"),
                (None, Run { is_rerun: true, id }) => format!("in rerun {id:06x}: {reason}"),
                (None, Run { is_rerun: false, .. }) => reason.clone(),
            };
            letters.push(Letter { sequence: *sequence, reason, stored });
            if bytes >= MAX_ROUND_BYTES {
                break;
            }
        }
        Ok(letters)
    }

    /// Reads the first unread event, which is at the frontier, and adds it to the dispatcher's open events. A
    /// timer, or an event that is withheld upstream, is only counted as filtered. The frontier advances in
    /// either case.
    fn read_next(&mut self, upstream: Option<&Named>) -> Result<NewEvent, GroupError> {
        let sequence = self.dispatcher.frontier;
        let batch = self.events.new_batch(sequence)?;
        // A timer's event is published again when it is due.
        let is_timer = batch.get(sequence).is_some_and(Event::is_timer);
        // The upstream consumer, or one before it, may have rejected or dead-lettered the event.
        let withholds =
            |named: &Named| named.has_exception(sequence) || named.withheld_by(sequence).is_some();
        let is_withheld = is_timer || upstream.is_some_and(withholds);
        let event = decode(batch, sequence)?;
        let key = event.key().map(|key| self.hasher.hash_one(key));
        if is_withheld {
            self.dispatcher.counts.filtered += 1;
        } else {
            self.dispatcher.add(sequence, key, State::default());
        }
        self.dispatcher.frontier += 1;
        self.version += 1;
        Ok(NewEvent { key, payload_bytes: event.payload().len() })
    }

    /// Leases up to `max` events, and appends them to `offers`. After an event with a key, the queued events
    /// of the same key are leased first, so that a pull takes few keys and leaves the other keys to other
    /// workers.
    pub(super) fn offer(
        &mut self,
        lease: u64,
        max: usize,
        offers: &mut Vec<Offer>,
    ) -> Result<(), GroupError> {
        self.refresh()?;
        let upstream = self.upstream()?;
        let until = self.after(self.options.ack_wait);
        let limit = super::limit(&self.core, upstream.as_deref());
        let mut read_events = 0;
        let mut read_bytes = 0;
        let mut offered_bytes = 0;
        self.reading(|this| {
            // The key of the event that was last read or leased.
            let mut last_key = None;
            let mut just_read = None;
            // Each turn leases an open event if one is ready, and otherwise reads a new event.
            while offers.len() < max && offered_bytes < MAX_ROUND_BYTES {
                let follower = last_key.and_then(|key| this.dispatcher.follower(key, lease));
                if let Some(sequence) = follower.or_else(|| this.dispatcher.first_ready()) {
                    let batch = Arc::clone(this.events.batch(sequence)?);
                    offered_bytes += this.bytes_of_offer(sequence, &batch, offers.last());
                    // An event that was just read is known to be new, which saves a search.
                    let is_plain = if just_read.take() == Some(sequence) {
                        last_key.is_none()
                    } else {
                        this.dispatcher.is_new_without_key(sequence)
                    };
                    let delivery = this.dispatcher.lease(sequence, lease, until);
                    last_key = delivery.key;
                    offers.push(Offer { sequence, attempt: delivery.attempt, is_plain, batch });
                    this.version += 1;
                    continue;
                }
                if this.dispatcher.frontier >= limit {
                    this.events.follow();
                    break;
                }
                let has_read_enough = read_events >= MAX_ROUND_EVENTS || read_bytes >= 4 * MAX_ROUND_BYTES;
                if has_read_enough || !this.make_room() {
                    break;
                }
                just_read = Some(this.dispatcher.frontier);
                let event = this.read_next(upstream.as_deref())?;
                last_key = event.key;
                read_events += 1;
                read_bytes += event.payload_bytes;
            }
            // Waiting workers sleep while the dispatcher has no room.
            this.make_room();
            this.events.forget_before(this.dispatcher.position());
            Ok(())
        })
    }

    /// Returns how much an offer of this event adds to the bytes of its round. An offer keeps its whole batch
    /// allocated, and the budget counts only cached batches. So any other batch counts in full, unless the
    /// `previous` offer already holds it.
    #[inline]
    fn bytes_of_offer(&self, sequence: Sequence, batch: &Arc<Batch>, previous: Option<&Offer>) -> usize {
        let is_held = previous.is_some_and(|previous| Arc::ptr_eq(&previous.batch, batch));
        if is_held || self.events.is_cached(batch) {
            batch.get(sequence).map_or(0, <[u8]>::len)
        } else {
            batch.size()
        }
    }

    /// Returns the sequence below which a lease counts. For a sealed run, later sequences may belong to other
    /// events by now. The lease of an unknown run counts for no event.
    fn lease_end(&self, lease: u64) -> Sequence {
        let run = lease::run_of(lease);
        match self.sealed_end(run) {
            Some(end) => end,
            None if run == self.run.id => Sequence::MAX,
            None => 0,
        }
    }

    /// Applies a worker's report about these events. Returns the events for which the report was ignored.
    pub(super) fn report(
        &mut self,
        sequences: &[Sequence],
        lease: Option<u64>,
        report: Report<'_>,
    ) -> Result<Vec<Sequence>, GroupError> {
        self.refresh()?;
        let end = lease.map_or(Sequence::MAX, |lease| self.lease_end(lease));
        let sealed_lease = lease.filter(|lease| self.sealed_end(lease::run_of(*lease)).is_some());
        let mut ignored = Vec::new();
        for &sequence in sequences {
            if sequence >= end {
                ignored.push(sequence);
                continue;
            }
            if let Some(sealed_lease) = sealed_lease {
                self.record_delivery(sequence, sealed_lease)?;
            }
            if self.dispatcher.report(sequence, lease, report) {
                self.version += 1;
            } else {
                ignored.push(sequence);
            }
        }
        self.write_dead_letters()?;
        self.events.forget_before(self.dispatcher.position());
        Ok(ignored)
    }

    /// Restores a delivery that a crash has made the group forget: see [`MAX_UNRECORDED_EVENTS`]. `lease` is
    /// from a sealed run. If it is a range lease that includes the event, it proves that the worker has the
    /// event. The group then leases the event to that worker, unless the group already knows of a delivery.
    fn record_delivery(&mut self, sequence: Sequence, lease: u64) -> Result<(), GroupError> {
        let end = self.core.signal.committed().min(self.dispatcher.frontier + MAX_UNRECORDED_EVENTS);
        if self.options.after.is_some() || sequence >= end || !lease::covers(lease, sequence) {
            return Ok(());
        }
        self.reading(|this| {
            while this.dispatcher.frontier <= sequence {
                this.read_next(None)?;
            }
            Ok(())
        })?;
        if self.dispatcher.is_new_without_key(sequence) {
            self.dispatcher.lease(sequence, lease, self.after(self.options.ack_wait));
        }
        Ok(())
    }

    /// Opens the event of one of the group's dead letters again, unless the group will deliver it anyway.
    pub(super) fn retry(&mut self, letter: &DeadLetter<'_>) -> Result<(), GroupError> {
        let number = letter.number;
        let sequence = letter.event.sequence;
        let refuse = |reason: &str| Err(GroupError::invalid(format!("dead letter {number} {reason}")));
        if letter.consumer != self.stage {
            return refuse(&format!("belongs to `{}`, not to `{}`", letter.consumer, self.stage));
        }
        self.refresh()?;
        if sequence >= self.core.signal.committed()
            || decode(self.events.batch(sequence)?, sequence)? != letter.event
        {
            return refuse("has an event that a truncation or a failover has removed: resend it instead");
        }
        // The event is still open, for example because a crash made the group forget its dead letter. Mark
        // the event as a retry, so that another failure gets a new dead letter.
        if self.dispatcher.state(sequence).is_some() {
            self.dispatcher.mark_retry(sequence, number as u32);
            self.version += 1;
            return Ok(());
        }
        if sequence >= self.dispatcher.frontier {
            if self.run.is_rerun {
                return Ok(());
            }
            return refuse("has an event that the group will deliver again anyway: let a worker pull it");
        }
        if self.dispatcher.open_events() >= self.options.max_pending as usize + MAX_RETRIED_EVENTS {
            return refuse("must wait, because the group has too many retries: let workers finish them");
        }
        let key = letter.event.key().map(|key| self.hasher.hash_one(key));
        self.dispatcher.add(sequence, key, State { retry_of: Some(number as u32), ..State::default() });
        self.version += 1;
        Ok(())
    }

    pub(super) fn configure(&mut self, options: &GroupOptions) {
        if self.options != *options {
            self.options = options.clone();
            self.dispatcher.attempts = options.attempts;
            self.version += 1;
        }
    }

    /// Continues the group at `to` in a new run, so that no earlier lease counts any more. The unfinished
    /// events below `to` count as skipped.
    pub(super) fn rewind(&mut self, to: Sequence) {
        let passed = self.unresolved.drain(..).filter(|(sequence, _)| *sequence < to).count();
        self.dispatcher.counts.skipped += passed as u64;
        self.dispatcher.rewind(to);
        self.run = Run::new(true);
        self.sealed = Vec::new();
        self.is_inherited = false;
        self.version += 1;
        self.release();
    }

    /// Frees the memory and the files that the group needs only while workers are busy.
    pub(super) fn release(&mut self) {
        self.events.release();
        self.dispatcher.shrink();
        self.unresolved.shrink_to_fit();
        let open = self.dispatcher.open_events();
        self.room = (open + 1).next_multiple_of(RESERVATION_STEP_EVENTS);
        self.memory.resize(open * OPEN_EVENT_BYTES);
    }

    /// Encodes the state, or only its changes. If the result isn't written, the caller must clear
    /// [`Dispatcher::changes`]. A large whole state becomes the base for the changes of later saves.
    pub(super) fn encode(&mut self) -> Save {
        let now = self.now();
        let time = SystemTime::now();
        let head = Head {
            options: self.options.clone(),
            counts: self.dispatcher.counts,
            run: self.run,
            sealed: self.sealed.clone(),
            frontier: self.dispatcher.frontier,
        };
        if let Some(bytes) = self.encode_changes(&head, now, time) {
            return Save::Changes(bytes);
        }
        let open = self.dispatcher.states().chain(self.unresolved.iter().rev().copied());
        let bytes = stored::encode(&head, open, now, time);
        self.dispatcher.changes = None;
        if bytes.len() > MAX_SMALL_STATE_BYTES && self.unresolved.is_empty() {
            self.base_hash = stored::hash(&bytes);
            self.change_bytes_left = bytes.len();
            self.dispatcher.track_changes();
        }
        Save::Whole(bytes)
    }

    /// Encodes the changes since the last whole state, and deducts their size from `change_bytes_left`.
    /// Returns `None` if the whole state must be saved instead.
    fn encode_changes(&mut self, head: &Head, now: Millis, time: SystemTime) -> Option<Vec<u8>> {
        let changes = self.dispatcher.changes.as_ref()?;
        // Once all events that the last whole state had read are finished, that state would do nothing but
        // hold back retention, so it is replaced.
        let is_base_finished = self.dispatcher.position() >= changes.frontier;
        if is_base_finished || self.core.notes.saves_whole_groups() {
            return None;
        }
        let new_entries = stored::encode(head, self.dispatcher.changed_states(changes), now, time);
        let bytes = stored::encode_changes(self.base_hash, &changes.sequences, &new_entries);
        self.change_bytes_left = self.change_bytes_left.checked_sub(bytes.len())?;
        Some(bytes)
    }
}
