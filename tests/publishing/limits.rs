//! Tests high sequences: the maximum sequence, counters close to their flag bits, and stamps that wrap
//! around.

use std::sync::Arc;
use std::thread;

use crate::common::{
    LONG, Locked, Publishing, drop_and_join, join_stages, nothing, shared_list, start_built, within,
};
use disruptor_pipeline::dynamic::{OnDrop, Poll, PollError, Stage};
use disruptor_pipeline::{
    BatchError, Builder, Closed, Sequence, TimedPublishError, TryBatchError, TryPublishError, disruptor,
};

/// The first sequence that can't be claimed: 2^60, minus some headroom for refused claims.
const END: Sequence = (1 << 60) - (1 << 50);

const USED_UP: &str = "the pipeline is closed: it has used all of its 2^60 sequences; start a new pipeline";

/// Publishes up to the last sequence by several methods, and asserts that each method then reports the end.
macro_rules! publish_to_the_last_sequence {
    ($producers:ident) => {
        within("the last sequence", || {
            let mut seen = Vec::new();
            let pipeline = disruptor! {
                event: i64;
                ring: 8;
                producers: $producers;
                wait: Yielding::default();
                work(&*, sequence) = |value, n| seen.push((n, *value));
                < work >
            };
            let (refusals, _) = pipeline
                .begin_at(END - 10)
                .run(|producer| {
                    let mut value = END - 10..;
                    let mut next = || value.next().expect("more");
                    assert_eq!(producer.publish(|event| *event = next()).expect("open"), END - 10);
                    assert_eq!(producer.published(), END - 9);
                    let batch = producer.publish_batch(4, |batch| batch.for_each(|event| *event = next()));
                    assert_eq!(batch.expect("open"), END - 9..END - 5);
                    let mut claim = producer.claim(4).expect("open");
                    claim.iter_mut().for_each(|event| *event = next());
                    assert_eq!(claim.publish(), END - 5..END - 1);
                    assert_eq!(producer.publish(|event| *event = next()).expect("open"), END - 1);
                    let one = producer.publish(|_| unreachable!()).expect_err("the end").to_string();
                    let Err(TryPublishError::Closed(again)) = producer.try_publish(|_| unreachable!()) else {
                        panic!("the end")
                    };
                    let Err(TimedPublishError::Closed(timed)) = producer.publish_within(LONG, |_| ()) else {
                        panic!("the end")
                    };
                    let Err(BatchError::Closed(claim)) = producer.claim(2).map(drop) else {
                        panic!("the end")
                    };
                    [one, again.to_string(), timed.to_string(), claim.to_string()]
                })
                .expect("no stage fails");
            assert!(refusals.iter().all(|refusal| refusal == USED_UP), "{refusals:?}");
            let expected: Vec<_> = (END - 10..END).map(|n| (n, n)).collect();
            assert_eq!(seen, expected);
        })
    };
}

#[test]
fn a_single_producer_gets_an_error_after_the_last_sequence() {
    publish_to_the_last_sequence!(single);
}

#[test]
fn one_of_several_producers_gets_an_error_after_the_last_sequence() {
    publish_to_the_last_sequence!(multi);
}

/// The call publishes nothing, doesn't wait, and closes the pipeline.
#[test]
fn a_batch_across_the_last_sequence_is_refused_as_a_whole() {
    within("a batch across the end", || {
        let pipeline = disruptor! { event: i64; ring: 8; < work >; work(&*) = |_| (); };
        let (mut producer, running) = pipeline.begin_at(END - 3).spawn().expect("starts");
        let refused = producer.try_publish_batch(4, |_| unreachable!("it is refused"));
        let Err(TryBatchError::Closed(closed)) = refused else { panic!("{refused:?}") };
        assert_eq!(closed.to_string(), USED_UP);
        assert!(!closed.is_halted() && closed.failure().is_none());
        drop_and_join(producer, running);
    });
}

/// Several producers wait on a full ring when the sequences run out. Each gets an error, and the stage
/// handles everything that was published.
#[test]
fn producers_that_wait_when_sequences_run_out_get_an_error() {
    within("blocked producers", || {
        let seen = shared_list();
        let witness = Arc::clone(&seen);
        let pipeline = disruptor! {
            event: i64;
            ring: 4;
            producers: multi;
            wait: Blocking::default();
            producer_wait: Blocking::default();
            first(&*) = |_| std::thread::sleep(std::time::Duration::from_micros(20));
            last(&*, sequence) = move |_, n| witness.locked().push(n);
            < first + last >
        };
        let (producer, running) = pipeline.begin_at(END - 200).spawn().expect("starts");
        let publishing = (1..=3).map(|size| {
            let mut producer = producer.clone();
            thread::spawn(move || {
                let mut published = Vec::new();
                loop {
                    match producer.publish_batch(size, |_| ()) {
                        Ok(sequences) => published.extend(sequences),
                        Err(BatchError::Closed(closed)) => return (published, closed.to_string()),
                        Err(error) => panic!("{error}"),
                    }
                }
            })
        });
        let publishing: Vec<_> = publishing.collect();
        drop(producer);
        let mut published = Vec::new();
        for thread in publishing {
            let (own, told) = thread.join().expect("no panic");
            assert_eq!(told, USED_UP);
            published.extend(own);
        }
        join_stages(running);
        published.sort_unstable();
        assert_eq!(*seen.locked(), published);
        // The refused claim had at most three events, so the last published sequence is close to the end.
        assert!((END - 2..=END).contains(&(published[published.len() - 1] + 1)), "{:?}", published.last());
    });
}

