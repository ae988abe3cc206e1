//! Decides which event goes to which worker. This module does no I/O, and reads no clock.
//!
//! It keeps two invariants:
//!
//! - All leased events with the same key belong to one lease.
//! - Among events with the same key, an event is leased only together with all earlier open events.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::Range;

use disruptor_runtime::Sequence;

use super::GroupCounts;
use super::deadlines::Deadlines;
pub(super) use super::deadlines::Millis;

/// An event that is returned without a delay waits this long after its first failure, and four times as long
/// after each further failure. The default of five attempts then outlasts an outage of 85 seconds.
const FIRST_BACKOFF_MILLIS: Millis = 1_000;
const MAX_BACKOFF_MILLIS: Millis = 300_000;

fn backoff(failures: u32) -> Millis {
    let factor = 4_u64.saturating_pow(failures.saturating_sub(1));
    FIRST_BACKOFF_MILLIS.saturating_mul(factor).min(MAX_BACKOFF_MILLIS)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    /// The event can be delivered as soon as its key is free.
    #[default]
    Waiting,
    /// A worker has returned the event with a delay.
    Delayed { until: Millis },
    /// A worker has the event. With `is_acked_late`, a previous worker has acknowledged it after its own
    /// lease had ended, and that ack is counted. The event stays open only to keep its key with the current
    /// worker, which may still be handling it.
    Leased { lease: u64, until: Millis, is_acked_late: bool },
    /// The event's dead letter hasn't been written yet.
    Failed,
}

impl Phase {
    fn deadline(self) -> Option<Millis> {
        match self {
            Self::Leased { until, .. } | Self::Delayed { until } => Some(until),
            Self::Waiting | Self::Failed => None,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) phase: Phase,
    pub(super) deliveries: u32,
    /// Failed attempts. An event isn't charged for an attempt while an earlier event with its key is open,
    /// because a worker that keeps the order couldn't have handled the later event.
    pub(super) failures: u32,
    /// The number of the dead letter whose retry has opened the event again.
    pub(super) retry_of: Option<u32>,
}

#[derive(Debug)]
struct Entry {
    /// The hash of the event's key. Two keys with the same hash only lose concurrency.
    key: Option<u64>,
    state: State,
}

/// Passes on the hash of a key, which already comes from a randomly seeded hasher.
#[derive(Default)]
struct AlreadyHashed(u64);

impl Hasher for AlreadyHashed {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("only a `u64` is hashed")
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
}

/// The open events of a key.
#[derive(Debug, Default)]
struct Key {
    queue: VecDeque<Sequence>,
    leased_count: usize,
    /// The lease of the leased events. It means nothing while `leased_count` is 0.
    lease: u64,
}

impl Key {
    /// Whether no worker has an event of this key.
    #[inline(always)]
    fn is_free(&self) -> bool {
        self.leased_count == 0
    }

    /// Inserts an event into the queue, which stays sorted.
    #[inline]
    fn enqueue(&mut self, sequence: Sequence) {
        let place = match self.queue.back() {
            Some(&last) if sequence <= last => self.queue.partition_point(|queued| *queued < sequence),
            // A newly read event goes to the end, so it needs no search.
            _ => self.queue.len(),
        };
        self.queue.insert(place, sequence);
    }

    /// Records that one of the key's events has changed its phase, or is finished if `new` is `None`.
    #[inline(always)]
    fn update(&mut self, sequence: Sequence, old: Phase, new: Option<Phase>) {
        if matches!(old, Phase::Leased { .. }) {
            self.leased_count -= 1;
        }
        if let Some(Phase::Leased { lease, .. }) = new {
            self.leased_count += 1;
            self.lease = lease;
        }
        if new.is_none() {
            let place = self.queue.partition_point(|open| *open < sequence);
            self.queue.remove(place);
        }
    }
}

/// An event that was given to a worker.
pub(super) struct Delivery {
    /// The number of this delivery, which starts at 1.
    pub(super) attempt: u32,
    /// The hash of the event's key.
    pub(super) key: Option<u64>,
}

/// What a worker reports about an event: it is handled (ack), must be tried again later (nack), becomes a
/// dead letter (reject), or needs more time.
#[derive(Clone, Copy, Debug)]
pub(super) enum Report<'a> {
    Ack,
    Extend {
        until: Millis,
    },
    /// Without a `delay`, the event waits for the [`backoff`].
    Nack {
        now: Millis,
        delay: Option<Millis>,
        reason: &'a str,
    },
    Reject {
        reason: &'a str,
    },
}

