//! Decides which event goes to which worker. This module does no I/O, and reads no clock.
//!
//! The ledger lists the *open* events: those that the group has read from the stream, but hasn't finished.
//! Every other event below the frontier is finished. The ledger keeps two invariants:
//!
//! - All leased events with the same key belong to one lease.
//! - Among events with the same key, an event is leased only together with all earlier open events.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use disruptor_runtime::Sequence;

use super::GroupCounts;

/// Milliseconds since the group was loaded.
pub(super) type Millis = u64;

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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) phase: Phase,
    pub(super) deliveries: u32,
    /// Failed attempts. An event isn't charged for an attempt while an earlier event with its key is open,
    /// because a worker that keeps the order couldn't have handled the later event.
    pub(super) failures: u32,
}

#[derive(Debug)]
struct Entry {
    /// The hash of the event's key. Two keys with the same hash only lose concurrency.
    key: Option<u64>,
    state: State,
}

/// The open events of a key.
#[derive(Debug, Default)]
struct Key {
    queue: VecDeque<Sequence>,
    /// The number of leased events, and their lease.
    leased: usize,
    holder: u64,
}

/// What a worker reports about an event.
#[derive(Clone, Copy, Debug)]
pub(super) enum Report<'a> {
    Ack,
    Extend { until: Millis },
    Nack { until: Option<Millis>, reason: &'a str },
    Reject { reason: &'a str },
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The first event that the group hasn't read.
    pub(super) frontier: Sequence,
    pub(super) counts: GroupCounts,
    /// The number of failures after which an event becomes a dead letter.
    pub(super) attempts: u32,
    /// The events in the phase [`Phase::Failed`], with the reasons.
    pub(super) failed: Vec<(Sequence, String)>,
    open: BTreeMap<Sequence, Entry>,
    keys: HashMap<u64, Key>,
    /// The waiting events that have no key, and the first event of each free key.
    ready: BTreeSet<Sequence>,
    tally: Tally,
    /// No lease or delay ends before this time.
    next_due: Option<Millis>,
}

/// The number of open events in some of the phases.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) leased: u64,
    pub(super) acked: u64,
    pub(super) delayed: u64,
}

impl Tally {
    fn of(&mut self, phase: Phase) -> Option<&mut u64> {
        match phase {
            Phase::Leased { is_acked: false, .. } => Some(&mut self.leased),
            Phase::Leased { is_acked: true, .. } => Some(&mut self.acked),
            Phase::Delayed { .. } => Some(&mut self.delayed),
            Phase::Waiting | Phase::Failed => None,
        }
    }
}

