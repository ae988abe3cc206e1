//! Tests handlers that release the first events of a batch early. Downstream stages receive the released
//! events, but not the rest of the batch.

use std::panic::resume_unwind;
use std::sync::{Arc, Mutex};

use crate::common::{Gate, Locked, Publishing, catch, drop_and_join, shared_list, until, within};
use disruptor_pipeline::{All, Handler, HandlerMut, HandlerResult, Release, Sequence, disruptor};

/// A handler that releases its batch early at selected events. One gate blocks it on the first event, so that
/// the following events form one batch. A second gate blocks it in the middle of that batch.
#[derive(Clone, Default)]
struct ReleasingHandler {
    first_gate: Gate,
    middle_gate: Gate,
    releases: Vec<Sequence>,
    /// The sequence at which the handler blocks on `middle_gate`.
    waits_at: Sequence,
    /// The sequences that fail, with the number of failures left for each.
    fails: Arc<Mutex<Vec<(Sequence, u32)>>>,
    last: Sequence,
    calls: Arc<Mutex<Vec<String>>>,
}

impl ReleasingHandler {
    fn new(releases: &[Sequence], waits_at: Sequence) -> Self {
        Self { releases: releases.to_vec(), waits_at, ..Self::default() }
    }

    fn failing(releases: &[Sequence], fails: &[(Sequence, u32)]) -> Self {
        let slow = Self::new(releases, -1);
        *slow.fails.locked() = fails.to_vec();
        slow
    }

    fn note(&self, call: String) {
        let mut calls = self.calls.locked();
        assert!(calls.len() < 80, "retried without end");
        calls.push(call);
    }

    fn calls(&self) -> String {
        self.calls.locked().join(" ")
    }

    fn event(&mut self, sequence: Sequence, end: bool) -> Result<Release, String> {
        self.last = sequence;
        if sequence == 0 {
            self.first_gate.pass();
        }
        if sequence == self.waits_at {
            self.middle_gate.pass();
        }
        self.note(format!("{sequence}{}", if end { "." } else { "" }));
        let mut fails = self.fails.locked();
        if let Some((_, times)) = fails.iter_mut().find(|(at, times)| *at == sequence && *times > 0) {
            *times -= 1;
            return Err(format!("no {sequence}"));
        }
        Ok(if self.releases.contains(&sequence) { Release::Now } else { Release::AtEnd })
    }
}

impl Handler<i64> for ReleasingHandler {
    fn on_batch_start(&mut self, size: usize, _: usize) {
        self.note(format!("[{size}"));
    }
    fn on_event(&mut self, _: &i64, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        self.event(sequence, end_of_batch).map(drop).map_err(Into::into)
    }
    fn releases(&mut self) -> bool {
        self.releases.contains(&self.last)
    }
}

impl HandlerMut<i64> for ReleasingHandler {
    fn on_batch_start(&mut self, size: usize, _: usize) {
        self.note(format!("[{size}"));
    }
    fn on_event(&mut self, _: &mut i64, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        self.event(sequence, end_of_batch).map(drop).map_err(Into::into)
    }
    fn releases(&mut self) -> bool {
        self.releases.contains(&self.last)
    }
}