/// Holds the open events: those that the group has read, but hasn't finished. Every other event below the
/// frontier is finished.
#[derive(Debug, Default)]
pub(super) struct Dispatcher {
    /// The first event that the group hasn't read.
    pub(super) frontier: Sequence,
    pub(super) counts: GroupCounts,
    /// The number of failures after which an event becomes a dead letter.
    pub(super) attempts: u32,
    /// The events in the phase [`Phase::Failed`], with the reasons.
    pub(super) failed: Vec<(Sequence, String)>,
    open: BTreeMap<Sequence, Entry>,
    keys: HashMap<u64, Key, BuildHasherDefault<AlreadyHashed>>,
    /// The waiting events that have no key, and the first event of each free key.
    ready: BTreeSet<Sequence>,
    tally: Tally,
    /// When each lease and each delay ends.
    deadlines: Deadlines,
    /// What has changed since [`track_changes`](Self::track_changes). A rewind ends the tracking.
    pub(super) changes: Option<Changes>,
}

/// The difference between the dispatcher and an earlier state.
#[derive(Debug)]
pub(super) struct Changes {
    /// The frontier of the earlier state.
    pub(super) base_frontier: Sequence,
    /// The events below that frontier which were opened, changed or finished since.
    pub(super) sequences: BTreeSet<Sequence>,
}

impl Changes {
    #[inline(always)]
    fn record(&mut self, sequence: Sequence) {
        // The events from `base_frontier` on were still unread when the recording began. They need no record,
        // because `changed_states` returns every unfinished one anyway.
        if sequence < self.base_frontier {
            self.sequences.insert(sequence);
        }
    }
}

/// The number of open events in some of the phases.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) leased: u64,
    pub(super) acked_late: u64,
    pub(super) delayed: u64,
}

impl Tally {
    /// Returns the counter for this phase, or `None` if the phase isn't counted.
    fn counter_for(&mut self, phase: Phase) -> Option<&mut u64> {
        match phase {
            Phase::Leased { is_acked_late: false, .. } => Some(&mut self.leased),
            Phase::Leased { is_acked_late: true, .. } => Some(&mut self.acked_late),
            Phase::Delayed { .. } => Some(&mut self.delayed),
            Phase::Waiting | Phase::Failed => None,
        }
    }

    #[inline(always)]
    fn update(&mut self, old: Phase, new: Option<Phase>) {
        if let Some(count) = self.counter_for(old) {
            *count -= 1;
        }
        if let Some(count) = new.and_then(|new| self.counter_for(new)) {
            *count += 1;
        }
    }
}

fn deadline_of(open: &BTreeMap<Sequence, Entry>, sequence: Sequence) -> Option<Millis> {
    open.get(&sequence)?.state.phase.deadline()
}

impl Dispatcher {
    pub(super) fn new(frontier: Sequence, counts: GroupCounts, attempts: u32) -> Self {
        Self { frontier, counts, attempts, ..Self::default() }
    }

    /// Returns the sequence below which every event is finished.
    pub(super) fn position(&self) -> Sequence {
        self.open.keys().next().copied().unwrap_or(self.frontier)
    }

    pub(super) fn open_events(&self) -> usize {
        self.open.len()
    }

    pub(super) fn tally(&self) -> Tally {
        self.tally
    }

    /// Returns when the next lease or delay ends.
    pub(super) fn next_due(&self) -> Option<Millis> {
        self.deadlines.first()
    }

    /// Returns the oldest event that any worker may get.
    pub(super) fn first_ready(&self) -> Option<Sequence> {
        self.ready.first().copied()
    }

    pub(super) fn states(&self) -> impl Iterator<Item = (Sequence, State)> {
        self.open.iter().map(|(sequence, entry)| (*sequence, entry.state))
    }

