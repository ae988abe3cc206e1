//! Decides which event goes to which worker. This module does no I/O, and reads no clock.
//!
//! The dispatcher lists the *open* events: those that the group has read from the stream, but hasn't
//! finished. Every other event below the frontier is finished. The dispatcher keeps two invariants:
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
    FIRST_BACKOFF_MILLIS
        .saturating_mul(4_u64.saturating_pow(failures.saturating_sub(1)))
        .min(MAX_BACKOFF_MILLIS)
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
    /// The number of leased events, and their lease.
    leased: usize,
    holder: u64,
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

    /// Adds an event to the open events, which the group has read but not finished. `key` is the hash of the
    /// event's key. A retried event is queued before the later events of its key, and can be delivered once
    /// no worker has that key.
    pub(super) fn add(&mut self, sequence: Sequence, key: Option<u64>, state: State) {
        let replaced = self.open.insert(sequence, Entry { key, state });
        assert!(replaced.is_none(), "event {sequence} is open already");
        if let Some(key) = key {
            let queue = &mut self.keys.entry(key).or_default().queue;
            // Only a key's first event may be in `ready`.
            if let Some(overtaken) = queue.front().filter(|first| sequence < **first) {
                self.ready.remove(overtaken);
            }
            let is_last = queue.back().is_none_or(|last| *last < sequence);
            let place = if is_last { queue.len() } else { queue.partition_point(|it| *it < sequence) };
            queue.insert(place, sequence);
        }
        self.update_indexes(sequence, key, Phase::Waiting, Some(state.phase));
    }

    /// Changes the state of an open event, or finishes the event.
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
        if let Some(count) = self.tally.of(old) {
            *count -= 1;
        }
        if let Some(count) = new.and_then(|new| self.tally.of(new)) {
            *count += 1;
        }
        if old.deadline() != new.and_then(Phase::deadline) {
            if let Some(until) = old.deadline() {
                self.deadlines.remove(until, |sequence| deadline_of(&self.open, sequence));
            }
            if let Some(until) = new.and_then(Phase::deadline) {
                self.deadlines.insert(until, sequence);
            }
        }
        if let Some(changes) = self.changes.as_mut().filter(|changes| sequence < changes.frontier) {
            changes.sequences.insert(sequence);
        }
        if let Some(hash) = key {
            self.update_key(sequence, hash, old, new);
        } else if new == Some(Phase::Waiting) {
            self.ready.insert(sequence);
        } else if old == Phase::Waiting {
            self.ready.remove(&sequence);
        }
    }

    /// Updates the key with this hash after one of its events has changed its phase, and removes a key
    /// without open events. Afterwards, the key's first event is in `ready` if it waits and the key is free.
    #[inline(always)]
    fn update_key(&mut self, sequence: Sequence, hash: u64, old: Phase, new: Option<Phase>) {
        let key = self.keys.get_mut(&hash).expect("the key has an open event");
        if key.leased == 0 {
            self.ready.remove(&key.queue[0]);
        }
        key.leased -= usize::from(matches!(old, Phase::Leased { .. }));
        match new {
            Some(Phase::Leased { lease, .. }) => {
                key.leased += 1;
                key.holder = lease;
            }
            Some(_) => {}
            None => _ = key.queue.remove(key.queue.partition_point(|open| *open < sequence)),
        }
        let Some(&first) = key.queue.front() else {
            self.keys.remove(&hash);
            return;
        };
        if key.leased == 0 && self.open[&first].state.phase == Phase::Waiting {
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

    /// Returns the next event of a key, if it is waiting and this lease holds all earlier events of that key.
    pub(super) fn follower(&self, hash: u64, lease: u64) -> Option<Sequence> {
        let key = self.keys.get(&hash).filter(|key| key.leased > 0 && key.holder == lease)?;
        let previous = key.queue[key.leased - 1];
        let next = *key.queue.get(key.leased)?;
        let mut entries = self.open.range(previous..);
        let (_, previous_entry) = entries.next()?;
        // If the key's first `leased` events aren't the leased ones, an earlier event is still waiting.
        if !matches!(previous_entry.state.phase, Phase::Leased { .. }) {
            return None;
        }
        // Most keys' events are neighbours, so one search finds both.
        let next_entry = match entries.next() {
            Some((sequence, entry)) if *sequence == next => entry,
            _ => &self.open[&next],
        };
        (next_entry.state.phase == Phase::Waiting).then_some(next)
    }

    /// Undoes [`lease`](Self::lease) for an event that no worker has received, if the event still has the
    /// lease `own`. The event then waits for another pull. It is finished instead if the pull's filter has
    /// skipped it (`is_filtered`), or if an earlier worker has acknowledged it meanwhile.
    pub(super) fn take_back(&mut self, sequence: Sequence, own: u64, is_filtered: bool) {
        let Some(state) = self.state(sequence) else { return };
        let Phase::Leased { lease, is_acked, .. } = state.phase else { return };
        if lease == own {
            self.counts.redeliveries -= u64::from(state.deliveries > 1);
            self.counts.filtered += u64::from(is_filtered && !is_acked);
            let waiting = State { phase: Phase::Waiting, deliveries: state.deliveries - 1, ..state };
            self.set(sequence, if is_filtered || is_acked { None } else { Some(waiting) });
        }
    }

    /// Whether this event has no key and isn't a retry, and the dispatcher knows of no delivery.
    pub(super) fn is_new_without_key(&self, sequence: Sequence) -> bool {
        self.open.get(&sequence).is_some_and(|Entry { key, state }| {
            key.is_none() && state.deliveries == 0 && state.retry_of.is_none()
        })
    }

    /// Moves the events without keys in this range from one lease to another.
    pub(super) fn replace_lease(&mut self, events: Range<Sequence>, old: u64, new: u64) {
        for (sequence, entry) in self.open.range_mut(events).filter(|(_, entry)| entry.key.is_none()) {
            // No index has the lease of such an event, so this needn't go through `set`.
            if let Phase::Leased { lease, .. } = &mut entry.state.phase
                && *lease == old
            {
                *lease = new;
                if let Some(changes) = self.changes.as_mut().filter(|changes| *sequence < changes.frontier) {
                    changes.sequences.insert(*sequence);
                }
            }
        }
    }

    /// Applies a worker's report, and returns whether it was accepted. `own` is that worker's lease. Without
    /// a lease, the report is assumed to come from the worker that has the event.
    pub(super) fn report(&mut self, sequence: Sequence, own: Option<u64>, report: Report<'_>) -> bool {
        let Some(&Entry { key, state }) = self.open.get(&sequence) else { return false };
        if state.deliveries == 0 || state.phase == Phase::Failed {
            return false;
        }
        let Phase::Leased { lease, until, is_acked } = state.phase else {
            // The lease has ended, but no other worker has the event, so a final verdict still counts.
            match report {
                Report::Ack => self.acknowledge(sequence),
                Report::Reject { reason } => self.give_up(sequence, state, reason.to_owned()),
                Report::Extend { .. } | Report::Nack { .. } => return false,
            }
            return true;
        };
        let leased =
            |until, is_acked| Some(State { phase: Phase::Leased { lease, until, is_acked }, ..state });
        let is_with_other_worker = own.is_some_and(|own| own != lease);
        if is_with_other_worker {
            // Only a late ack counts, and only once. The other worker keeps the event's key.
            match report {
                Report::Ack if key.is_none() => self.acknowledge(sequence),
                Report::Ack if !is_acked => {
                    self.counts.acknowledged += 1;
                    self.set(sequence, leased(until, true));
                }
                _ => return false,
            }
            return true;
        }
        match report {
            Report::Extend { until } => self.set(sequence, leased(until, is_acked)),
            // An earlier worker's late ack has already counted, so this report only frees the key.
            _ if is_acked => self.set(sequence, None),
            Report::Ack => self.acknowledge(sequence),
            Report::Nack { now, delay, reason } => self.fail(sequence, state, now, delay, reason),
            Report::Reject { reason } => self.give_up(sequence, state, reason.to_owned()),
        }
        true
    }

    fn acknowledge(&mut self, sequence: Sequence) {
        self.counts.acknowledged += 1;
        self.set(sequence, None);
    }

    /// Handles a failed attempt: the event waits for another one, or becomes a dead letter after its last.
    /// The attempt counts only if no earlier event with the same key is open.
    fn fail(&mut self, sequence: Sequence, state: State, now: Millis, delay: Option<Millis>, reason: &str) {
        let is_counted = self.open[&sequence].key.is_none_or(|key| self.keys[&key].queue[0] == sequence);
        let failures = state.failures.saturating_add(u32::from(is_counted));
        if is_counted && failures >= self.attempts {
            let reason = format!("attempt {failures} of {failures} failed: {reason}");
            return self.give_up(sequence, state, reason);
        }
        let phase = match delay.unwrap_or(backoff(failures)) {
            0 => Phase::Waiting,
            delay => Phase::Delayed { until: now + delay },
        };
        self.set(sequence, Some(State { phase, failures, ..state }));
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
            let phase = Phase::Delayed { until: now + backoff(state.deliveries) };
            self.set(sequence, Some(State { phase, ..state }));
        }
    }

    /// Records that an open event is also the retry of this dead letter.
    pub(super) fn mark_retry(&mut self, sequence: Sequence, letter: u32) {
        self.set(sequence, Some(State { retry_of: Some(letter), ..self.open[&sequence].state }));
    }

    /// Ends the leases and delays whose time is up. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Millis) -> bool {
        let due = self.deadlines.due(now, |sequence| deadline_of(&self.open, sequence));
        for &sequence in &due {
            let state = self.open[&sequence].state;
            match state.phase {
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

    /// Finishes all events below `first`, which the stream no longer has.
    pub(super) fn forget_before(&mut self, first: Sequence) {
        self.failed.retain(|(sequence, _)| *sequence >= first);
        while let Some(sequence) = self.open.keys().next().copied().filter(|sequence| *sequence < first) {
            self.counts.expired += 1;
            self.set(sequence, None);
        }
        self.counts.expired += (first - self.frontier).max(0).unsigned_abs();
        self.frontier = self.frontier.max(first);
    }

    /// Drops all open events and their leases, and continues reading at `to`. The unfinished events below
    /// `to` count as skipped.
    pub(super) fn rewind(&mut self, to: Sequence) {
        let passed = self.open.range(..to).count() as u64 + (to - self.frontier).max(0).unsigned_abs();
        *self = Self::new(
            to,
            GroupCounts { skipped: self.counts.skipped + passed, ..self.counts },
            self.attempts,
        );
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
