//! Decides which event a concurrent `http` stage sends next.
//!
//! Only the oldest unfinished event of each key is ready, in flight or waiting for a retry. The key's other
//! events are queued behind that event.

use std::collections::hash_map::Entry as MapEntry;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Instant;

use disruptor_engine::Sequence;
use disruptor_engine::supervise::{Backoff, Retry};

use super::endpoint::Unsent;
use crate::stages::handler::{Failure, Report};

/// No new event is sent while this many events have failed and aren't finished. A target that fails every
/// request therefore can't turn a whole backlog into dead letters within minutes.
const MAX_FAILING_EVENTS: usize = 100;

pub(super) struct Schedule {
    concurrency: usize,
    /// The retry policy, which is cloned for each event that fails.
    policy: Retry,
    /// The keys of the unfinished events that have a key.
    keys: BTreeMap<Sequence, Box<str>>,
    /// For each key with an unfinished event, the events that are queued behind that event.
    queues: HashMap<Box<str>, VecDeque<Sequence>>,
    /// Events that can be sent for the first time.
    ready: BTreeSet<Sequence>,
    failing: BTreeMap<Sequence, Retry>,
    /// Failed events that aren't in flight, by the time of their retry.
    retries: BTreeSet<(Instant, Sequence)>,
    in_flight: usize,
    /// The delays for the whole stage, while the target is down or busy.
    backoff: Backoff,
    paused_until: Option<Instant>,
    /// Whether the stage sends one request at a time, until the target accepts a request.
    is_probing: bool,
}

impl Schedule {
    pub(super) fn new(concurrency: usize, policy: Retry, backoff: Backoff) -> Self {
        Self {
            concurrency,
            policy,
            keys: BTreeMap::new(),
            queues: HashMap::new(),
            ready: BTreeSet::new(),
            failing: BTreeMap::new(),
            retries: BTreeSet::new(),
            in_flight: 0,
            backoff,
            paused_until: None,
            is_probing: false,
        }
    }

    /// Forgets all events, and frees their memory. A pause stays in effect.
    pub(super) fn clear(&mut self) {
        let empty = Self::new(self.concurrency, self.policy.clone(), self.backoff.clone());
        *self = Self { paused_until: self.paused_until, is_probing: self.is_probing, ..empty };
    }