    pub(super) fn state(&self, sequence: Sequence) -> Option<State> {
        self.open.get(&sequence).map(|entry| entry.state)
    }

    /// Begins to record which events change from now on, so that a save can write only those.
    pub(super) fn track_changes(&mut self) {
        self.changes = Some(Changes { base_frontier: self.frontier, sequences: BTreeSet::new() });
    }

    /// Returns the open events that were read or changed since `track_changes` began to record `changes`.
    pub(super) fn changed_states(&self, changes: &Changes) -> impl Iterator<Item = (Sequence, State)> {
        let changed_and_still_open =
            changes.sequences.iter().filter_map(|&sequence| Some((sequence, self.state(sequence)?)));
        let newly_read =
            self.open.range(changes.base_frontier..).map(|(sequence, entry)| (*sequence, entry.state));
        changed_and_still_open.chain(newly_read)
    }

    pub(super) fn add(&mut self, sequence: Sequence, key: Option<u64>, state: State) {
        let replaced = self.open.insert(sequence, Entry { key, state });
        assert!(replaced.is_none(), "event {sequence} is open already");
        if let Some(hash) = key {
            let key = self.keys.entry(hash).or_default();
            if let Some(&first) = key.queue.front()
                && sequence < first
            {
                // A retried event goes before `first`. Only a key's first event may be ready for delivery, so
                // `first` must leave `ready`.
                self.ready.remove(&first);
            }
            key.enqueue(sequence);
        }
        // A new event has no old phase. Use `Waiting`, because it has no count, deadline or lease to undo.
        let old_phase = Phase::Waiting;
        self.update_indexes(sequence, key, old_phase, Some(state.phase));
    }

    fn set_state(&mut self, sequence: Sequence, new: State) {
        let entry = self.open.get_mut(&sequence).expect("the event is open");
        let (key, old_phase) = (entry.key, entry.state.phase);
        entry.state = new;
        self.update_indexes(sequence, key, old_phase, Some(new.phase));
    }

    /// Removes an event from the open events.
    fn finish(&mut self, sequence: Sequence) {
        let Entry { key, state } = self.open.remove(&sequence).expect("the event is open");
        self.update_indexes(sequence, key, state.phase, None);
    }

    /// Updates everything that depends on an event's phase, after the phase has changed from `old` to `new`.
    /// `new` is `None` if the event is finished. Every change of a phase in `open` ends with this method.
    #[inline(always)]
    fn update_indexes(&mut self, sequence: Sequence, key: Option<u64>, old: Phase, new: Option<Phase>) {
        self.tally.update(old, new);
        let (old_deadline, new_deadline) = (old.deadline(), new.and_then(Phase::deadline));
        if old_deadline != new_deadline {
            if let Some(until) = old_deadline {
                self.deadlines.decrement(until, |listed| deadline_of(&self.open, listed));
            }
            if let Some(until) = new_deadline {
                self.deadlines.insert(until, sequence);
            }
        }
        if let Some(changes) = &mut self.changes {
            changes.record(sequence);
        }
        if let Some(hash) = key {
            self.update_key(sequence, hash, old, new);
        } else if new == Some(Phase::Waiting) {
            // An event without a key is ready for delivery whenever it is waiting.
            self.ready.insert(sequence);
        } else if old == Phase::Waiting {
            self.ready.remove(&sequence);
        }
    }

    /// Updates `keys` and `ready` after an event with a key has changed its phase.
    #[inline(always)]
    fn update_key(&mut self, sequence: Sequence, hash: u64, old: Phase, new: Option<Phase>) {
        let key = self.keys.get_mut(&hash).expect("the key has an open event");
        // Only a free key has its first event in `ready`. Take that event out, and decide again after the
        // update.
        if key.is_free() {
            self.ready.remove(&key.queue[0]);
        }
        key.update(sequence, old, new);
        let Some(&first) = key.queue.front() else {
            self.keys.remove(&hash);
            return;
        };
        if key.is_free() && self.open[&first].state.phase == Phase::Waiting {
            self.ready.insert(first);
        }
    }

