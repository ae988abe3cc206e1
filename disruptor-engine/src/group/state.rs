//! A group's ledger, connected to the stream's events, the dead letters and the clock.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use disruptor_runtime::Sequence;

use super::events::Events;
use super::ledger::{Ledger, Millis, Report, State};
use super::stored::{self, Head, Run};
use super::{GROUP_STAGE_PREFIX, GroupError, GroupOptions};
use crate::ConsumeError;
use crate::dead::DeadLetters;
use crate::envelope::Event;
use crate::memory::{Reservation, Use};
use crate::registry::Named;
use crate::stream::StreamCore;
use crate::stream::window::Batch;

/// The limits of one round of a pull. They bound the time for which a pull holds the group's lock, and the
/// memory that its batches keep allocated.
const MAX_ROUND_EVENTS: usize = 1 << 15;
const MAX_ROUND_BYTES: usize = 4 << 20;

/// A pull needn't wait for the disk if its events have no keys, and are less than this far beyond the saved
/// frontier. After a crash, the group accepts acknowledgements for that range without a record of the delivery.
/// A group that follows a consumer always waits, because that consumer may resume before the pulled events.
pub(super) const MAX_UNRECORDED_EVENTS: Sequence = 1 << 14;

/// An estimate of the ledger's memory for one open event with its own key.
const OPEN_EVENT_BYTES: usize = 192;

/// The ledger reserves memory for this many open events at a time. A group may always have this many open
/// events, even if the budget is exhausted.
const RESERVATION_STEP_EVENTS: usize = 512;

/// An event that is leased to a pull.
#[derive(Debug)]
pub(super) struct Offer {
    pub(super) sequence: Sequence,
    pub(super) attempt: u32,
    pub(super) has_key: bool,
    batch: Arc<Batch>,
}

impl Offer {
    pub(super) fn event(&self) -> Event<'_> {
        decode(&self.batch, self.sequence).expect("the group has decoded the event before")
    }
}

fn decode(batch: &Batch, sequence: Sequence) -> Result<Event<'_>, ConsumeError> {
    let event = batch.get(sequence).and_then(|stored| Event::decode(sequence, stored));
    event.ok_or(ConsumeError::Envelope { sequence })
}