    /// Adds an event. It is ready at once, unless its key has an unfinished event.
    pub(super) fn add(&mut self, sequence: Sequence, key: Option<&str>) {
        if let Some(key) = key {
            self.keys.insert(sequence, key.into());
            match self.queues.entry(key.into()) {
                MapEntry::Occupied(mut queue) => {
                    queue.get_mut().push_back(sequence);
                    return;
                }
                MapEntry::Vacant(vacant) => _ = vacant.insert(VecDeque::new()),
            }
        }
        self.ready.insert(sequence);
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Whether another request may be in flight. After a pause, the stage probes the target with one request
    /// at a time.
    fn has_free_slot(&self) -> bool {
        let slots = if self.is_probing { 1 } else { self.concurrency };
        self.in_flight < slots
    }

    /// Returns the oldest event that may be sent for the first time, unless too many events are failing.
    fn next_new(&self) -> Option<Sequence> {
        if self.failing.len() < MAX_FAILING_EVENTS { self.ready.first().copied() } else { None }
    }

    /// Offers each event that may be sent now to `start`, until `start` returns false.
    pub(super) fn dispatch(&mut self, now: Instant, mut start: impl FnMut(Sequence) -> bool) {
        self.paused_until.take_if(|until| *until <= now);
        while self.paused_until.is_none() && self.has_free_slot() {
            let retry = self.retries.first().filter(|(due, _)| *due <= now).map(|(_, sequence)| *sequence);
            let new = self.next_new();
            // A retry goes first, except while the stage probes whether the target is back. A new event is
            // the better probe, because a failed event may fail for its own reasons.
            let probes_with_new = self.is_probing && new.is_some();
            let is_retry = retry.is_some() && !probes_with_new;
            let next = if is_retry { retry } else { new };
            let Some(sequence) = next else { return };
            if !start(sequence) {
                return;
            }
            if is_retry {
                self.retries.pop_first();
            } else {
                self.ready.pop_first();
            }
            self.in_flight += 1;
        }
    }

    /// Returns when [`dispatch`](Self::dispatch) will next have an event to offer, unless a response arrives
    /// first. Returns `None` if only a response or a new event can change that.
    pub(super) fn next_due(&self, now: Instant) -> Option<Instant> {
        if !self.has_free_slot() {
            return None;
        }
        let due = if self.next_new().is_some() { now } else { self.retries.first().map(|(due, _)| *due)? };
        Some(due.max(self.paused_until.unwrap_or(now)))
    }

    /// Records the result of an event's request. A failed event gets a retry or becomes a dead letter, and a
    /// failure that isn't the event's fault may pause the whole stage.
    pub(super) fn record(&mut self, sequence: Sequence, result: Result<(), Unsent>, now: Instant) -> Report {
        self.in_flight -= 1;
        let Err(Unsent { failure, counts_twice }) = result else {
            self.is_probing = false;
            self.backoff.reset();
            self.finish(sequence);
            return Report::Handled(sequence);
        };
        if failure.blames_event() {
            self.is_probing = false;
        } else {
            self.pause_if_needed(sequence, &failure, now);
        }
        let retry = self.failing.entry(sequence).or_insert_with(|| self.policy.clone());
        let mut gives_up = retry.gives_up(&failure, sequence);
        // Each call of `gives_up` counts one attempt, and this request was sent twice.
        if counts_twice && !gives_up {
            gives_up = retry.gives_up(&failure, sequence);
        }
        if gives_up {
            self.finish(sequence);
            return Report::Dead(sequence, failure.reason().to_owned());
        }
        self.retries.insert((now + retry.delay(&failure), sequence));
        Report::Failed(failure.reason().to_owned())
    }

    /// Pauses the whole stage if a failure that isn't the event's fault suggests an outage, or if the target
    /// has asked for a delay. The stage probes after an outage.
    fn pause_if_needed(&mut self, sequence: Sequence, failure: &Failure, now: Instant) {
        // It is no outage if only the same event fails again, or if other events have succeeded since,
        // because other keys may still work.
        let is_first_failure = !self.failing.contains_key(&sequence);
        let is_failed_probe_among_several = self.is_probing && self.failing.len() > 1;
        let is_outage = is_first_failure || is_failed_probe_among_several;
        if is_outage && self.paused_until.is_none() {
            self.paused_until = Some(now + self.backoff.next_delay());
            self.is_probing = true;
        }
        if !failure.min_delay().is_zero() {
            self.paused_until = self.paused_until.max(Some(now + failure.min_delay()));
        }
    }

    /// Forgets an event that was delivered or has become a dead letter, and makes the next event of the same
    /// key ready.
    fn finish(&mut self, sequence: Sequence) {
        self.failing.remove(&sequence);
        let Some(key) = self.keys.remove(&sequence) else { return };
        match self.queues.get_mut(&key).and_then(VecDeque::pop_front) {
            Some(next) => _ = self.ready.insert(next),
            None => _ = self.queues.remove(&key),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn schedule(concurrency: usize, events: Sequence) -> Schedule {
        let backoff = Backoff::new(SECOND, SECOND);
        let mut schedule = Schedule::new(concurrency, Retry::new(3, backoff.clone()), backoff);
        for sequence in 0..events {
            schedule.add(sequence, None);
        }
        schedule
    }

    fn started(schedule: &mut Schedule, now: Instant) -> Vec<Sequence> {
        let mut all = Vec::new();
        schedule.dispatch(now, |sequence| {
            all.push(sequence);
            true
        });
        all
    }

    #[test]
    fn a_busy_target_gets_a_pause_and_then_one_request_until_it_recovers() {
        let mut schedule = schedule(3, 10);
        let now = Instant::now();
        assert_eq!(started(&mut schedule, now), [0, 1, 2]);
        schedule.record(0, Err(Failure::Wait("busy".into()).retry_after(60 * SECOND).into()), now);
        for sequence in [1, 2] {
            schedule.record(sequence, Err(Failure::Wait("busy".into()).into()), now);
        }
        assert_eq!(schedule.next_due(now), Some(now + 60 * SECOND));
        assert_eq!(started(&mut schedule, now + 59 * SECOND), [0; 0]);
        let later = now + 60 * SECOND;
        let [probe] = started(&mut schedule, later)[..] else { panic!("one request") };
        assert_eq!(schedule.next_due(later), None);
        schedule.record(probe, Ok(()), later);
        assert_eq!(started(&mut schedule, later).len(), 3);
    }

    #[test]
    fn each_failed_probe_starts_another_pause() {
        let mut schedule = schedule(2, 4);
        let mut now = Instant::now();
        for round in 0..10 {
            let sent = started(&mut schedule, now);
            assert_eq!(sent.len(), if round == 0 { 2 } else { 1 });
            for sequence in sent {
                schedule.record(sequence, Err(Failure::Wait("busy".into()).into()), now);
            }
            assert_eq!(started(&mut schedule, now), [0; 0]);
            now += SECOND;
        }
    }

    #[test]
    fn a_target_that_fails_everything_gets_only_a_limited_number_of_events() {
        let mut schedule = schedule(1, 1_000);
        let now = Instant::now();
        let mut sent = 0;
        while let [sequence] = started(&mut schedule, now)[..] {
            schedule.record(sequence, Err(Failure::Attempt("500".into()).into()), now);
            sent += 1;
        }
        assert_eq!(sent, MAX_FAILING_EVENTS);
        assert!(schedule.next_due(now) > Some(now));
    }
}