    pub(super) fn lease(&mut self, sequence: Sequence, lease: u64, until: Millis) -> Delivery {
        let Entry { key, state } = self.open.get_mut(&sequence).expect("the event is open");
        let key = *key;
        let old_phase = state.phase;
        let deliveries = state.deliveries.saturating_add(1);
        if deliveries > 1 {
            self.counts.redeliveries += 1;
        }
        let phase = Phase::Leased { lease, until, is_acked_late: false };
        *state = State { phase, deliveries, ..*state };
        self.update_indexes(sequence, key, old_phase, Some(phase));
        Delivery { attempt: deliveries, key }
    }

    /// Returns the next event of a key, if `lease` holds the key's earlier events and may take this one too.
    /// `hash` is the hash of the key.
    pub(super) fn next_of_held_key(&self, hash: u64, lease: u64) -> Option<Sequence> {
        let key = self.keys.get(&hash)?;
        if key.is_free() || key.lease != lease {
            return None;
        }
        // Normally the first `leased_count` events of the queue are the leased ones. But an event that was
        // given back or retried can stand among them, so check the phases.
        let previous = key.queue[key.leased_count - 1];
        let next = *key.queue.get(key.leased_count)?;
        match self.phases_of(previous, next)? {
            (Phase::Leased { .. }, Phase::Waiting) => Some(next),
            _ => None,
        }
    }

    /// Returns the phases of two open events. `earlier` must be below `later`.
    #[inline]
    fn phases_of(&self, earlier: Sequence, later: Sequence) -> Option<(Phase, Phase)> {
        let mut entries = self.open.range(earlier..);
        let (_, earlier_entry) = entries.next()?;
        // `later` often comes right after `earlier` in `open`, which saves a second search.
        let later_entry = match entries.next() {
            Some((sequence, entry)) if *sequence == later => entry,
            _ => &self.open[&later],
        };
        Some((earlier_entry.state.phase, later_entry.state.phase))
    }

    /// Undoes the delivery of an event that was leased under `pull_lease`, but that no worker has received.
    /// `is_filtered` means that the worker's filter has skipped the event.
    pub(super) fn take_back(&mut self, sequence: Sequence, pull_lease: u64, is_filtered: bool) {
        let Some(state) = self.state(sequence) else { return };
        let Phase::Leased { lease, is_acked_late, .. } = state.phase else { return };
        if lease != pull_lease {
            return;
        }
        // `Self::lease` counts every delivery after the first as a redelivery. Undo that.
        if state.deliveries > 1 {
            self.counts.redeliveries -= 1;
        }
        if is_acked_late {
            // An earlier worker's ack has arrived meanwhile, and is already counted.
            self.finish(sequence);
        } else if is_filtered {
            self.counts.filtered += 1;
            self.finish(sequence);
        } else {
            let deliveries = state.deliveries - 1;
            self.set_state(sequence, State { phase: Phase::Waiting, deliveries, ..state });
        }
    }

    /// Whether an event's next delivery must have a lease to itself. A batch fails as a whole if its worker
    /// crashes, so only a failure alone shows which event should become a dead letter.
    ///
    /// This counts deliveries, because the later events of a key fail without being charged.
    pub(super) fn goes_alone(&self, sequence: Sequence) -> bool {
        self.state(sequence)
            .is_some_and(|state| state.deliveries > 0 && state.deliveries >= self.attempts.saturating_sub(1))
    }

    /// Whether an unfinished event has no key, no recorded delivery, and isn't the retry of a dead letter.
    ///
    /// The group may give such an event to a worker before it has saved the delivery to disk.
    pub(super) fn is_new_without_key(&self, sequence: Sequence) -> bool {
        self.open.get(&sequence).is_some_and(|Entry { key, state }| {
            key.is_none() && state.deliveries == 0 && state.retry_of.is_none()
        })
    }