#[derive(Debug)]
pub(super) struct GroupState {
    core: Arc<StreamCore>,
    name: String,
    pub(super) options: GroupOptions,
    pub(super) ledger: Ledger,
    run: Run,
    /// Stored open events that aren't in the ledger yet, the newest first. Keys aren't stored, so these events
    /// must be read again. A standby never does that.
    pub(super) unresolved: Vec<(Sequence, State)>,
    /// Before the group was loaded, workers may have received events below this sequence without a record in the
    /// ledger: see [`MAX_UNRECORDED_EVENTS`]. A standby doesn't know the value until it becomes the leader.
    pub(super) unrecorded_below: Option<Sequence>,
    /// Increases with every change that must be saved.
    pub(super) version: u64,
    /// The time at which the ledger's clock showed 0.
    origin: Instant,
    last_lease: u64,
    hasher: RandomState,
    events: Events,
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
        Self {
            core: Arc::clone(core),
            name: name.to_owned(),
            ledger: Ledger::new(head.frontier, head.counts, head.options.attempts),
            options: head.options,
            run: head.run,
            unresolved: open,
            unrecorded_below: Some(0),
            version: 0,
            origin: Instant::now(),
            // Leases from before a restart must not be reused.
            last_lease: fastrand::u64(..1 << Run::COUNTER_BITS),
            hasher: RandomState::new(),
            events: Events::new(core),
            memory: core.options.memory.empty(Use::Ids),
            room: RESERVATION_STEP_EVENTS,
        }
    }

    fn now(&self) -> Millis {
        self.origin.elapsed().as_millis() as Millis
    }

    /// Returns the ledger's time after this duration. The result is rounded up, so that no lease ends early.
    pub(super) fn after(&self, duration: Duration) -> Millis {
        (self.origin.elapsed() + duration).as_millis() as Millis + 1
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.ledger.next_due().map(|due| self.origin + Duration::from_millis(due))
    }

    pub(super) fn new_lease(&mut self) -> u64 {
        self.last_lease = (self.last_lease + 1) % (1 << Run::COUNTER_BITS);
        self.run.id << Run::COUNTER_BITS | self.last_lease
    }

    pub(super) fn position(&self) -> Sequence {
        let unresolved = self.unresolved.last().map_or(Sequence::MAX, |(sequence, _)| *sequence);
        self.ledger.position().min(unresolved)
    }

    /// Whether the group may read another event from the stream.
    pub(super) fn has_room(&self) -> bool {
        self.ledger.open_events() < self.room.min(self.options.max_pending as usize)
    }

    /// Grows the ledger's reservation if it is full. Returns whether the group may read another event.
    fn make_room(&mut self) -> bool {
        while self.ledger.open_events() >= self.room
            && self.room < self.options.max_pending as usize
            && self.memory.try_resize((self.room + RESERVATION_STEP_EVENTS) * OPEN_EVENT_BYTES)
        {
            self.room += RESERVATION_STEP_EVENTS;
        }
        self.has_room()
    }

    /// Returns the consumer that the group follows.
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
            self.ledger.counts.expired += missing as u64;
            self.ledger.forget_before(first);
            self.version += 1;
        }
    }

    /// Completes loading the group, ends the leases whose time is up, and writes their dead letters.
    pub(super) fn refresh(&mut self) -> Result<(), GroupError> {
        if self.unrecorded_below.is_none() {
            let end = self.core.signal.committed().min(self.ledger.frontier + MAX_UNRECORDED_EVENTS);
            self.unrecorded_below = Some(if self.options.after.is_some() { 0 } else { end });
        }
        self.reading(|this| {
            while let Some(&(sequence, state)) = this.unresolved.last() {
                let event = decode(this.events.batch(sequence, false)?, sequence)?;
                this.ledger.add(sequence, event.key().map(|key| this.hasher.hash_one(key)), state);
                this.unresolved.pop();
            }
            Ok(())
        })?;
        self.version += u64::from(self.ledger.expire(self.now()));
        self.write_dead_letters()
    }

    fn write_dead_letters(&mut self) -> Result<(), GroupError> {
        self.reading(|this| {
            while !this.ledger.failed.is_empty() {
                let (mut letters, mut bytes) = (Vec::new(), 0);
                for (sequence, reason) in &this.ledger.failed {
                    let batch = this.events.batch(*sequence, false)?;
                    let stored = batch.get(*sequence).expect("the batch has the event").to_vec();
                    bytes += stored.len() + reason.len();
                    // Equal dead letters are stored only once, but a failure in a rerun is a new failure.
                    let reason = match this.run {
                        Run { is_rerun: true, id } => format!("in rerun {id:06x}: {reason}"),
                        Run { is_rerun: false, .. } => reason.clone(),
                    };
                    letters.push((*sequence, reason, stored));
                    if bytes >= MAX_ROUND_BYTES {
                        break;
                    }
                }
                let stage = format!("{GROUP_STAGE_PREFIX}{}", this.name);
                let all = letters.iter().map(|(sequence, reason, stored)| (*sequence, &**reason, &**stored));
                DeadLetters::of(&this.core)?.add_all(&stage, all)?;
                crate::files::point("group.dead");
                this.ledger.finish_failed(letters.len());
                this.version += 1;
            }
            Ok(())
        })
    }

    /// Reads the event at the frontier into the ledger. Returns the event's key and size.
    fn read_next(&mut self, upstream: Option<&Named>) -> Result<(Option<u64>, usize), GroupError> {
        let sequence = self.ledger.frontier;
        let batch = self.events.batch(sequence, true)?;
        let is_withheld = batch.get(sequence).is_some_and(Event::is_timer)
            || upstream.is_some_and(|it| it.has_exception(sequence) || it.withheld_by(sequence).is_some());
        let event = decode(batch, sequence)?;
        let key = event.key().map(|key| self.hasher.hash_one(key));
        if is_withheld {
            self.ledger.counts.filtered += 1;
        } else {
            self.ledger.add(sequence, key, State::default());
        }
        self.ledger.frontier += 1;
        self.version += 1;
        Ok((key, event.payload().len()))
    }

    /// Leases up to `max` events, and appends them to `offers`. A key's queued events follow its first event,
    /// so that a pull takes few keys and leaves the other keys to other workers.
    pub(super) fn offer(
        &mut self,
        lease: u64,
        max: usize,
        offers: &mut Vec<Offer>,
    ) -> Result<(), GroupError> {
        self.refresh()?;
        let (upstream, until) = (self.upstream()?, self.after(self.options.ack_wait));
        let limit = super::limit(&self.core, upstream.as_deref());
        let (mut events, mut bytes, mut offered_bytes) = (0, 0, 0);
        self.reading(|this| {
            let mut key = None;
            while offers.len() < max && offered_bytes < MAX_ROUND_BYTES {
                let follower = key.and_then(|key| this.ledger.follower(key, lease));
                if let Some(sequence) = follower.or_else(|| this.ledger.first_ready()) {
                    let batch = Arc::clone(this.events.batch(sequence, false)?);
                    let is_same = offers.last().is_some_and(|last| Arc::ptr_eq(&last.batch, &batch));
                    // An offer keeps its whole batch allocated, and the budget counts only cached batches.
                    offered_bytes += match is_same || this.events.is_cached(&batch) {
                        true => batch.get(sequence).map_or(0, <[u8]>::len),
                        false => batch.size(),
                    };
                    let attempt;
                    (attempt, key) = this.ledger.lease(sequence, lease, until);
                    offers.push(Offer { sequence, attempt, has_key: key.is_some(), batch });
                    this.version += 1;
                } else if this.ledger.frontier >= limit {
                    this.events.follow();
                    break;
                } else if events < MAX_ROUND_EVENTS && bytes < 4 * MAX_ROUND_BYTES && this.make_room() {
                    let size;
                    (key, size) = this.read_next(upstream.as_deref())?;
                    (events, bytes) = (events + 1, bytes + size);
                } else {
                    break;
                }
            }
            // Waiting workers sleep while the ledger has no room.
            this.make_room();
            this.events.forget_before(this.ledger.position());
            Ok(())
        })
    }

    /// Applies a worker's report about these events. Returns the events for which the report was ignored.
    pub(super) fn report(
        &mut self,
        sequences: &[Sequence],
        lease: Option<u64>,
        report: Report<'_>,
    ) -> Result<Vec<Sequence>, GroupError> {
        self.refresh()?;
        if lease.is_some_and(|lease| lease >> Run::COUNTER_BITS != self.run.id) {
            return Ok(sequences.to_vec());
        }
        let mut ignored = Vec::new();
        for &sequence in sequences {
            if self.unrecorded_below.is_some_and(|end| sequence < end) {
                self.record_delivery(sequence, lease)?;
            }
            if self.ledger.report(sequence, lease, report) {
                self.version += 1;
            } else {
                ignored.push(sequence);
            }
        }
        self.write_dead_letters()?;
        self.events.forget_before(self.ledger.position());
        Ok(ignored)
    }

    /// Records a delivery from before the group was loaded, if the ledger has missed it.
    fn record_delivery(&mut self, sequence: Sequence, lease: Option<u64>) -> Result<(), GroupError> {
        let upstream = self.upstream()?;
        let end = super::limit(&self.core, upstream.as_deref()).min(sequence + 1);
        self.reading(|this| {
            while this.ledger.frontier < end {
                this.read_next(upstream.as_deref())?;
            }
            Ok(())
        })?;
        if self.ledger.is_undelivered_without_key(sequence) {
            self.ledger.lease(sequence, lease.unwrap_or(0), self.after(self.options.ack_wait));
        }
        Ok(())
    }

    pub(super) fn configure(&mut self, options: &GroupOptions) {
        if self.options != *options {
            (self.options, self.ledger.attempts) = (options.clone(), options.attempts);
            self.version += 1;
        }
    }

    pub(super) fn rewind(&mut self, to: Sequence) {
        let passed = self.unresolved.drain(..).filter(|(sequence, _)| *sequence < to).count();
        self.ledger.counts.skipped += passed as u64;
        self.ledger.rewind(to);
        (self.run, self.version, self.unrecorded_below) = (Run::new(true), self.version + 1, Some(0));
        self.release();
    }

    /// Frees the memory and the files that the group needs only while workers are busy.
    pub(super) fn release(&mut self) {
        self.events.release();
        self.ledger.shrink();
        self.unresolved.shrink_to_fit();
        let open = self.ledger.open_events();
        self.room = (open + 1).next_multiple_of(RESERVATION_STEP_EVENTS);
        self.memory.resize(open * OPEN_EVENT_BYTES);
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let (options, Ledger { counts, frontier, .. }) = (self.options.clone(), &self.ledger);
        let head = Head { options, counts: *counts, run: self.run, frontier: *frontier };
        let open = self.ledger.states().chain(self.unresolved.iter().rev().copied());
        stored::encode(&head, open, (self.now(), SystemTime::now()))
    }
}
