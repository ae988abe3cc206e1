//! Publishing single events and batches: with and without free slots, around the end of the ring, by one
//! producer and by several.

use std::thread;

use crate::common::{Gate, Publishing, catch, drop_and_join, until, within};
use disruptor_pipeline::wait::{Idle, Wait};
use disruptor_pipeline::{Batch, BatchError, TooLarge, TryBatchError, TryPublishError, disruptor};

/// A pipeline whose stage waits at a gate before each event and asserts the order of the events.
macro_rules! held {
    ($producers:ident, $ring:tt, $gate:ident) => {{
        let gate = $gate.clone();
        let mut seen = Vec::new();
        disruptor! {
            event: i64;
            ring: $ring;
            producers: $producers;
            work(&*, sequence, end_of_batch) { batch: 1 } = move |value, sequence, _| {
                gate.pass();
                assert_eq!(seen.len() as i64, sequence);
                seen.push(*value);
            };
            < work >
        }
    }};
}

macro_rules! full {
    ($producers:ident, $ring:tt) => {{
        let gate = Gate::default();
        let (mut producer, running) = held!($producers, $ring, gate).spawn().expect("starts");
        assert_eq!(producer.ring_size(), $ring);
        for n in 0..$ring {
            assert_eq!(producer.try_publish(|event| *event = n).expect("a slot is free"), n);
        }
        let full = producer.try_publish(|_| panic!("written"));
        assert!(matches!(full, Err(TryPublishError::Full)), "{full:?}");
        let full = producer.try_publish_batch(1, |_| panic!("written"));
        assert!(matches!(full, Err(TryBatchError::Full)), "{full:?}");
        let monitor = running.monitor();
        assert_eq!((monitor.free_slots(), monitor.published()), (0, $ring));
        gate.open();
        until("the ring is empty", || monitor.free_slots() == $ring);
        let all = producer.try_publish_batch($ring, |batch| assert_eq!(batch.len(), $ring));
        assert_eq!(all.expect("every slot is free"), $ring..2 * $ring);
        drop_and_join(producer, running);
    }};
}

#[test]
fn a_ring_is_full_only_when_every_slot_is_taken() {
    with_ring_sizes!(full: 1 2 4 64);
}

macro_rules! too_large {
    ($producers:ident, $ring:tt) => {{
        let gate = Gate::default();
        let (mut producer, running) = held!($producers, $ring, gate).spawn().expect("starts");
        for _ in 0..2 {
            let error = TooLarge { requested: $ring + 1, ring: $ring };
            let refused = producer.publish_batch($ring + 1, |_| panic!("written"));
            assert!(matches!(refused, Err(BatchError::TooLarge(told)) if told == error), "{refused:?}");
            let refused = producer.try_publish_batch($ring + 1, |_| panic!("written"));
            assert!(matches!(refused, Err(TryBatchError::TooLarge(told)) if told == error), "{refused:?}");
            let told = "is larger than the ring, which has";
            assert!(refused.expect_err("too large").to_string().contains(told));
            // Fill the ring, so that the next attempt checks for the same error on a full ring.
            while producer.try_publish(|_| {}).is_ok() {}
        }
        assert_eq!(running.monitor().published(), $ring);
        gate.open();
        drop_and_join(producer, running);
    }};
}

#[test]
fn a_batch_larger_than_the_ring_is_refused_at_once() {
    with_ring_sizes!(too_large: 1 2 8);
}

macro_rules! empty_batches {
    ($producers:ident, $ring:tt) => {{
        let gate = Gate::default();
        let (mut producer, running) = held!($producers, $ring, gate).spawn().expect("starts");
        for n in 0..=$ring {
            let mut called = 0;
            let sequences = producer.publish_batch(0, |batch| called += 1 + batch.count());
            assert_eq!(sequences.expect("nothing is asked for"), n..n);
            let sequences = producer.try_publish_batch(0, |batch| called += 1 + batch.count());
            assert_eq!(sequences.expect("nothing is asked for"), n..n);
            assert!(called <= 2);
            assert_eq!(producer.try_publish(|_| {}).is_ok(), n < $ring);
        }
        gate.open();
        drop_and_join(producer, running);
    }};
}

#[test]
fn an_empty_batch_succeeds_even_in_a_full_ring() {
    with_ring_sizes!(empty_batches: 1 2 8);
}