    /// Moves the events in this range from the lease `old` to the lease `new`. Events with a key stay as they
    /// are.
    pub(super) fn replace_lease(&mut self, events: Range<Sequence>, old: u64, new: u64) {
        for (&sequence, entry) in self.open.range_mut(events) {
            let Phase::Leased { lease, .. } = &mut entry.state.phase else { continue };
            if entry.key.is_some() || *lease != old {
                continue;
            }
            // No index needs an update: only `self.keys` has copies of leases, and this event has no key.
            *lease = new;
            if let Some(changes) = &mut self.changes {
                changes.record(sequence);
            }
        }
    }

    /// Applies a worker's report about an event, such as an ack, and returns whether it was accepted.
    pub(super) fn report(
        &mut self,
        sequence: Sequence,
        worker_lease: Option<u64>,
        report: Report<'_>,
    ) -> bool {
        let Some(&Entry { key, state }) = self.open.get(&sequence) else { return false };
        if state.deliveries == 0 {
            return false;
        }
        // A report that names no lease is assumed to come from the worker that has the event.
        let worker_holds = |lease| worker_lease.is_none_or(|own| own == lease);
        match (state.phase, report) {
            (Phase::Failed, _) => return false,
            // Another worker has the event by now, so only an ack counts.
            (Phase::Leased { lease, .. }, _) if !worker_holds(lease) => {
                return matches!(report, Report::Ack) && self.acknowledge_late(sequence, key, state);
            }
            (Phase::Leased { lease, is_acked_late, .. }, Report::Extend { until }) => {
                let phase = Phase::Leased { lease, until, is_acked_late };
                self.set_state(sequence, State { phase, ..state });
            }
            (Phase::Leased { is_acked_late: true, .. }, _) => self.finish(sequence),
            (Phase::Leased { .. }, Report::Nack { now, delay, reason }) => {
                self.fail(sequence, state, now, delay, reason)
            }
            // No other worker has the event, so these count even if the lease has ended.
            (_, Report::Ack) => self.acknowledge(sequence),
            (_, Report::Reject { reason }) => self.give_up(sequence, state, reason.to_owned()),
            // There is no lease left to extend or to give back.
            (_, Report::Extend { .. } | Report::Nack { .. }) => return false,
        }
        true
    }

    /// Applies an ack for an event that another worker has by now, and returns whether it was accepted.
    fn acknowledge_late(&mut self, sequence: Sequence, key: Option<u64>, state: State) -> bool {
        if key.is_none() {
            // Without a key, there is no order to keep, so the event is finished at once.
            self.acknowledge(sequence);
            return true;
        }
        // Only the first late ack counts.
        let Phase::Leased { lease, until, is_acked_late: false } = state.phase else { return false };
        self.counts.acknowledged += 1;
        // The other worker may still be handling the event. Keep it leased, so that no third worker gets a
        // later event of this key meanwhile.
        let phase = Phase::Leased { lease, until, is_acked_late: true };
        self.set_state(sequence, State { phase, ..state });
        true
    }

    fn acknowledge(&mut self, sequence: Sequence) {
        self.counts.acknowledged += 1;
        self.finish(sequence);
    }

    /// Handles a failed attempt. After its last attempt, the event becomes a dead letter. Otherwise it can be
    /// delivered again after `delay`, or after its backoff if `delay` is `None`.
    fn fail(&mut self, sequence: Sequence, state: State, now: Millis, delay: Option<Millis>, reason: &str) {
        let mut failures = state.failures;
        // A worker must handle the events of a key in order. So a failure doesn't count while an earlier
        // event of the key is unfinished: the worker couldn't have handled this event yet.
        if self.open[&sequence].key.is_none_or(|hash| self.keys[&hash].queue[0] == sequence) {
            failures = failures.saturating_add(1);
            if failures >= self.attempts {
                let reason = format!("attempt {failures} of {failures} failed: {reason}");
                return self.give_up(sequence, state, reason);
            }
        }
        let delay = delay.unwrap_or(backoff(failures));
        let phase = if delay == 0 { Phase::Waiting } else { Phase::Delayed { until: now + delay } };
        self.set_state(sequence, State { phase, failures, ..state });
    }

    /// Marks an event as failed for good. The event stays open until its dead letter is written.
    fn give_up(&mut self, sequence: Sequence, state: State, reason: String) {
        self.set_state(sequence, State { phase: Phase::Failed, ..state });
        self.failed.push((sequence, reason));
    }

