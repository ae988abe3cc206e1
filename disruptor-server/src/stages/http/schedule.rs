//! Decides which event a concurrent `http` stage sends next.
//!
//! Only the oldest unfinished event of each key is ready, in flight or waiting for a retry. The key's other
//! events are queued behind that event.
//!
//! The event may be at fault for the status 400 or a timeout. Other failures, such as 503 or a refused
//! connection, may mean that the target is down. The whole stage then pauses, and afterwards probes the
//! target with one request at a time, until it is back.

use std::collections::hash_map::Entry as MapEntry;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Instant;

use disruptor_engine::Sequence;
use disruptor_engine::supervise::{Backoff, Retry};

use super::endpoint::FailedRequest;
use crate::stages::handler::{Failure, Report};

/// No new event is sent while this many events have failed and aren't finished. A target that fails every
/// request therefore can't turn a whole backlog into dead letters within minutes.
const MAX_FAILING_EVENTS: usize = 100;

pub(super) struct Schedule {
    concurrency: usize,
    /// The retry policy, which is cloned for each event that fails.
    policy: Retry,
    /// The keys of the unfinished events that have a key.
    key_of_event: BTreeMap<Sequence, Box<str>>,
    /// For each key with an unfinished event, the events that are queued behind that event.
    queued_by_key: HashMap<Box<str>, VecDeque<Sequence>>,
    /// Events that can be sent for the first time.
    ready: BTreeSet<Sequence>,
    /// The unfinished events that have failed at least once, each with its count of attempts and its backoff.
    failing: BTreeMap<Sequence, Retry>,
    /// Failed events that aren't in flight, by the time of their retry.
    retries: BTreeSet<(Instant, Sequence)>,
    in_flight: usize,
    /// The delays for the whole stage, while the target is down or busy.
    backoff: Backoff,
    paused_until: Option<Instant>,
    /// Whether the stage sends one request at a time, until a request succeeds or its failure blames the
    /// event.
    is_probing: bool,
}

impl Schedule {
    pub(super) fn new(concurrency: usize, policy: Retry, backoff: Backoff) -> Self {
        Self {
            concurrency,
            policy,
            key_of_event: BTreeMap::new(),
            queued_by_key: HashMap::new(),
            ready: BTreeSet::new(),
            failing: BTreeMap::new(),
            retries: BTreeSet::new(),
            in_flight: 0,
            backoff,
            paused_until: None,
            is_probing: false,
        }
    }

    /// Forgets all events, and frees their memory. `paused_until`, `is_probing` and `backoff` are kept,
    /// because they track whether the target is down, whatever the events.
    pub(super) fn clear(&mut self) {
        let empty = Self::new(self.concurrency, self.policy.clone(), self.backoff.clone());
        *self = Self { paused_until: self.paused_until, is_probing: self.is_probing, ..empty };
    }

