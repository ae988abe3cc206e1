//! Decides which event goes to which worker. This module does no I/O, and reads no clock.
//!
//! The dispatcher lists the *open* events: those that the group has read from the stream, but hasn't
//! finished. Every other event below the frontier is finished. The dispatcher keeps two invariants:
//!
//! - All leased events with the same key belong to one lease.
//! - Among events with the same key, an event is leased only together with all earlier open events.
//!
//! The *frontier* is the first event that the group hasn't read. A *pull* is a worker's request for events,
//! and a lease is the number under which one pull holds its events. The worker answers each event with an
//! *ack* (handled), a *nack* (try again later) or a *reject* (make it a dead letter). A key is *free* while
//! none of its events is leased.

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

/// Returns the delay after this many failures. Each failure after the first makes it four times as long.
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
    /// A worker has the event. With `is_acked`, a previous worker has acknowledged the event too late. The
    /// event is then finished, but its key stays with the current worker, which may still be handling it.
    Leased { lease: u64, until: Millis, is_acked: bool },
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
    /// The number of leased events.
    leased: usize,
    /// The lease of those events. It means nothing while `leased` is 0.
    holder: u64,
}

impl Key {
    /// Whether no worker has an event of this key.
    #[inline(always)]
    fn is_free(&self) -> bool {
        self.leased == 0
    }

    /// Inserts an event into the queue, which stays sorted.
    #[inline]
    fn enqueue(&mut self, sequence: Sequence) {
        let queue = &mut self.queue;
        // A newly read event goes to the end, so it needs no search.
        let is_last = queue.back().is_none_or(|last| *last < sequence);
        let place = if is_last { queue.len() } else { queue.partition_point(|open| *open < sequence) };
        queue.insert(place, sequence);
    }

    /// Records that one of the key's events has changed its phase, or is finished if `new` is `None`.
    #[inline(always)]
    fn update(&mut self, sequence: Sequence, old: Phase, new: Option<Phase>) {
        if matches!(old, Phase::Leased { .. }) {
            self.leased -= 1;
        }
        if let Some(Phase::Leased { lease, .. }) = new {
            self.leased += 1;
            self.holder = lease;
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

/// What a worker reports about an event.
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
    pub(super) frontier: Sequence,
    /// The events below that frontier which were opened, changed or finished since.
    pub(super) sequences: BTreeSet<Sequence>,
}

impl Changes {
    /// Records that an event was opened, changed or finished.
    #[inline(always)]
    fn record(&mut self, sequence: Sequence) {
        // An event from `frontier` on was unread when the tracking began. `changed_states` returns all such
        // events that are open, so they need no record.
        if sequence < self.frontier {
            self.sequences.insert(sequence);
        }
    }
}

/// The number of open events in some of the phases.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) leased: u64,
    pub(super) acked: u64,
    pub(super) delayed: u64,
}

impl Tally {
    /// Returns the counter for this phase, or `None` if the phase isn't counted.
    fn of(&mut self, phase: Phase) -> Option<&mut u64> {
        match phase {
            Phase::Leased { is_acked: false, .. } => Some(&mut self.leased),
            Phase::Leased { is_acked: true, .. } => Some(&mut self.acked),
            Phase::Delayed { .. } => Some(&mut self.delayed),
            Phase::Waiting | Phase::Failed => None,
        }
    }