    /// Finishes the first `count` failed events, because their dead letters are written.
    pub(super) fn finish_failed(&mut self, count: usize) {
        for (sequence, _) in self.failed.drain(..count).collect::<Vec<_>>() {
            self.counts.dead += 1;
            self.finish(sequence);
        }
    }

    /// Schedules another delivery of the `failed` events, because their dead letters can't be written.
    pub(super) fn postpone_failed(&mut self, now: Millis) {
        for (sequence, _) in std::mem::take(&mut self.failed) {
            let state = self.open[&sequence].state;
            // The backoff should grow with each postponement, and `deliveries` does. `failures` stays the
            // same, because an event's last, fatal failure isn't added to it.
            let phase = Phase::Delayed { until: now + backoff(state.deliveries) };
            self.set_state(sequence, State { phase, ..state });
        }
    }

    /// Marks an unfinished event as the retry of the dead letter with the number `letter`.
    ///
    /// Equal dead letters are stored only once. If the event fails again, `letter` goes into the new dead
    /// letter's reason, so that the two differ.
    pub(super) fn mark_retry(&mut self, sequence: Sequence, letter: u32) {
        self.set_state(sequence, State { retry_of: Some(letter), ..self.open[&sequence].state });
    }

    /// Ends the leases and delays whose time is up. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Millis) -> bool {
        let due = self.deadlines.due(now, |sequence| deadline_of(&self.open, sequence));
        for &sequence in &due {
            let state = self.open[&sequence].state;
            match state.phase {
                Phase::Leased { is_acked_late: true, .. } => self.finish(sequence),
                // The event has already waited for the whole lease, so it needs no backoff.
                Phase::Leased { .. } => {
                    let no_delay = Some(0);
                    self.fail(sequence, state, now, no_delay, "no worker acknowledged it in time");
                }
                // The event was `Delayed`, and its delay is over.
                _ => self.set_state(sequence, State { phase: Phase::Waiting, ..state }),
            }
        }
        !due.is_empty()
    }

    /// Finishes all events below `first`, because the stream no longer has them. Both the events in `open`
    /// and those that the group hasn't read yet count as expired.
    pub(super) fn forget_before(&mut self, first: Sequence) {
        self.failed.retain(|(sequence, _)| *sequence >= first);
        while let Some((&oldest, _)) = self.open.first_key_value()
            && oldest < first
        {
            self.counts.expired += 1;
            self.finish(oldest);
        }
        self.counts.expired += self.unread_below(first);
        self.frontier = self.frontier.max(first);
    }

    /// Starts afresh at the event `to`, and forgets all unfinished events and their leases.
    pub(super) fn rewind(&mut self, to: Sequence) {
        // The unfinished and the unread events below `to` count as skipped.
        let newly_skipped = self.open.range(..to).count() as u64 + self.unread_below(to);
        let counts = GroupCounts { skipped: self.counts.skipped + newly_skipped, ..self.counts };
        *self = Self::new(to, counts, self.attempts);
    }

    fn unread_below(&self, end: Sequence) -> u64 {
        (end - self.frontier).max(0).unsigned_abs()
    }

    /// Frees the memory that a burst has left unused.
    pub(super) fn shrink(&mut self) {
        self.keys.shrink_to_fit();
        self.failed.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_returned_event_waits_longer_after_each_failure() {
        let (mut dispatcher, mut now) = (Dispatcher::new(1, GroupCounts::default(), 100), 0);
        dispatcher.add(0, None, State::default());
        for seconds in [1, 4, 16, 64, 256].into_iter().chain([300; 90]) {
            dispatcher.lease(0, 7, Millis::MAX);
            assert!(dispatcher.report(0, Some(7), Report::Nack { now, delay: None, reason: "" }));
            now += seconds * 1_000;
            assert_eq!((dispatcher.expire(now - 1), dispatcher.first_ready()), (false, None));
            assert_eq!((dispatcher.expire(now), dispatcher.first_ready()), (true, Some(0)));
        }
    }
}
