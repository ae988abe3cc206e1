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

/// One round of a pull: what it may lease and read, and how much it has so far.
struct Round<'a> {
    lease: u64,
    /// When the lease ends.
    until: Millis,
    max_offers: usize,
    upstream: Option<&'a Named>,
    /// The sequence below which the group may read.
    read_limit: Sequence,
    offers: &'a mut Vec<Offer>,
    offered_bytes: usize,
    read_events: usize,
    read_bytes: usize,
}

impl Round<'_> {
    fn may_offer_more(&self) -> bool {
        self.offers.len() < self.max_offers && self.offered_bytes < MAX_ROUND_BYTES
    }

    fn may_read_more(&self) -> bool {
        self.read_events < MAX_ROUND_EVENTS && self.read_bytes < 4 * MAX_ROUND_BYTES
    }
}

/// The event that a round has read or leased in its last step.
#[derive(Clone, Copy, Default)]
struct LastEvent {
    /// The hash of its key.
    key: Option<u64>,
    /// Its sequence, if that step has read it.
    just_read: Option<Sequence>,
}

/// Which `Run` the lease of a worker's report comes from.
#[derive(Clone, Copy)]
enum LeaseOrigin {
    CurrentRun,
    /// The lease counts only below `end`, because later sequences may belong to other events by now.
    EndedRun {
        lease: u64,
        end: Sequence,
    },
    /// The lease counts for no event.
    Unknown,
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

fn refuse_retry(letter: &DeadLetter<'_>, reason: &str) -> Result<(), GroupError> {
    Err(GroupError::invalid(format!("dead letter {} {reason}", letter.number)))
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
        // `unresolved` has the oldest event last, because loading pops the events from its end.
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

    /// Ends the `Run` that was loaded from the group's files, so that its leases count only for the events
    /// below `end`.
    pub(super) fn seal(&mut self, end: Sequence) {
        if !self.is_inherited {
            // The current run wasn't loaded: the group has begun it itself.
            return;
        }
        let is_already_limited = self.sealed_end(self.run.id).is_some_and(|old_end| old_end <= end);
        if is_already_limited {
            return;
        }
        stored::seal(&mut self.sealed, self.run, end);
        self.version += 1;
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

    /// Returns the lease for a new pull.
    pub(super) fn new_lease(&mut self) -> u64 {
        if self.is_inherited {
            // The run was loaded from the files, which don't list all leases that it has handed out. So that
            // no lease is repeated, new leases come from a new run.
            self.begin_own_run();
        }
        self.last_lease += 1;
        lease::counted(self.run.id, self.last_lease)
    }

    /// Ends the run that was loaded from the group's files, and begins a new one.
    fn begin_own_run(&mut self) {
        // Seal the loaded run, unless it is sealed already.
        self.seal_mirrored();
        // The new run needs a random id that no sealed run has. The first id tested is the loaded run's own.
        while self.sealed_end(self.run.id).is_some() {
            self.run = Run::new(self.run.is_rerun);
        }
        self.is_inherited = false;
        self.version += 1;
    }

    /// Returns the sequence below which every event is finished. The stored open events that aren't in the
    /// dispatcher yet count as unfinished, too.
    pub(super) fn position(&self) -> Sequence {
        let oldest_unresolved = self.unresolved.last().map_or(Sequence::MAX, |(sequence, _)| *sequence);
        self.dispatcher.position().min(oldest_unresolved)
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

    /// Runs an operation that reads events. Whenever it fails because the stream no longer has unfinished
    /// events, the group skips those events, and the operation runs again.
    fn skipping_missing<T>(
        &mut self,
        mut operation: impl FnMut(&mut Self) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        loop {
            match operation(self) {
                // Retention respects groups, but a rewind can race with it, and a new replica may have fewer
                // old events than the leader had.
                Err(GroupError::Stream(ConsumeError::Gone { first, .. })) if first > self.position() => {
                    self.expire_before(first);
                }
                result => return result,
            }
        }
    }

    /// Gives up the unfinished events below `first`, and counts them as expired.
    fn expire_before(&mut self, first: Sequence) {
        let missing = self.unresolved.extract_if(.., |(sequence, _)| *sequence < first).count();
        self.dispatcher.counts.expired += missing as u64;
        self.dispatcher.forget_before(first);
        self.version += 1;
    }

    /// Completes loading the group, ends the leases whose time is up, and writes their dead letters.
    pub(super) fn refresh(&mut self) -> Result<(), GroupError> {
        // These two steps do nothing once the group is fully loaded.
        self.seal_mirrored();
        self.skipping_missing(Self::load_open_events)?;

        let has_expired = self.dispatcher.expire(self.now());
        if has_expired {
            self.version += 1;
        }
        self.write_dead_letters()
    }

    /// Moves the stored open events from `unresolved` into the dispatcher, the oldest first.
    fn load_open_events(&mut self) -> Result<(), GroupError> {
        while let Some(&(sequence, state)) = self.unresolved.last() {
            // Keys aren't stored, so the event must be read again. If that fails, it stays in the list.
            let event = decode(self.events.batch(sequence)?, sequence)?;
            let key = event.key().map(|key| self.hasher.hash_one(key));
            self.dispatcher.add(sequence, key, state);
            self.unresolved.pop();
        }
        Ok(())
    }

    /// Writes the dead letters of all failed events, and finishes these events.
    fn write_dead_letters(&mut self) -> Result<(), GroupError> {
        self.skipping_missing(|this| {
            while !this.dispatcher.failed.is_empty() {
                this.write_next_letters()?;
            }
            Ok(())
        })
    }

    /// Writes the dead letters of the first failed events, and then finishes these events. If the disk fails,
    /// all failed events get another attempt later, and the error is returned.
    fn write_next_letters(&mut self) -> Result<(), GroupError> {
        let letters = self.next_letters()?;
        let failed = letters.iter().map(Letter::as_failed);
        if let Err(error) = DeadLetters::of(&self.core).and_then(|it| it.add(&self.stage, failed)) {
            if matches!(error, Error::Io { .. } | Error::Journal(_)) {
                // The disk may be full. Retention can free it only if workers acknowledge events, so the
                // failed events must not block the group.
                self.dispatcher.postpone_failed(self.now());
                self.version += 1;
            }
            return Err(error.into());
        }
        crate::files::point("group.dead");
        self.dispatcher.finish_failed(letters.len());
        self.version += 1;
        Ok(())
    }

    /// Copies the first failed events, as many as one round may hold in memory.
    fn next_letters(&mut self) -> Result<Vec<Letter>, GroupError> {
        let mut letters = Vec::new();
        let mut bytes = 0;
        for (sequence, reason) in &self.dispatcher.failed {
            let batch = self.events.batch(*sequence)?;
            let stored = batch.get(*sequence).expect("the batch has the event").to_vec();
            bytes += stored.len() + reason.len();
            let retry_of = self.dispatcher.state(*sequence).and_then(|state| state.retry_of);
            // Equal dead letters are stored only once. A failure in a retry, or in a rerun such as after a
            // rewind, needs a dead letter of its own, so a prefix makes its reason differ.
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

    /// Runs one round of a pull: leases up to `max` events, and appends them to `offers`.
    pub(super) fn offer(
        &mut self,
        lease: u64,
        max: usize,
        offers: &mut Vec<Offer>,
    ) -> Result<(), GroupError> {
        self.refresh()?;
        let upstream = self.upstream()?;
        let mut round = Round {
            lease,
            until: self.after(self.options.ack_wait),
            max_offers: max,
            upstream: upstream.as_deref(),
            read_limit: super::limit(&self.core, upstream.as_deref()),
            offers,
            offered_bytes: 0,
            read_events: 0,
            read_bytes: 0,
        };
        self.skipping_missing(|this| this.fill_round(&mut round))?;
        // This round may have used up the room. Make more now, because waiting workers sleep without it.
        self.make_room();
        self.events.forget_before(self.dispatcher.position());
        Ok(())
    }

    /// Leases events until the round is full, or no more can be read. Each step leases an open event if one
    /// is ready, and otherwise reads a new event.
    fn fill_round(&mut self, round: &mut Round<'_>) -> Result<(), GroupError> {
        let mut last = LastEvent::default();
        while round.may_offer_more() {
            if let Some(sequence) = self.next_to_offer(round.lease, last.key) {
                last = self.offer_event(round, sequence, last)?;
            } else if self.dispatcher.frontier >= round.read_limit {
                // The group has caught up, so the stream should keep its next events in memory.
                self.events.follow();
                break;
            } else if round.may_read_more() && self.make_room() {
                last = self.read_in_round(round)?;
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Returns the open event that a pull should lease next. The queued events of `last_key` come first, so
    /// that a pull takes few keys and leaves the other keys to other workers.
    #[inline]
    fn next_to_offer(&self, lease: u64, last_key: Option<u64>) -> Option<Sequence> {
        let of_same_key = last_key.and_then(|key| self.dispatcher.follower(key, lease));
        of_same_key.or_else(|| self.dispatcher.first_ready())
    }

    /// Leases an open event, and adds it to the round's offers. Returns it as the round's new last event.
    #[inline]
    fn offer_event(
        &mut self,
        round: &mut Round<'_>,
        sequence: Sequence,
        last: LastEvent,
    ) -> Result<LastEvent, GroupError> {
        let batch = Arc::clone(self.events.batch(sequence)?);
        round.offered_bytes += self.bytes_of_offer(sequence, &batch, round.offers.last());
        let was_just_read = last.just_read == Some(sequence);
        let is_new_without_key = if was_just_read {
            // Such an event is always new, so the dispatcher needn't search for it.
            last.key.is_none()
        } else {
            self.dispatcher.is_new_without_key(sequence)
        };
        let delivery = self.dispatcher.lease(sequence, round.lease, round.until);
        round.offers.push(Offer { sequence, attempt: delivery.attempt, is_plain: is_new_without_key, batch });
        self.version += 1;
        Ok(LastEvent { key: delivery.key, just_read: None })
    }

    /// Reads the first unread event, and counts it against the round's limits. Returns it as the round's new
    /// last event.
    #[inline]
    fn read_in_round(&mut self, round: &mut Round<'_>) -> Result<LastEvent, GroupError> {
        let sequence = self.dispatcher.frontier;
        let event = self.read_next(round.upstream)?;
        round.read_events += 1;
        round.read_bytes += event.payload_bytes;
        Ok(LastEvent { key: event.key, just_read: Some(sequence) })
    }

    /// Returns how many bytes an offer of this event counts against the limit of its round.
    #[inline]
    fn bytes_of_offer(&self, sequence: Sequence, batch: &Arc<Batch>, previous: Option<&Offer>) -> usize {
        let is_held_by_previous = previous.is_some_and(|previous| Arc::ptr_eq(&previous.batch, batch));
        if is_held_by_previous || self.events.is_cached(batch) {
            // The batch is in memory anyway, so only the event counts.
            batch.get(sequence).map_or(0, <[u8]>::len)
        } else {
            // The offer keeps the whole batch allocated, and the memory budget covers only cached batches.
            batch.size()
        }
    }

    fn origin_of(&self, lease: u64) -> LeaseOrigin {
        let run = lease::run_of(lease);
        match self.sealed_end(run) {
            Some(end) => LeaseOrigin::EndedRun { lease, end },
            None if run == self.run.id => LeaseOrigin::CurrentRun,
            None => LeaseOrigin::Unknown,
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
        let origin = match lease {
            Some(lease) => self.origin_of(lease),
            // A report without a lease is assumed to come from the worker that has the event now.
            None => LeaseOrigin::CurrentRun,
        };
        let mut ignored = Vec::new();
        for &sequence in sequences {
            let is_applied = match origin {
                LeaseOrigin::CurrentRun => self.dispatcher.report(sequence, lease, report),
                // The lease of an ended run counts only below `end`. Later events may have been replaced.
                LeaseOrigin::EndedRun { lease, end } if sequence < end => {
                    self.restore_delivery(sequence, lease)?;
                    self.dispatcher.report(sequence, Some(lease), report)
                }
                LeaseOrigin::EndedRun { .. } | LeaseOrigin::Unknown => false,
            };
            if is_applied {
                self.version += 1;
            } else {
                ignored.push(sequence);
            }
        }
        self.write_dead_letters()?;
        self.events.forget_before(self.dispatcher.position());
        Ok(ignored)
    }

    /// Leases an event to a worker again, if a crash has made the group forget that delivery. `lease` is the
    /// worker's lease, from a run that has ended.
    fn restore_delivery(&mut self, sequence: Sequence, lease: u64) -> Result<(), GroupError> {
        // Only a range lease can prove the delivery, because its number encodes the events that it covers.
        let is_proven = self.may_be_unrecorded(sequence) && lease::covers(lease, sequence);
        if !is_proven {
            return Ok(());
        }
        self.skipping_missing(|this| this.read_through(sequence))?;
        // Range leases are only for new events without keys. A delivery that the group knows of stays.
        if self.dispatcher.is_new_without_key(sequence) {
            self.dispatcher.lease(sequence, lease, self.after(self.options.ack_wait));
        }
        Ok(())
    }

    /// Whether a pull can have delivered this event before the group saved that delivery. That is allowed
    /// only for committed events near the frontier, and never for a group that follows a consumer.
    fn may_be_unrecorded(&self, sequence: Sequence) -> bool {
        let end = self.core.signal.committed().min(self.dispatcher.frontier + MAX_UNRECORDED_EVENTS);
        self.options.after.is_none() && sequence < end
    }

    /// Reads the unread events up to and including `last`, in a group that follows no consumer.
    fn read_through(&mut self, last: Sequence) -> Result<(), GroupError> {
        while self.dispatcher.frontier <= last {
            self.read_next(None)?;
        }
        Ok(())
    }

    /// Makes the group deliver the event of a dead letter again. Refuses the letter of another consumer, and
    /// a letter whose event was lost.
    pub(super) fn retry(&mut self, letter: &DeadLetter<'_>) -> Result<(), GroupError> {
        if letter.consumer != self.stage {
            let reason = format!("belongs to `{}`, not to `{}`", letter.consumer, self.stage);
            return refuse_retry(letter, &reason);
        }
        self.refresh()?;
        if self.has_lost_event_of(letter)? {
            let reason = "has an event that a truncation or a failover has removed: resend it instead";
            return refuse_retry(letter, reason);
        }
        let sequence = letter.event.sequence;
        let is_open = self.dispatcher.state(sequence).is_some();
        if is_open {
            // The event will be delivered anyway, perhaps because a crash has made the group forget the dead
            // letter. Only mark it as a retry, so that another failure gets a new dead letter.
            self.dispatcher.mark_retry(sequence, letter.number as u32);
            self.version += 1;
            Ok(())
        } else if sequence >= self.dispatcher.frontier {
            self.retry_unread(letter)
        } else {
            self.retry_finished(letter)
        }
    }

    /// Whether the sequence of a dead letter's event now has no committed event, or another one.
    fn has_lost_event_of(&mut self, letter: &DeadLetter<'_>) -> Result<bool, GroupError> {
        let sequence = letter.event.sequence;
        if sequence >= self.core.signal.committed() {
            return Ok(true);
        }
        let current = decode(self.events.batch(sequence)?, sequence)?;
        Ok(current != letter.event)
    }

    /// Answers the retry of an event that the group has yet to read, and so will deliver anyway.
    fn retry_unread(&self, letter: &DeadLetter<'_>) -> Result<(), GroupError> {
        if self.run.is_rerun {
            // The group reads old events again, as after a rewind. That delivery serves as the retry.
            return Ok(());
        }
        // An unread event can't be marked as a retry, so another failure might get no new dead letter.
        refuse_retry(letter, "has an event that the group will deliver again anyway: let a worker pull it")
    }

    /// Opens the finished event of a dead letter again, unless too many events are open.
    fn retry_finished(&mut self, letter: &DeadLetter<'_>) -> Result<(), GroupError> {
        if self.dispatcher.open_events() >= self.options.max_pending as usize + MAX_RETRIED_EVENTS {
            let reason = "must wait, because the group has too many retries: let workers finish them";
            return refuse_retry(letter, reason);
        }
        let key = letter.event.key().map(|key| self.hasher.hash_one(key));
        let state = State { retry_of: Some(letter.number as u32), ..State::default() };
        self.dispatcher.add(letter.event.sequence, key, state);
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
        // The dispatcher counts its own skipped events, but doesn't know those in `unresolved`.
        let skipped = self.unresolved.drain(..).filter(|(sequence, _)| *sequence < to).count();
        self.dispatcher.counts.skipped += skipped as u64;
        self.dispatcher.rewind(to);
        let is_rerun = true;
        self.run = Run::new(is_rerun);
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
        // Leave room for at least one more event, but keep memory reserved only for the open ones.
        self.room = (open + 1).next_multiple_of(RESERVATION_STEP_EVENTS);
        self.memory.resize(open * OPEN_EVENT_BYTES);
    }

    /// Encodes the state for a save: only its changes if possible, and otherwise all of it. If the result
    /// isn't written, the caller must clear [`Dispatcher::changes`].
    pub(super) fn encode(&mut self) -> Save {
        let now = self.now();
        let time = SystemTime::now();
        let head = self.head();
        // All saves of changes together may write at most as many bytes as the last whole state had.
        if let Some(changes) = self.encode_changes(&head, now, time)
            && changes.len() <= self.change_bytes_left
        {
            self.change_bytes_left -= changes.len();
            return Save::Changes(changes);
        }
        let unresolved_oldest_first = self.unresolved.iter().rev().copied();
        let open = self.dispatcher.states().chain(unresolved_oldest_first);
        let whole = stored::encode(&head, open, now, time);
        self.reset_changes(&whole);
        Save::Whole(whole)
    }

    fn head(&self) -> Head {
        Head {
            options: self.options.clone(),
            counts: self.dispatcher.counts,
            run: self.run,
            sealed: self.sealed.clone(),
            frontier: self.dispatcher.frontier,
        }
    }

    /// Forgets the tracked changes, because the encoded `whole` state includes them. A large state becomes
    /// the new base, so that later saves can write only what has changed since.
    fn reset_changes(&mut self, whole: &[u8]) {
        self.dispatcher.changes = None;
        let dispatcher_has_all_events = self.unresolved.is_empty();
        if whole.len() > MAX_SMALL_STATE_BYTES && dispatcher_has_all_events {
            self.base_hash = stored::hash(whole);
            self.change_bytes_left = whole.len();
            self.dispatcher.track_changes();
        }
    }

    /// Encodes the changes since the base, which is the state that was last saved whole. Returns `None` if
    /// the whole state must be saved instead.
    fn encode_changes(&self, head: &Head, now: Millis, time: SystemTime) -> Option<Vec<u8>> {
        let changes = self.dispatcher.changes.as_ref()?;
        // Once all events of the base are finished, the base only holds back retention, so it is replaced.
        let base_frontier = changes.frontier;
        let is_base_finished = self.dispatcher.position() >= base_frontier;
        if is_base_finished || self.core.notes.saves_whole_groups() {
            return None;
        }
        let new_entries = stored::encode(head, self.dispatcher.changed_states(changes), now, time);
        Some(stored::encode_changes(self.base_hash, &changes.sequences, &new_entries))
    }
}
