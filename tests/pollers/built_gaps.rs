//! Tests pollers of built multi-producer pipelines: gaps, and producers that no stage gates.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::common::{
    Gate, Publishing, catch, drop_and_join, nothing, shared_counter, start_polled, until, within,
};
use disruptor_pipeline::dynamic::{Many, OnDrop, Poll, Stage};
use disruptor_pipeline::wait::Yielding;
use disruptor_pipeline::{Builder, Sequence, TryPublishError};

#[test]
fn a_poller_omits_gaps() {
    within("gaps", || {
        let behind = shared_counter();
        let handled = Arc::clone(&behind);
        let mut builder: Builder<i64, Many> = Builder::multi(8, i64::default);
        builder.wait(Yielding::default());
        builder.handle_events_with([Stage::poller("poller", OnDrop::Release)]).then([Stage::new(
            "behind",
            move |event: &i64, sequence: Sequence, _: bool| {
                assert_eq!(*event, sequence, "a gap was handled");
                handled.fetch_add(1, Ordering::AcqRel);
            },
        )]);
        let (mut producer, running, mut pollers) = start_polled(builder);
        let mut poller = pollers.take("poller").expect("it is there");
        // Every third sequence is a gap, and its slot has a wrong value.
        let mut publish = |sequence: i64| {
            let panicked = catch(|| {
                producer.publish(|event| {
                    *event = if sequence % 3 == 2 { -1 } else { sequence };
                    assert!(sequence % 3 != 2);
                })
            });
            assert_eq!(panicked.is_err(), sequence % 3 == 2);
        };
        for sequence in 0..8 {
            publish(sequence);
        }
        let mut seen = Vec::new();
        let polled = poller.take(6).poll(|event, _, end| seen.push((*event, end))).expect("it is open");
        assert_eq!(polled, Poll::Handled(4));
        assert_eq!(seen, [(0, false), (1, false), (3, false), (4, true)]);
        // Drop the poller in the middle of the stream. From then on, its downstream stage must detect gaps
        // itself.
        drop(poller);
        for sequence in 8..3_000 {
            publish(sequence);
        }
        drop_and_join(producer, running);
        assert_eq!(behind.load(Ordering::Acquire), 2_000);
    });
}

/// The released poller has seen a gap. The first downstream stage has passed it, and the second hasn't
/// reached it yet.
#[test]
fn later_stages_omit_gaps_that_a_released_poller_has_seen() {
    within("gaps before the release", || {
        let (gate, behind, tail) = (Gate::default(), shared_counter(), shared_counter());
        let (held, handled) = (gate.clone(), Arc::clone(&tail));
        let passes = Arc::clone(&behind);
        let mut builder: Builder<i64, Many> = Builder::multi(8, i64::default);
        builder
            .handle_events_with([Stage::poller("poller", OnDrop::Release)])
            .then([Stage::new("behind", move |_: &i64, _: Sequence, _: bool| {
                passes.fetch_add(1, Ordering::AcqRel);
            })
            .batch(1)])
            .then([Stage::new("tail", move |event: &i64, sequence: Sequence, _: bool| {
                held.pass();
                assert_eq!(*event, sequence, "a gap was handled");
                handled.fetch_add(1, Ordering::AcqRel);
            })
            .batch(1)]);
        let (mut producer, running, mut pollers) = start_polled(builder);
        let mut poller = pollers.take("poller").expect("it is there");
        for sequence in 0..8 {
            let mut claim = producer.claim(1).expect("there is room");
            claim[0] = if sequence == 2 { -1 } else { sequence };
            if sequence == 2 {
                claim.abort();
            } else {
                claim.publish();
            }
        }
        assert_eq!(poller.take(5).poll(nothing).expect("it is open"), Poll::Handled(4));
        gate.reached();
        until("the first stage has passed the gap", || behind.load(Ordering::Acquire) == 4);
        drop(poller);
        until("it goes on", || behind.load(Ordering::Acquire) == 7);
        gate.open();
        drop_and_join(producer, running);
        assert_eq!(tail.load(Ordering::Acquire), 7);
    });
}

/// Even without stages, producers must wait for each other. Otherwise one producer could lap another, and
/// both would write to the same slot.
#[test]
fn producers_without_stages_do_not_overtake_each_other() {
    within("no stage", || {
        let mut builder: Builder<i64, Many> = Builder::multi(8, i64::default);
        builder.handle_events_with([Stage::poller("poller", OnDrop::Release)]);
        let built = builder.build().expect("a valid pipeline");
        let stages = built.stages();
        let (mut one, running, pollers) = built.spawn_with_pollers().expect("it starts");
        let mut other = one.clone();
        drop(pollers);
        one.publish_values(0..100);
        let mut claim = one.claim(1).expect("there is room");
        let published =
            std::iter::repeat_with(|| other.try_publish(|event| *event = 0)).take_while(Result::is_ok);
        assert_eq!(published.count(), 7);
        claim[0] = 100;
        claim.publish();
        other.publish_values(108..200);
        // A poller that is added now receives only the events that are published from now on.
        let mut poller = stages.poller("again", OnDrop::End).expect("it is open");
        assert_eq!(poller.next_sequence(), 200);
        one.publish_values(200..208);
        assert!(matches!(other.try_publish(|_| ()), Err(TryPublishError::Full)));
        let mut seen = Vec::new();
        assert_eq!(poller.poll(|event, _, _| seen.push(*event)).expect("it is open"), Poll::Handled(8));
        assert_eq!(seen, (200..208).collect::<Vec<_>>());
        drop_and_join(poller, running);
    });
}