    /// Adds an event. It is ready at once, unless its key has an unfinished event.
    pub(super) fn add(&mut self, sequence: Sequence, key: Option<&str>) {
        if let Some(key) = key {
            self.key_of_event.insert(sequence, key.into());
            match self.queued_by_key.entry(key.into()) {
                MapEntry::Occupied(mut queue) => {
                    queue.get_mut().push_back(sequence);
                    return;
                }
                // The empty queue records that the key has an unfinished event, which is this one.
                MapEntry::Vacant(vacant) => _ = vacant.insert(VecDeque::new()),
            }
        }
        self.ready.insert(sequence);
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Whether another request may be in flight.
    fn has_free_slot(&self) -> bool {
        let slots = if self.is_probing { 1 } else { self.concurrency };
        self.in_flight < slots
    }

    /// Returns the oldest event that may be sent for the first time, unless too many events are failing.
    fn next_new(&self) -> Option<Sequence> {
        if self.failing.len() < MAX_FAILING_EVENTS { self.ready.first().copied() } else { None }
    }

    /// Offers each event that may be sent now to `start`. If `start` returns true, the event counts as in
    /// flight. If it returns false, the event stays in the schedule, and no further event is offered.
    pub(super) fn dispatch(&mut self, now: Instant, mut start: impl FnMut(Sequence) -> bool) {
        if self.paused_until.is_some_and(|until| now < until) {
            return;
        }
        self.paused_until = None;
        while self.has_free_slot() {
            let retry = self.retries.first().filter(|(due, _)| *due <= now).map(|(_, sequence)| *sequence);
            // A retry goes first, unless the request probes whether the target is up again. A new event is
            // the better probe, because one that has failed may fail again even then.
            let new = self.next_new().filter(|_| self.is_probing || retry.is_none());
            if !new.or(retry).is_some_and(&mut start) {
                return;
            }
            if new.is_some() {
                self.ready.pop_first();
            } else {
                self.retries.pop_first();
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
        let due = if self.next_new().is_some() { now } else { self.retries.first()?.0 };
        Some(due.max(self.paused_until.unwrap_or(now)))
    }

    /// Records the result of an event's request. A failed event gets a retry or becomes a dead letter, and a
    /// failure that isn't the event's fault may pause the whole stage.
    pub(super) fn record(
        &mut self,
        sequence: Sequence,
        result: Result<(), FailedRequest>,
        now: Instant,
    ) -> Report {
        self.in_flight -= 1;
        match result {
            Ok(()) => {
                self.is_probing = false;
                self.backoff.reset();
                self.finish(sequence);
                Report::Handled(sequence)
            }
            Err(failed) => {
                if failed.failure.blames_event() {
                    self.is_probing = false;
                } else {
                    self.pause_if_needed(sequence, &failed.failure, now);
                }
                self.retry_or_give_up(sequence, &failed, now)
            }
        }
    }

    /// Schedules a failed event's retry, or makes the event a dead letter if the retry policy gives up.
    fn retry_or_give_up(&mut self, sequence: Sequence, failed: &FailedRequest, now: Instant) -> Report {
        let failure = &failed.failure;
        let retry = self.failing.entry(sequence).or_insert_with(|| self.policy.clone());
        let attempts = if failed.counts_twice { 2 } else { 1 };
        for _ in 0..attempts {
            // `gives_up` counts one failed attempt per call. It ignores a failure that isn't the event's
            // fault, so such a failure is retried without limit.
            if retry.gives_up(failure, sequence) {
                self.finish(sequence);
                return Report::Dead(sequence, failure.reason().to_owned());
            }
        }
        self.retries.insert((now + retry.delay(failure), sequence));
        Report::Failed(failure.reason().to_owned())
    }

    /// Pauses the whole stage if the target seems to be down, or has asked for a delay.
    fn pause_if_needed(&mut self, sequence: Sequence, failure: &Failure, now: Instant) {
        // Several requests in flight may fail in the same outage. A pause that has already begun isn't
        // extended for each of them.
        if self.suggests_outage(sequence) && self.paused_until.is_none() {
            self.paused_until = Some(now + self.backoff.next_delay());
            self.is_probing = true;
        }
        let requested_delay = failure.min_delay();
        if !requested_delay.is_zero() {
            self.paused_until = self.paused_until.max(Some(now + requested_delay));
        }
    }

    /// Whether this event's failure suggests that the whole target is down. Call this only for a failure that
    /// isn't the event's fault, and before that failure is recorded in `failing`.
    fn suggests_outage(&self, sequence: Sequence) -> bool {
        let is_first_failure = !self.failing.contains_key(&sequence);
        // This event has failed before, so the target may be refusing only this event. Assume an outage only
        // if one is still suspected from an earlier failure (`is_probing`), and other events are failing too.
        is_first_failure || self.is_probing && self.failing.len() > 1
    }

    /// Forgets an event that was delivered or has become a dead letter, and makes the next event of the same
    /// key ready. An event without a key has no events queued behind it.
    fn finish(&mut self, sequence: Sequence) {
        self.failing.remove(&sequence);
        let Some(key) = self.key_of_event.remove(&sequence) else { return };
        if let Some(next) = self.queued_by_key.get_mut(&key).and_then(VecDeque::pop_front) {
            self.ready.insert(next);
        } else {
            self.queued_by_key.remove(&key);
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
