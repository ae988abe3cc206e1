//! `publish_each` and `publish_batches`, which publish any number of events in one call, even more than the
//! ring has slots.

use std::sync::Arc;

use crate::common::{Locked, Publishing, catch, drop_and_join, shared_list, until, within};
use disruptor_pipeline::{Batch, BatchError, Closed, Monitor, Publisher, TooLarge, disruptor};

/// Numbers the events of a batch.
fn number_events(batch: Batch<'_, i64>, from: i64) {
    batch.zip(from..).for_each(|(event, value)| *event = value);
}

/// Publishes runs of numbered events of every length, starting at every slot of the ring. Returns the number
/// of events.
fn publish_each_length(producer: &mut impl Publisher<Event = i64>) -> i64 {
    let (ring, mut next) = (producer.ring_size(), 0);
    for count in (0..70).chain([2 * ring, 3 * ring + 1, 1_000]) {
        let mut indices = 0..count;
        producer
            .publish_each(count, |event, index| {
                assert_eq!(Some(index), indices.next());
                *event = next + index as i64;
            })
            .expect("open");
        assert_eq!(indices.len(), 0);
        next += count as i64;
        assert_eq!(producer.publish_value(next), next);
        next += 1;
    }
    next
}

/// Like `publish_each_length`, in batches. In the ring of 2,048 slots, a single producer reserves room for
/// sixteen batches at a time.
fn publish_batches_of_each_length(producer: &mut impl Publisher<Event = i64>) -> i64 {
    let (ring, mut next) = (producer.ring_size(), 0);
    for size in [1, 2, 7, 8].into_iter().filter(|size| *size <= ring) {
        for count in [0, 1, size - 1, size, 16 * size - 1, 16 * size, 16 * size + 1, 1_000, 2 * ring + 3] {
            let mut firsts = (0..count).step_by(size);
            producer
                .publish_batches(count, size, |batch, first| {
                    assert_eq!((Some(first), batch.len()), (firsts.next(), size.min(count - first)));
                    number_events(batch, next + first as i64);
                })
                .expect("open");
            assert_eq!(firsts.next(), None);
            next += count as i64;
        }
    }
    next
}