/// Other producers wait on the full ring. An empty batch needs no slot, so it doesn't queue with them.
#[test]
fn an_empty_batch_does_not_queue_behind_blocked_producers() {
    within("an empty batch beside blocked producers", || {
        let gate = Gate::default();
        let (mut producer, running) = held!(multi, 2, gate).spawn().expect("starts");
        let (mut blocked, mut other, mut third) = (producer.clone(), producer.clone(), producer.clone());
        producer.publish_sequences(0..2);
        let monitor = running.monitor();
        let blocked = thread::spawn(move || blocked.publish(|_| {}).map(drop));
        until("it waits", || monitor.published() == 3);
        let tried = other.try_publish_batch(0, |_| {}).map(|sequences| sequences.is_empty());
        let empty =
            thread::spawn(move || third.publish_batch(0, |_| {}).map(|sequences| sequences.is_empty()));
        until("an empty batch is published", || empty.is_finished());
        assert!(empty.join().expect("no panic").expect("open"));
        assert!(tried.expect("an empty batch always fits"));
        gate.open();
        blocked.join().expect("no panic").expect("open");
        drop_and_join((producer, other), running);
    });
}

macro_rules! wrap_around_the_ring {
    ($producers:ident, $ring:tt) => {{
        let (ring, gate) = ($ring as usize, Gate::default());
        gate.open();
        let (mut producer, running) = held!($producers, $ring, gate).spawn().expect("starts");
        let mut next = 0;
        // Tries every batch length at every starting slot.
        for round in 0..2 * ring {
            for count in 0..=ring {
                let at = next as usize % ring;
                let write = |batch: Batch<'_, i64>| {
                    assert_eq!(batch.len(), count);
                    let (before, after) = batch.into_slices();
                    assert_eq!(
                        (before.len(), after.len()),
                        (count.min(ring - at), count.saturating_sub(ring - at))
                    );
                    before.iter_mut().chain(after).zip(next..).for_each(|(event, n)| *event = n);
                };
                let sequences = producer.publish_batch(count, write).expect("open");
                assert_eq!(sequences, next..next + count as i64);
                next = sequences.end;
            }
            if round % 2 == 0 {
                assert_eq!(producer.publish_value(next), next);
                next += 1;
            }
        }
        let monitor = running.monitor();
        drop_and_join(producer, running);
        assert_eq!(monitor.stage("work").expect("there is one").cursor, next);
    }};
}

#[test]
fn batches_wrap_around_the_end_of_the_ring() {
    with_ring_sizes!(wrap_around_the_ring: 1 2 8);
}

/// This includes batches that wrap around the end of the ring.
#[test]
fn events_after_an_aborted_batch_reuse_its_slots() {
    const RING: usize = 8;
    let mut seen = Vec::new();
    let pipeline = disruptor! { event: i64; ring: 8; work(&*) = |value| seen.push(*value); < work > };
    let fed = pipeline.run(|producer| {
        let mut next = 0;
        for count in 1..=RING {
            for after in 1..=RING {
                let given_up = catch(|| {
                    producer.publish_batch(count, |mut batch| {
                        batch.by_ref().for_each(|event| *event = -1);
                        panic!("the writer's");
                    })
                });
                assert!(given_up.is_err());
                for _ in 0..after {
                    assert_eq!(producer.publish_value(next), next);
                    next += 1;
                }
            }
        }
        next
    });
    let (count, _) = fed.expect("no stage fails");
    assert_eq!(seen, Vec::from_iter(0..count));
}

/// Panics instead of waiting for a free slot.
#[derive(Clone, Copy)]
struct PanickingWait;

impl Wait for PanickingWait {
    const BLOCKS: bool = false;

    fn idle(&mut self, _: u32) -> Idle {
        panic!("no room")
    }
}