    /// Moves an event from the count of its old phase to that of its new one.
    #[inline(always)]
    fn update(&mut self, old: Phase, new: Option<Phase>) {
        if let Some(count) = self.of(old) {
            *count -= 1;
        }
        if let Some(count) = new.and_then(|new| self.of(new)) {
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

    /// Returns the state of an open event.
    pub(super) fn state(&self, sequence: Sequence) -> Option<State> {
        self.open.get(&sequence).map(|entry| entry.state)
    }

    /// Begins to record which events change from now on, so that a save can write only those.
    pub(super) fn track_changes(&mut self) {
        self.changes = Some(Changes { frontier: self.frontier, sequences: BTreeSet::new() });
    }

    /// Returns the open events that were read or changed since `track_changes` began to record `changes`.
    pub(super) fn changed_states(&self, changes: &Changes) -> impl Iterator<Item = (Sequence, State)> {
        let changed = changes.sequences.iter().filter_map(|it| Some((*it, self.state(*it)?)));
        changed.chain(self.open.range(changes.frontier..).map(|(sequence, entry)| (*sequence, entry.state)))
    }

    /// Adds an event to the open events. `key` is the hash of the event's key.
    pub(super) fn add(&mut self, sequence: Sequence, key: Option<u64>, state: State) {
        let replaced = self.open.insert(sequence, Entry { key, state });
        assert!(replaced.is_none(), "event {sequence} is open already");
        if let Some(hash) = key {
            self.add_to_key(sequence, hash);
        }
        // `Waiting` stands in for the old phase, because it has no count, deadline or lease to undo.
        self.update_indexes(sequence, key, Phase::Waiting, Some(state.phase));
    }

    /// Queues an event under the key with this hash, in the order of the sequences. The event of a retried
    /// dead letter therefore goes before the later events of its key. It can be delivered once no worker has
    /// that key.
    #[inline]
    fn add_to_key(&mut self, sequence: Sequence, hash: u64) {
        let key = self.keys.entry(hash).or_default();
        if let Some(&first) = key.queue.front()
            && sequence < first
        {
            // The new event takes the first place, and only a key's first event may be in `ready`.
            self.ready.remove(&first);
        }
        key.enqueue(sequence);
    }

    /// Changes the state of an open event, or finishes the event if `new` is `None`.
    fn set(&mut self, sequence: Sequence, new: Option<State>) {
        let (key, old_phase) = match new {
            Some(new) => {
                let entry = self.open.get_mut(&sequence).expect("the event is open");
                (entry.key, std::mem::replace(&mut entry.state, new).phase)
            }
            None => {
                let entry = self.open.remove(&sequence).expect("the event is open");
                (entry.key, entry.state.phase)
            }
        };
        self.update_indexes(sequence, key, old_phase, new.map(|state| state.phase));
    }

    /// Updates the tally, the deadlines, the tracked changes, the keys and `ready` after an event has changed
    /// its phase. `new` is `None` if the event is finished. Every change of a phase in `open` ends with this
    /// method.
    #[inline(always)]
    fn update_indexes(&mut self, sequence: Sequence, key: Option<u64>, old: Phase, new: Option<Phase>) {
        self.tally.update(old, new);
        self.update_deadline(sequence, old.deadline(), new.and_then(Phase::deadline));
        if let Some(changes) = &mut self.changes {
            changes.record(sequence);
        }
        if let Some(hash) = key {
            self.update_key(sequence, hash, old, new);
        } else if new == Some(Phase::Waiting) {
            self.ready.insert(sequence);
        } else if old == Phase::Waiting {
            self.ready.remove(&sequence);
        }
    }

    /// Moves an event from its old deadline to its new one.
    #[inline(always)]
    fn update_deadline(&mut self, sequence: Sequence, old: Option<Millis>, new: Option<Millis>) {
        if old == new {
            return;
        }
        if let Some(until) = old {
            // `remove` takes no sequence, because it only lowers the count of events with this deadline. Now
            // and then it also cleans its list of these events, and asks the closure for their present
            // deadlines.
            self.deadlines.remove(until, |sequence| deadline_of(&self.open, sequence));
        }
        if let Some(until) = new {
            self.deadlines.insert(until, sequence);
        }
    }

    /// Updates the key with this hash, and its place in `ready`, after one of its events has changed its
    /// phase or is finished.
    #[inline(always)]
    fn update_key(&mut self, sequence: Sequence, hash: u64, old: Phase, new: Option<Phase>) {
        let key = self.keys.get_mut(&hash).expect("the key has an open event");
        // A free key's first event may be in `ready`. Take it out, and decide anew after the update.
        if key.is_free() {
            self.ready.remove(&key.queue[0]);
        }
        key.update(sequence, old, new);
        let Some(&first) = key.queue.front() else {
            // The key has no open event left.
            self.keys.remove(&hash);
            return;
        };
        if key.is_free() && self.open[&first].state.phase == Phase::Waiting {
            self.ready.insert(first);
        }
    }

    /// Gives a waiting event to a worker.
    pub(super) fn lease(&mut self, sequence: Sequence, lease: u64, until: Millis) -> Delivery {
        let Entry { key, state } = self.open.get_mut(&sequence).expect("the event is open");
        let key = *key;
        let deliveries = state.deliveries.saturating_add(1);
        self.counts.redeliveries += u64::from(deliveries > 1);
        let phase = Phase::Leased { lease, until, is_acked: false };
        let old = std::mem::replace(state, State { phase, deliveries, ..*state }).phase;
        self.update_indexes(sequence, key, old, Some(phase));
        Delivery { attempt: deliveries, key }
    }

    /// Returns the event of a key that this lease may take next: the first one after those that the lease
    /// holds. Returns `None` unless that event is waiting, and the lease holds all earlier events of the key.
    pub(super) fn follower(&self, hash: u64, lease: u64) -> Option<Sequence> {
        let key = self.keys.get(&hash)?;
        if key.is_free() || key.holder != lease {
            return None;
        }
        // The leased events are normally the first `key.leased` in the queue. Then `previous` is the last
        // leased event, and `next` is the one after it. But an event that was returned or retried may stand
        // among the leased ones, so check the phases of both.
        let previous = key.queue[key.leased - 1];
        let next = *key.queue.get(key.leased)?;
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
        // Two events of a key are often adjacent in `open`. One search then finds both.
        let later_entry = match entries.next() {
            Some((sequence, entry)) if *sequence == later => entry,
            _ => &self.open[&later],
        };
        Some((earlier_entry.state.phase, later_entry.state.phase))
    }

    /// Undoes [`lease`](Self::lease) for an event that no worker has received, if the event still has the
    /// lease `own`. `is_filtered` means that the pull's filter has skipped the event.
    pub(super) fn take_back(&mut self, sequence: Sequence, own: u64, is_filtered: bool) {
        let Some(state) = self.state(sequence) else { return };
        let Phase::Leased { lease, is_acked, .. } = state.phase else { return };
        if lease != own {
            return;
        }
        // `Self::lease` counts every delivery after the first as a redelivery. Undo that.
        if state.deliveries > 1 {
            self.counts.redeliveries -= 1;
        }
        if is_acked {
            // An earlier worker has acknowledged the event meanwhile, so it is finished and already counted.
            self.set(sequence, None);
        } else if is_filtered {
            // No worker is to get the event, so it is finished.
            self.counts.filtered += 1;
            self.set(sequence, None);
        } else {
            // The event waits for another pull.
            let deliveries = state.deliveries - 1;
            self.set(sequence, Some(State { phase: Phase::Waiting, deliveries, ..state }));
        }
    }

    /// Whether this event is open, has no key, isn't the retry of a dead letter, and has no recorded
    /// delivery. A pull may deliver such events before the group has saved their lease.
    pub(super) fn is_new_without_key(&self, sequence: Sequence) -> bool {
        self.open.get(&sequence).is_some_and(|Entry { key, state }| {
            key.is_none() && state.deliveries == 0 && state.retry_of.is_none()
        })
    }

    /// Moves events from the lease `old` to the lease `new`: those in this range that have no key.
    ///
    /// `lease_range` in `shared.rs` uses this to switch a pull to a lease whose number encodes the range.
    /// That number proves the delivery, even if a crash makes the group forget it.
    pub(super) fn replace_lease(&mut self, events: Range<Sequence>, old: u64, new: u64) {
        for (&sequence, entry) in self.open.range_mut(events) {
            let Phase::Leased { lease, .. } = &mut entry.state.phase else { continue };
            if entry.key.is_some() || *lease != old {
                continue;
            }
            // Change the lease in place, without `set`. Of the indexes that `set` updates, only `keys` stores
            // leases, and this event has no key.
            *lease = new;
            if let Some(changes) = &mut self.changes {
                changes.record(sequence);
            }
        }
    }

    /// Applies a worker's report, and returns whether it was accepted. `own` is that worker's lease. Without
    /// a lease, the report is assumed to come from the worker that has the event.
    pub(super) fn report(&mut self, sequence: Sequence, own: Option<u64>, report: Report<'_>) -> bool {
        let Some(&Entry { key, state }) = self.open.get(&sequence) else { return false };
        let was_delivered = state.deliveries > 0;
        if !was_delivered {
            return false;
        }
        match state.phase {
            Phase::Leased { lease, is_acked, .. } if own.is_none_or(|own| own == lease) => {
                self.report_within_lease(sequence, state, lease, is_acked, report);
                true
            }
            // Another worker has the event by now, so only an ack counts.
            Phase::Leased { .. } => match report {
                Report::Ack => self.acknowledge_late(sequence, key, state),
                Report::Extend { .. } | Report::Nack { .. } | Report::Reject { .. } => false,
            },
            Phase::Waiting | Phase::Delayed { .. } => self.report_after_lease(sequence, state, report),
            Phase::Failed => false,
        }
    }

    /// Applies the report of the worker that has the event. `lease` and `is_acked` come from `state`'s phase.
    #[inline]
    fn report_within_lease(
        &mut self,
        sequence: Sequence,
        state: State,
        lease: u64,
        is_acked: bool,
        report: Report<'_>,
    ) {
        match report {
            Report::Extend { until } => {
                let phase = Phase::Leased { lease, until, is_acked };
                self.set(sequence, Some(State { phase, ..state }));
            }
            // An earlier worker's late ack has already counted, so any other report only frees the key.
            _ if is_acked => self.set(sequence, None),
            Report::Ack => self.acknowledge(sequence),
            Report::Nack { now, delay, reason } => self.fail(sequence, state, now, delay, reason),
            Report::Reject { reason } => self.give_up(sequence, state, reason.to_owned()),
        }
    }

    /// Applies an ack for an event that another worker has by now, and returns whether it was accepted.
    fn acknowledge_late(&mut self, sequence: Sequence, key: Option<u64>, state: State) -> bool {
        if key.is_none() {
            // Without a key, there is no order to keep, so the event is finished at once.
            self.acknowledge(sequence);
            return true;
        }
        // Only the first late ack counts.
        let Phase::Leased { lease, until, is_acked: false } = state.phase else { return false };
        self.counts.acknowledged += 1;
        // The other worker may still be handling the event. Keep it leased, so that no third worker gets a
        // later event of this key meanwhile.
        let phase = Phase::Leased { lease, until, is_acked: true };
        self.set(sequence, Some(State { phase, ..state }));
        true
    }

    /// Applies a report about an event whose lease has ended, and returns whether it was accepted. No other
    /// worker has the event, so an ack or a reject still counts. There is no lease left to extend or to give
    /// back with a nack.
    fn report_after_lease(&mut self, sequence: Sequence, state: State, report: Report<'_>) -> bool {
        match report {
            Report::Ack => self.acknowledge(sequence),
            Report::Reject { reason } => self.give_up(sequence, state, reason.to_owned()),
            Report::Extend { .. } | Report::Nack { .. } => return false,
        }
        true
    }

    fn acknowledge(&mut self, sequence: Sequence) {
        self.counts.acknowledged += 1;
        self.set(sequence, None);
    }

    /// Handles a failed attempt: the event waits for another one, or becomes a dead letter after its last.
    fn fail(&mut self, sequence: Sequence, state: State, now: Millis, delay: Option<Millis>, reason: &str) {
        let mut failures = state.failures;
        // The attempt doesn't count if the worker had to handle an earlier event of the same key first.
        if !self.is_behind_another(sequence) {
            failures = failures.saturating_add(1);
            if failures >= self.attempts {
                let reason = format!("attempt {failures} of {failures} failed: {reason}");
                return self.give_up(sequence, state, reason);
            }
        }
        let delay = delay.unwrap_or(backoff(failures));
        let phase = if delay == 0 { Phase::Waiting } else { Phase::Delayed { until: now + delay } };
        self.set(sequence, Some(State { phase, failures, ..state }));
    }

    /// Whether an earlier event with the same key is open.
    fn is_behind_another(&self, sequence: Sequence) -> bool {
        let Some(hash) = self.open[&sequence].key else { return false };
        self.keys[&hash].queue[0] != sequence
    }

    /// Marks an event as failed for good. The event stays open until its dead letter is written.
    fn give_up(&mut self, sequence: Sequence, state: State, reason: String) {
        self.set(sequence, Some(State { phase: Phase::Failed, ..state }));
        self.failed.push((sequence, reason));
    }

    /// Finishes the first `count` failed events, because their dead letters are written.
    pub(super) fn finish_failed(&mut self, count: usize) {
        for (sequence, _) in self.failed.drain(..count).collect::<Vec<_>>() {
            self.counts.dead += 1;
            self.set(sequence, None);
        }
    }

    /// Gives the failed events another attempt later, because their dead letters can't be written.
    pub(super) fn postpone_failed(&mut self, now: Millis) {
        for (sequence, _) in std::mem::take(&mut self.failed) {
            let state = self.open[&sequence].state;
            // Base the delay on `deliveries`, so that it grows each time. `failures` wouldn't grow, because
            // `give_up` doesn't add the last failure to it.
            let phase = Phase::Delayed { until: now + backoff(state.deliveries) };
            self.set(sequence, Some(State { phase, ..state }));
        }
    }

    /// Records that a dead letter was retried while its event was still open. If the event fails again, it
    /// then gets a new dead letter.
    pub(super) fn mark_retry(&mut self, sequence: Sequence, letter: u32) {
        self.set(sequence, Some(State { retry_of: Some(letter), ..self.open[&sequence].state }));
    }

    /// Ends the leases and delays whose time is up. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Millis) -> bool {
        // `deadlines` may still list events whose deadline has changed. The closure lets it skip those.
        let due = self.deadlines.due(now, |sequence| deadline_of(&self.open, sequence));
        for &sequence in &due {
            let state = self.open[&sequence].state;
            match state.phase {
                // A late ack has already counted. The event stayed leased only to hold its key.
                Phase::Leased { is_acked: true, .. } => self.set(sequence, None),
                // The event has already waited for the whole lease, so it needs no backoff.
                Phase::Leased { .. } => {
                    self.fail(sequence, state, now, Some(0), "no worker acknowledged it in time");
                }
                _ => self.set(sequence, Some(State { phase: Phase::Waiting, ..state })),
            }
        }
        !due.is_empty()
    }

    /// Finishes all events below `first`, which the stream no longer has. They count as expired, whether they
    /// were open or unread.
    pub(super) fn forget_before(&mut self, first: Sequence) {
        self.failed.retain(|(sequence, _)| *sequence >= first);
        while let Some(sequence) = self.open.keys().next().copied().filter(|sequence| *sequence < first) {
            self.counts.expired += 1;
            self.set(sequence, None);
        }
        self.counts.expired += self.unread_below(first);
        self.frontier = self.frontier.max(first);
    }

    /// Drops all open events and their leases, and continues reading at `to`. The unfinished events below
    /// `to` count as skipped.
    pub(super) fn rewind(&mut self, to: Sequence) {
        let unfinished = self.open.range(..to).count() as u64 + self.unread_below(to);
        let counts = GroupCounts { skipped: self.counts.skipped + unfinished, ..self.counts };
        *self = Self::new(to, counts, self.attempts);
    }

    /// Returns how many events below `end` the group hasn't read.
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