#[derive(Default)]
struct Pair {
    value: i64,
    double: i64,
}

/// Publishes events from `first` on, with gaps among them, to stages of every kind.
fn check_pipeline_from(first: Sequence) {
    within("high sequences", move || {
        let (mut seen, mut slices) = (Vec::new(), Vec::new());
        let pipeline = disruptor! {
            event: Pair;
            ring: 4;
            producers: multi;
            wait: Yielding::default();
            double(&value, &mut double) { batch: 3 } = |value, double| *double = value.wrapping_mul(2);
            check(&value, &double, sequence) = |value, double, n| seen.push((n, *value, *double));
            slices(&[*], sequence) = |events, n| {
                slices.extend((n..).zip(events.iter().map(|event| event.value)))
            };
            spread(&value) = |_| ();
            < double + check -> slices > < double -> [spread; 2] >
        };
        let mut expected = Vec::new();
        let fed = pipeline.begin_at(first).run(|producer| {
            for round in 0..60 {
                match round % 4 {
                    0 => producer.claim(3).expect("open").abort(),
                    1 => {
                        let args = [round, round + 1];
                        let fill = |event: &mut Pair, n: Sequence, value: i64| {
                            event.value = value;
                            expected.push((n, value));
                        };
                        producer.publish_batch_with(fill, args.map(|value| (value,))).expect("open");
                    }
                    _ => {
                        let n = producer.publish(|event| event.value = round).expect("open");
                        expected.push((n, round));
                    }
                }
            }
        });
        fed.expect("no stage fails");
        assert_eq!(expected[0].0, first + 3, "after the first claim");
        assert_eq!(expected[expected.len() - 1].0, first + 15 * 7 - 1);
        assert_eq!(slices, expected);
        let doubled: Vec<_> = expected.into_iter().map(|(n, value)| (n, value, 2 * value)).collect();
        assert_eq!(seen, doubled);
    });
}

#[test]
fn stamps_wrap_around_without_losing_events() {
    for rounds in [1_i64 << 13, 1 << 15, 1 << 30, 1 << 31, 1 << 32, 5 << 30] {
        for before in [1, 4, 50] {
            check_pipeline_from(rounds * 4 - before);
        }
    }
}

#[test]
fn sequences_can_use_every_bit_below_the_flags() {
    for first in [(1 << 59) - 50, END - 15 * 7, (1 << 32) - 50, (1 << 53) - 7] {
        check_pipeline_from(first);
    }
}

#[test]
fn a_built_poller_begins_at_the_first_sequence_of_the_stream() {
    within("a poller", || {
        let mut builder = Builder::single(8, i64::default);
        builder.begin_at(END - 2).handle_events_with([Stage::poller("audit", OnDrop::Release)]);
        let built = builder.build().expect("one stage");
        let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("starts");
        let mut audit = pollers.take("audit").expect("declared");
        for value in [5, 6] {
            producer.publish_value(value);
        }
        let refused: Result<_, Closed> = producer.publish(|_| ());
        assert_eq!(refused.expect_err("the end").to_string(), USED_UP);
        let mut seen = Vec::new();
        let polled = audit.poll(|event, n, _| seen.push((n, *event))).expect("open");
        assert_eq!((polled, &seen[..]), (Poll::Handled(2), &[(END - 2, 5), (END - 1, 6)][..]));
        let Err(PollError::Closed(closed)) = audit.poll(nothing) else { panic!("the end") };
        assert_eq!(closed.to_string(), USED_UP);
        drop_and_join((producer, audit, pollers), running);
    });
}

#[test]
fn a_declared_poller_begins_at_the_first_sequence_of_the_stream() {
    within("a declared poller", || {
        let pipeline = disruptor! { event: i64; ring: 8; audit { poll: release }; < audit > };
        let (mut producer, running, mut pollers) =
            pipeline.begin_at(100).spawn_with_pollers().expect("starts");
        producer.publish_value(7);
        let mut seen = Vec::new();
        let polled = pollers.audit.poll(|event, n, _| seen.push((n, *event))).expect("open");
        assert_eq!((polled, &seen[..]), (Poll::Handled(1), &[(100, 7)][..]));
        drop_and_join((producer, pollers), running);
    });
}

#[test]
fn built_stages_of_several_producers_begin_at_the_first_sequence_of_the_stream() {
    within("several producers", || {
        let mut builder = Builder::multi(8, i64::default);
        let seen = shared_list();
        let sees = Arc::clone(&seen);
        let work = move |event: &i64, n: Sequence, _: bool| sees.locked().push((n, *event));
        builder.begin_at(100).handle_events_with([Stage::new("work", work)]);
        let (mut producer, running) = start_built(builder);
        producer.publish_values(0..20);
        drop_and_join(producer, running);
        assert_eq!(*seen.locked(), (0..20).map(|n| (100 + n, n)).collect::<Vec<_>>());
    });
}

/// An out-of-range start sequence is clamped to the nearest valid sequence.
#[test]
fn begin_at_clamps_sequences_that_do_not_exist() {
    for first in [i64::MIN, -1, i64::MAX, END + 1, 1 << 61] {
        within("impossible first sequences", move || {
            let pipeline = disruptor! { event: i64; ring: 8; < work >; work(&*) = |_| (); };
            let (mut producer, running) = pipeline.begin_at(first).spawn().expect("starts");
            let published = producer.publish(|_| ());
            assert_eq!(published.ok(), (first < 0).then_some(0));
            drop_and_join(producer, running);
        });
    }
}