impl Ledger {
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
        self.next_due.filter(|_| self.tally.leased + self.tally.acked + self.tally.delayed > 0)
    }

    /// Returns the oldest event that any worker may get.
    pub(super) fn first_ready(&self) -> Option<Sequence> {
        self.ready.first().copied()
    }

    pub(super) fn states(&self) -> impl Iterator<Item = (Sequence, State)> {
        self.open.iter().map(|(sequence, entry)| (*sequence, entry.state))
    }

    /// Adds an open event. Its sequence must be higher than that of all other open events.
    pub(super) fn add(&mut self, sequence: Sequence, key: Option<u64>, state: State) {
        self.open.insert(sequence, Entry { key, state: State::default() });
        if let Some(key) = key {
            self.keys.entry(key).or_default().queue.push_back(sequence);
        }
        self.set(sequence, Some(state));
    }

    /// Changes the state of an open event, or finishes the event. Every change goes through this method, which
    /// keeps the indexes consistent.
    fn set(&mut self, sequence: Sequence, new: Option<State>) {
        let (key, old) = match new {
            Some(new) => {
                let entry = self.open.get_mut(&sequence).expect("the event is open");
                (entry.key, std::mem::replace(&mut entry.state, new).phase)
            }
            None => {
                self.open.remove(&sequence).map(|it| (it.key, it.state.phase)).expect("the event is open")
            }
        };
        let new = new.map(|state| state.phase);
        self.tally.of(old).into_iter().for_each(|count| *count -= 1);
        new.and_then(|new| self.tally.of(new)).into_iter().for_each(|count| *count += 1);
        if let Some(Phase::Leased { until, .. } | Phase::Delayed { until }) = new {
            self.next_due = Some(self.next_due.map_or(until, |due| due.min(until)));
        }
        let Some(hash) = key else {
            if new == Some(Phase::Waiting) {
                self.ready.insert(sequence);
            } else if old == Phase::Waiting {
                self.ready.remove(&sequence);
            }
            return;
        };
        let key = self.keys.get_mut(&hash).expect("the key has an open event");
        if key.leased == 0 {
            self.ready.remove(&key.queue[0]);
        }
        key.leased -= usize::from(matches!(old, Phase::Leased { .. }));
        match new {
            Some(Phase::Leased { lease, .. }) => (key.leased, key.holder) = (key.leased + 1, lease),
            Some(_) => {}
            None => _ = key.queue.remove(key.queue.partition_point(|open| *open < sequence)),
        }
        match key.queue.front() {
            None => _ = self.keys.remove(&hash),
            Some(first) if key.leased == 0 && self.open[first].state.phase == Phase::Waiting => {
                self.ready.insert(*first);
            }
            Some(_) => {}
        }
    }

    /// Gives a waiting event to a worker. Returns the number of this delivery, and the event's key.
    pub(super) fn lease(&mut self, sequence: Sequence, lease: u64, until: Millis) -> (u32, Option<u64>) {
        let Entry { key, state } = self.open[&sequence];
        let deliveries = state.deliveries.saturating_add(1);
        self.counts.redeliveries += u64::from(deliveries > 1);
        let phase = Phase::Leased { lease, until, is_acked: false };
        self.set(sequence, Some(State { phase, deliveries, ..state }));
        (deliveries, key)
    }

    /// Returns the next event of a key, if this lease holds all earlier events of that key.
    pub(super) fn follower(&self, key: u64, lease: u64) -> Option<Sequence> {
        let key = self.keys.get(&key).filter(|key| key.leased > 0 && key.holder == lease)?;
        let (last, next) = (key.queue[key.leased - 1], *key.queue.get(key.leased)?);
        let is_next = matches!(self.open[&last].state.phase, Phase::Leased { .. });
        (is_next && self.open[&next].state.phase == Phase::Waiting).then_some(next)
    }

    /// Undoes [`lease`](Self::lease) for an event that no worker has received. With `is_filtered`, the event
    /// is finished.
    pub(super) fn take_back(&mut self, sequence: Sequence, own: u64, is_filtered: bool) {
        let Some(state) = self.open.get(&sequence).map(|entry| entry.state) else { return };
        let Phase::Leased { lease, is_acked, .. } = state.phase else { return };
        if lease == own {
            self.counts.redeliveries -= u64::from(state.deliveries > 1);
            self.counts.filtered += u64::from(is_filtered && !is_acked);
            let waiting = State { phase: Phase::Waiting, deliveries: state.deliveries - 1, ..state };
            self.set(sequence, (!is_filtered && !is_acked).then_some(waiting));
        }
    }

    /// Whether this event has no key, and the ledger knows of no delivery.
    pub(super) fn is_undelivered_without_key(&self, sequence: Sequence) -> bool {
        self.open.get(&sequence).is_some_and(|entry| entry.key.is_none() && entry.state.deliveries == 0)
    }

    /// Applies a worker's report, and returns whether it was accepted. Without a lease, the report is assumed
    /// to come from the worker that has the event.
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
        match (report, own.is_none_or(|own| own == lease)) {
            (Report::Extend { until }, true) => self.set(sequence, leased(until, is_acked)),
            (_, true) if is_acked => self.set(sequence, None),
            (Report::Ack, true) => self.acknowledge(sequence),
            (Report::Nack { until, reason }, true) => self.fail(sequence, state, until, reason),
            (Report::Reject { reason }, true) => self.give_up(sequence, state, reason.to_owned()),
            (Report::Ack, false) if key.is_none() => self.acknowledge(sequence),
            (Report::Ack, false) if !is_acked => {
                self.counts.acknowledged += 1;
                self.set(sequence, leased(until, true));
            }
            (_, false) => return false,
        }
        true
    }

    fn acknowledge(&mut self, sequence: Sequence) {
        self.counts.acknowledged += 1;
        self.set(sequence, None);
    }

    fn fail(&mut self, sequence: Sequence, state: State, until: Option<Millis>, reason: &str) {
        let is_first = self.open[&sequence].key.is_none_or(|key| self.keys[&key].queue[0] == sequence);
        let failures = state.failures.saturating_add(is_first.into());
        if is_first && failures >= self.attempts {
            return self.give_up(
                sequence,
                state,
                format!("attempt {failures} of {failures} failed: {reason}"),
            );
        }
        let phase = until.map_or(Phase::Waiting, |until| Phase::Delayed { until });
        self.set(sequence, Some(State { phase, failures, ..state }));
    }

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

    /// Ends the leases and delays whose time is up. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Millis) -> bool {
        if self.next_due.is_none_or(|due| due > now) {
            return false;
        }
        let end = |state: &State| match state.phase {
            Phase::Leased { until, .. } | Phase::Delayed { until } => Some(until),
            Phase::Waiting | Phase::Failed => None,
        };
        self.next_due = self.states().filter_map(|(_, state)| end(&state)).filter(|end| *end > now).min();
        let due: Vec<_> =
            self.states().filter(|(_, state)| end(state).is_some_and(|end| end <= now)).collect();
        for &(sequence, state) in &due {
            match state.phase {
                Phase::Leased { is_acked: true, .. } => self.set(sequence, None),
                Phase::Leased { .. } => self.fail(sequence, state, None, "no worker acknowledged it in time"),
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

    /// Starts over at this sequence.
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