/// Runs `work -> after` in a ring of 8 in which the events 1 to 7 are one batch. `work` releases the events
/// up to 3, and blocks at event 5.
macro_rules! release_early {
    ($producers:ident, $slow:ident, $($work:tt)*) => {
        within(concat!("half way: ", stringify!($($work)*)), || {
            let $slow = ReleasingHandler::new(&[3], 5);
            let slow = $slow.clone();
            let after = shared_list();
            let seen = Arc::clone(&after);
            let pipeline = disruptor! {
                event: i64;
                ring: 8;
                producers: $producers;
                // A release must also wake a parked stage.
                wait: Blocking;
                producer_wait: Blocking;
                $($work)*
                after(sequence) = move |n| seen.locked().push(n);
                < work -> after >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            let monitor = running.monitor();
            let cursor = |name| monitor.stage(name).expect("there is one").cursor;
            producer.publish_blank();
            slow.first_gate.reached();
            producer.publish_sequences(1..8);
            slow.first_gate.open();
            slow.middle_gate.reached();
            until("the later stage goes on", || cursor("after") == 4);
            assert_eq!(cursor("work"), 4);
            // Exactly four slots are free.
            producer.publish_sequences(8..12);
            assert!(producer.try_publish(|_| {}).is_err());
            assert_eq!((cursor("work"), cursor("after")), (4, 4));
            slow.middle_gate.open();
            drop_and_join(producer, running);
            assert_eq!(*after.locked(), (0..12).collect::<Vec<_>>());
            slow.calls()
        })
    };
}

const EACH: &str = "0. 1 2 3 4 5 6 7. 8 9 10 11.";
const BATCHES: &str = "[1 0. [7 1 2 3 4 5 6 7. [4 8 9 10 11.";

#[test]
fn handlers_release_events_before_their_batch_ends() {
    assert_eq!(release_early!(single, slow, work = slow;), BATCHES);
    assert_eq!(release_early!(multi, slow, work = slow;), BATCHES);
    assert_eq!(release_early!(single, slow, work = move || slow;), BATCHES);
    assert_eq!(release_early!(single, slow, work(&mut *) = slow;), BATCHES);
}

#[test]
fn closures_release_events_before_their_batch_ends() {
    let with_list = release_early!(single, slow, work(sequence, end_of_batch) = {
        let mut slow = slow;
        move |n, end| slow.event(n, end)
    };);
    assert_eq!(with_list, EACH);
    let without_error = release_early!(multi, slow, work(&*, sequence, end_of_batch) = {
        let mut slow = slow;
        move |_, n, end| slow.event(n, end).expect("it does not fail")
    };);
    assert_eq!(without_error, EACH);
    let without_list = release_early!(single, slow, work = {
        let mut slow = slow;
        move |_: &i64, n: Sequence, end: bool| slow.event(n, end)
    };);
    assert_eq!(without_list, EACH);
    let hooked = release_early!(single, slow, work(sequence, end_of_batch) { start: |_| {} } = {
        let mut slow = slow;
        move |n, end| slow.event(n, end)
    };);
    assert_eq!(hooked, EACH);
}

/// One of the two handlers releases its events later than the other.
#[test]
fn combined_handlers_release_only_what_all_of_them_release() {
    let calls = release_early!(single, slow, work = {
        let mut sooner = slow.clone();
        (sooner.releases, sooner.waits_at, sooner.calls) = (vec![1, 2, 3], -1, Arc::default());
        All((sooner, slow))
    };);
    assert_eq!(calls, BATCHES);
}

/// A batch that wraps around the ring has two slices, and the first can be released before the second is
/// handled.
#[test]
fn a_slice_handler_releases_whole_slices() {
    within("a slice", || {
        let (slow, after) = (ReleasingHandler::new(&[], 4), Gate::default());
        let (mut work, seen) = (slow.clone(), after.clone());
        let pipeline = disruptor! {
            event: i64;
            ring: 4;
            wait: Blocking;
            work(&[*], sequence) = move |events, first| {
                work.event(first, false).expect("it does not fail");
                assert!([(0, 1), (1, 3), (4, 1)].contains(&(first, events.len())));
                Release::Now
            };
            after(sequence) = move |n| if n == 3 { seen.pass() };
            < work -> after >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        after.open();
        producer.publish_blank();
        slow.first_gate.reached();
        producer.publish_sequences(1..4);
        slow.first_gate.open();
        after.reached();
        producer.publish_blank();
        slow.middle_gate.open();
        drop_and_join(producer, running);
        assert_eq!(slow.calls(), "0 1 4");
    });
}

/// The fused stage handles the released events at once, and the producer can reuse their slots.
#[test]
fn a_fused_stage_handles_released_events_at_once() {
    within("a fused stage", || {
        let (slow, follower) = (ReleasingHandler::new(&[3], 5), ReleasingHandler::new(&[], -1));
        follower.first_gate.open();
        let (work, follows) = (slow.clone(), follower.clone());
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            producer_wait: Blocking;
            < work + follows >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        slow.first_gate.reached();
        producer.publish_sequences(1..8);
        slow.first_gate.open();
        slow.middle_gate.reached();
        assert_eq!(follower.calls(), "[1 0. [3 1 2 3.");
        producer.publish_sequences(8..12);
        slow.middle_gate.open();
        drop_and_join(producer, running);
        assert_eq!(slow.calls(), BATCHES);
        assert_eq!(follower.calls(), "[1 0. [3 1 2 3. [4 4 5 6 7. [4 8 9 10 11.");
    });
}

/// The fused stage can also release a part of the batch that it gets.
#[test]
fn a_fused_stage_releases_events_early() {
    within("a fused stage that releases", || {
        let (slow, first) = (ReleasingHandler::new(&[3], 5), Gate::default());
        let (follows, held) = (slow.clone(), first.clone());
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            wait: Blocking;
            producer_wait: Blocking;
            work(sequence) = move |n| if n == 0 { held.pass() };
            after(sequence) = |_| {};
            < work + follows -> after >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let monitor = running.monitor();
        slow.first_gate.open();
        producer.publish_blank();
        first.reached();
        producer.publish_sequences(1..8);
        first.open();
        slow.middle_gate.reached();
        until("the later stage goes on", || monitor.stage("after").is_some_and(|after| after.cursor == 4));
        producer.publish_sequences(8..12);
        slow.middle_gate.open();
        drop_and_join(producer, running);
        assert_eq!(slow.calls(), BATCHES);
    });
}

/// Each worker releases its own events, and downstream stages wait for the slowest worker.
#[test]
fn shard_workers_release_events_early() {
    within("workers", || {
        let slow = ReleasingHandler::new(&[0, 1, 2, 3, 4, 5], 6);
        slow.first_gate.open();
        let first = Gate::default();
        let (worker, held) = (slow.clone(), first.clone());
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            wait: Blocking;
            first(sequence) = move |n| if n == 0 { held.pass() };
            after(sequence) = |_| {};
            < first -> [worker; 2] -> after >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let monitor = running.monitor();
        let cursor = |name| monitor.stage(name).expect("there is one").cursor;
        producer.publish_sequences(0..8);
        first.open();
        slow.middle_gate.reached();
        // The worker for odd events has handled them all. The worker for even events has released them up to
        // 4, and waits at 6.
        until("the later stage goes on", || cursor("after") == 5);
        assert_eq!((cursor("worker"), cursor("after")), (5, 5));
        slow.middle_gate.open();
        drop_and_join(producer, running);
        assert_eq!(cursor("after"), 8);
    });
}

/// The released event is just before a gap, just after a gap, or last in its batch.
#[test]
fn an_early_release_next_to_a_gap_shows_the_right_events() {
    within("gaps", || {
        let slow = ReleasingHandler::new(&[1, 4, 5], 5);
        let work = slow.clone();
        let after = shared_list();
        let seen = Arc::clone(&after);
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            producers: multi;
            wait: Blocking;
            after(sequence) = move |n| seen.locked().push(n);
            < work -> after >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let monitor = running.monitor();
        producer.publish_blank();
        slow.first_gate.reached();
        for n in 1..8 {
            let hole = [2, 3, 6].contains(&n);
            let write = |_: &mut i64| {
                if hole {
                    resume_unwind(Box::new("a gap"))
                }
            };
            assert_eq!(catch(|| producer.publish(write)).is_err(), hole);
        }
        slow.first_gate.open();
        slow.middle_gate.reached();
        until("the later stage goes on", || monitor.stage("after").is_some_and(|after| after.cursor == 5));
        assert_eq!(*after.locked(), [0, 1, 4]);
        slow.middle_gate.open();
        drop_and_join(producer, running);
        assert_eq!(slow.calls(), "[1 0. [4 1 4 5 7.");
        assert_eq!(*after.locked(), [0, 1, 4, 5, 7]);
    });
}

/// Runs `work -> after` on six events, of which the last five are one batch. Returns the calls of `work`, the
/// events that `after` saw, and the failure.
macro_rules! six_events {
    ($slow:expr, $($policy:tt)*) => {
        within("six events", || {
            let slow = $slow;
            let work = slow.clone();
            let after = shared_list();
            let seen = Arc::clone(&after);
            let pipeline = disruptor! {
                event: i64;
                ring: 8;
                work { on_error: $($policy)* };
                after(sequence) = move |n| seen.locked().push(n);
                < work -> after >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            producer.publish_blank();
            slow.first_gate.reached();
            producer.publish_sequences(1..6);
            slow.first_gate.open();
            drop(producer);
            let failure = running.join().err().map(|failure| failure.to_string());
            (slow.calls(), after.locked().clone(), failure)
        })
    };
}

/// The handler is notified of a new batch, which has only the events that were not released.
#[test]
fn a_retry_does_not_repeat_released_events() {
    let (calls, after, failure) = six_events!(ReleasingHandler::failing(&[2], &[(4, 2)]), retry(2));
    assert_eq!(calls, "[1 0. [5 1 2 3 4 [3 3 4 [3 3 4 5.");
    assert_eq!((after, failure), (vec![0, 1, 2, 3, 4, 5], None));
    let (calls, _, failure) = six_events!(ReleasingHandler::failing(&[2, 4], &[(3, 1), (5, 1)]), retry(1));
    assert_eq!((calls.as_str(), failure), ("[1 0. [5 1 2 3 [3 3 4 5. [1 5.", None));
}

#[test]
fn a_retry_repeats_the_whole_batch_if_nothing_was_released() {
    let (calls, _, failure) = six_events!(ReleasingHandler::failing(&[], &[(3, 2), (5, 1)]), retry(2));
    assert_eq!(calls, "[1 0. [5 1 2 3 [5 1 2 3 [5 1 2 3 4 5. [5 1 2 3 4 5.");
    assert_eq!(failure, None);
}

#[test]
fn a_skip_keeps_released_events_released() {
    let (calls, after, failure) = six_events!(ReleasingHandler::failing(&[2, 4], &[(3, 1), (5, 1)]), skip);
    assert_eq!((calls.as_str(), failure), ("[1 0. [5 1 2 3 4 5.", None));
    assert_eq!(after, [0, 1, 2, 3, 4, 5]);
}

/// If a handler that takes the end-of-batch flag fails, downstream stages get only the events it released
/// before the failure.
#[test]
fn a_failure_after_a_release_keeps_the_released_events() {
    let (calls, after, failure) = six_events!(ReleasingHandler::failing(&[2], &[(4, 1)]), stop);
    assert_eq!(calls, "[1 0. [5 1 2 3 4");
    assert_eq!(after, [0, 1, 2]);
    assert_eq!(failure.as_deref(), Some("stage `work` failed at sequence 4: no 4"));
}

/// The handlers buffer the events that they have released, while producers overwrite the slots at once.
#[test]
fn early_release_under_load_loses_and_repeats_no_event() {
    within("releases under load", || {
        const EVENTS: i64 = 200_000;
        let (mut before, mut behind, mut fused) = (0, 0, 0);
        let pipeline = disruptor! {
            event: i64;
            ring: 64;
            producers: multi;
            wait: Yielding;
            producer_wait: Yielding;
            first(&mut *, sequence) = |event, n| {
                *event *= 2;
                before += 1;
                if n % 3 == 0 { Release::Now } else { Release::AtEnd }
            };
            follows(&*, sequence) = |event, n| {
                fused += event;
                if n % 5 == 0 { Ok(Release::Now) } else if n < 0 { Err("never") } else { Ok(Release::AtEnd) }
            };
            behind(&*) = |event| behind += event;
            < first + follows -> behind >
        };
        let fed = pipeline.run(|producer| {
            std::thread::scope(|scope| {
                for half in 0..2 {
                    let mut producer = producer.clone();
                    scope.spawn(move || {
                        (0..EVENTS).filter(|n| n % 2 == half).for_each(|n| {
                            producer.publish(|event| *event = n).map(drop).expect("open");
                        });
                    });
                }
            });
        });
        fed.map(drop).expect("no failure");
        assert_eq!((before, fused, behind), (EVENTS, EVENTS * (EVENTS - 1), EVENTS * (EVENTS - 1)));
    });
}