/// The wait strategy panics. This is tested at every slot of the ring, and for batches that wrap around.
#[test]
fn a_producer_goes_on_at_the_same_sequence_after_its_wait_panicked() {
    const RING: usize = 8;
    let pipeline = disruptor! {
        event: i64;
        ring: 8;
        producer_wait: PanickingWait;
        work(&*) { poll: release };
        < work >
    };
    let fed = pipeline.run_with_pollers(|producer, pollers| {
        let (mut work, mut next, mut seen) = (pollers.work, 0, 0);
        for count in (1..=RING).cycle().take(10 * RING) {
            while producer.try_publish(|event| *event = next).is_ok() {
                next += 1;
            }
            let waits = catch(|| producer.publish_batch(count, |_| ()));
            assert!(waits.is_err(), "there was no room for {count}");
            work.take(count)
                .poll(|value, sequence, _| {
                    assert_eq!((*value, sequence), (seen, seen));
                    seen += 1;
                })
                .expect("open");
            assert_eq!(producer.publish_value(next), next);
            next += 1;
        }
    });
    fed.expect("no stage fails");
}

#[test]
fn a_batch_of_zero_sized_events_is_one_slice() {
    let mut seen = 0;
    let pipeline = disruptor! {
        event: ();
        ring: 8;
        count(&[*]) = |there: &[()]| seen += there.len();
        < count >
    };
    let fed = pipeline.run(|producer| {
        for count in (0..=8).chain([5, 7, 5]) {
            let write = |batch: Batch<'_, ()>| {
                let (before, after) = batch.into_slices();
                assert_eq!((before.len(), after.len()), (count, 0));
            };
            producer.publish_batch(count, write).expect("open");
        }
    });
    fed.expect("no stage fails");
    assert_eq!(seen, 36 + 17);
}

macro_rules! keep_old_contents {
    ($producers:ident, $ring:tt) => {{
        let mut seen = Vec::new();
        let pipeline = disruptor! {
            event: i64 = 7;
            ring: $ring;
            producers: $producers;
            work(&*) = |value| seen.push(*value);
            < work >
        };
        let fed = pipeline.run(|producer| {
            producer.publish_batch($ring, |mut batch| *batch.next().expect("one") = 1).expect("open");
            producer.publish(|event| *event += 1).expect("open");
        });
        fed.expect("no stage fails");
        let mut expected = vec![7; $ring];
        expected[0] = 1;
        expected.push(2);
        assert_eq!(seen, expected);
    }};
}

#[test]
fn a_slot_keeps_its_old_contents_until_they_are_overwritten() {
    with_ring_sizes!(keep_old_contents: 1 2 8);
}

macro_rules! publish_together {
    ($producers:ident, $ring:tt) => {{
        let gate = Gate::default();
        gate.open();
        let (mut producer, running) = held!($producers, $ring, gate).spawn().expect("starts");
        let monitor = running.monitor();
        for first in (0..8).map(|round| round * $ring) {
            let write = |batch: Batch<'_, i64>| {
                for event in batch {
                    *event = 1;
                    // The claim covers the whole ring, so the stage has handled all earlier events. It must
                    // not see any claimed event.
                    assert_eq!(monitor.stage("work").expect("there is one").cursor, first);
                }
            };
            assert_eq!(producer.publish_batch($ring, write).expect("open"), first..first + $ring);
        }
        drop_and_join(producer, running);
    }};
}

#[test]
fn a_batch_is_invisible_until_all_of_it_is_written() {
    with_ring_sizes!(publish_together: 1 2 8);
}

#[test]
fn batches_of_several_producers_do_not_interleave() {
    within("batches of several producers", || {
        let mut seen: Vec<(usize, usize)> = Vec::new();
        let pipeline = disruptor! {
            event: (usize, usize) = (0, 0);
            ring: 8;
            producers: multi;
            work(&*) = |event| seen.push(*event);
            < work >
        };
        let fed = pipeline.run(|producer| {
            thread::scope(|scope| {
                for id in 0..4 {
                    let mut producer = producer.clone();
                    scope.spawn(move || {
                        for number in 0..2_000 {
                            let fill = |batch: Batch<'_, _>| batch.for_each(|event| *event = (id, number));
                            producer.publish_batch(1 + (number + id) % 8, fill).expect("open");
                        }
                    });
                }
            });
        });
        fed.expect("no stage fails");
        let mut next = [0; 4];
        let mut rest = &seen[..];
        while let Some(&(id, number)) = rest.first() {
            assert_eq!(number, next[id], "batches of producer {id} in order");
            next[id] += 1;
            let (batch, others) = rest.split_at(1 + (number + id) % 8);
            assert!(batch.iter().all(|event| *event == (id, number)), "{batch:?}");
            rest = others;
        }
        assert_eq!(next, [2_000; 4]);
    });
}