macro_rules! publish_in_order {
    ($producers:ident, $ring:tt) => {{
        publish_in_order!($producers, $ring, publish_each_length);
        publish_in_order!($producers, $ring, publish_batches_of_each_length);
    }};
    ($producers:ident, $ring:tt, $publish:ident) => {{
        let pipeline = disruptor! {
            event: i64;
            ring: $ring;
            producers: $producers;
            work(&*, sequence) = |value, sequence| assert_eq!(*value, sequence);
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let published = $publish(&mut producer);
        let monitor = running.monitor();
        drop_and_join(producer, running);
        assert_eq!(monitor.stage("work").expect("there is one").cursor, published);
    }};
}

#[test]
fn one_call_publishes_more_events_than_the_ring_holds_in_order() {
    with_ring_sizes!(publish_in_order: 1 8 16 64 2048);
}

/// Each event is visible, and wakes parked stages, before the next one is written.
macro_rules! visible_at_once {
    ($producers:ident, $ring:tt) => {{
        visible_at_once!($producers, $ring, Blocking::default());
        visible_at_once!($producers, $ring, LiteBlocking::default());
    }};
    ($producers:ident, $ring:tt, $wait:expr) => {{
        let pipeline = disruptor! {
            event: i64;
            ring: $ring;
            producers: $producers;
            wait: $wait;
            work(&*) = |_| {};
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let monitor = running.monitor();
        let handled = |before: usize| {
            let cursor = || monitor.stage("work").expect("there is one").cursor;
            until("what was written is handled", || cursor() == before as i64);
        };
        producer.publish_each(40, |_, index| handled(index)).expect("open");
        producer.publish_batches(90, 2, |_, first| handled(40 + first)).expect("open");
        drop_and_join(producer, running);
    }};
}

#[test]
fn each_event_of_a_long_call_is_visible_at_once() {
    with_ring_sizes!(visible_at_once: 2 64 2048);
}

fn publish_each_until_panic(producer: &mut impl Publisher<Event = i64>, fatal: usize) {
    let write =
        |event: &mut i64, index| *event = if index == fatal { panic!("no more") } else { index as i64 };
    producer.publish_each(100, write).expect("open");
}

fn publish_batches_until_panic(producer: &mut impl Publisher<Event = i64>, fatal: usize) {
    let write = |batch: Batch<'_, i64>, first: usize| {
        number_events(batch, first as i64);
        assert!(first < fatal, "no more");
    };
    producer.publish_batches(100, 3, write).expect("open");
}

macro_rules! panic_at_each_position {
    ($producers:ident, $ring:tt) => {{
        // A single producer reserves room for 32 events or 16 batches at a time. The test panics at the first
        // event of a reservation, at its last event, in its middle, and after the first reservation.
        panic_at_each_position!($producers, $ring, publish_each_until_panic, [0, 31, 41, 70]);
        panic_at_each_position!($producers, $ring, publish_batches_until_panic, [0, 45, 54, 96]);
    }};
    ($producers:ident, $ring:tt, $publish:ident, $fatal:expr) => {{
        let handled = shared_list();
        let keeps = Arc::clone(&handled);
        let pipeline = disruptor! {
            event: i64;
            ring: $ring;
            producers: $producers;
            work(&*) = move |value| keeps.locked().push(*value);
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        for fatal in $fatal {
            let unwound = catch(|| $publish(&mut producer, fatal));
            assert_eq!(unwound.expect_err("it panics").downcast_ref(), Some(&"no more"));
            producer.publish_value(-1);
        }
        drop_and_join(producer, running);
        let expected: Vec<i64> = $fatal.into_iter().flat_map(|fatal| (0..fatal as i64).chain([-1])).collect();
        assert_eq!(*handled.locked(), expected);
    }};
}

#[test]
fn a_panic_in_a_long_call_publishes_only_the_events_before_it() {
    with_ring_sizes!(panic_at_each_position: 4 64 2048);
}

fn publish_each_without_end(
    producer: &mut impl Publisher<Event = i64>,
    mut written: impl FnMut(usize),
) -> Result<(), Closed> {
    producer.publish_each(usize::MAX, |_, index| written(index))
}

fn publish_batches_without_end(
    producer: &mut impl Publisher<Event = i64>,
    mut written: impl FnMut(usize),
) -> Result<(), Closed> {
    producer.publish_batches(usize::MAX, 2, |_, first| written(first)).map_err(|refused| match refused {
        BatchError::Closed(closed) => closed,
        BatchError::TooLarge(refused) => panic!("{refused}"),
    })
}

macro_rules! end_while_publishing {
    ($producers:ident, $ring:tt) => {{
        // A producer checks for shutdown once every thirty-two events, or sixteen batches of two.
        end_while_publishing!($producers, $ring, publish_each_without_end);
        end_while_publishing!($producers, $ring, publish_batches_without_end);
    }};
    ($producers:ident, $ring:tt, $publish:ident) => {{
        for end in [Monitor::halt, Monitor::drain] {
            let mut next = 0;
            let pipeline = disruptor! {
                event: i64;
                ring: $ring;
                producers: $producers;
                work(sequence) { batch: 1 } = move |sequence| {
                    assert_eq!(sequence, next);
                    next += 1;
                };
                < work >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            let monitor = running.monitor();
            let mut written = 0;
            let refused = $publish(&mut producer, |index| {
                written = index;
                if index == 1_000 {
                    end(&monitor);
                }
            });
            refused.expect_err("the pipeline was ended");
            assert!((1_000..1_032).contains(&written), "the end was seen {} events later", written - 1_000);
            drop_and_join(producer, running);
        }
    }};
}

#[test]
fn a_long_call_notices_the_end_within_thirty_two_events() {
    with_ring_sizes!(end_while_publishing: 4 64 2048);
}

macro_rules! too_large {
    ($producers:ident, $ring:tt) => {{
        let pipeline = disruptor! {
            event: i64;
            ring: $ring;
            producers: $producers;
            work(&*) = |_| {};
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let refused = producer.publish_batches(1_000_000, $ring + 1, |_, _| panic!("there is no such batch"));
        let Err(BatchError::TooLarge(refused)) = refused else { panic!("{refused:?}") };
        assert_eq!(refused, TooLarge { requested: $ring + 1, ring: $ring });
        // The last batch may be shorter than `size`.
        producer
            .publish_batches(2, usize::MAX, |batch, _| assert_eq!(batch.len(), 2))
            .expect("two have room");
        let none = catch(|| producer.publish_batches(1, 0, |_, _| {}));
        let why = none.expect_err("no batch is empty");
        assert!(why.downcast_ref::<&str>().is_some_and(|why| why.contains("`size` is 0")));
        drop_and_join(producer, running);
    }};
}

#[test]
fn publish_batches_refuses_sizes_of_zero_and_above_the_ring() {
    with_ring_sizes!(too_large: 4 2048);
}
