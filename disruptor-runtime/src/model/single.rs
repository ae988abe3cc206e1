//! One producer: claim, publish, wrap around.
//!
//! Bounds: two threads, a ring of two slots, and four events. Both slots are reused, and the stage may be at
//! any event when that happens. The producer reuses one slot after reading the gates, and the other slot
//! based on its cached limit. A fifth event would behave like the third. The wait strategies yield instead of
//! parking, because the fences used in parking could hide a missing ordering on the progress words.

use super::{Model, check, join, yields};
use crate::Batch;
use crate::barrier::{After, Head};

#[test]
fn no_event_is_lost_doubled_or_overwritten() {
    check(3, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.yielding::<After<0>>();
        let stage = model.reads::<Head, ()>(0, yields());
        for value in 1..=4 {
            let sequence = producer.send(value);
            assert_eq!(sequence, value as i64 - 1);
        }
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3, 4]);
        model.ends_well();
    });
}

/// The batch wraps around the end of the ring.
#[test]
fn a_batch_is_published_as_a_whole() {
    check(3, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.yielding::<After<0>>();
        let stage = model.reads::<Head, ()>(0, yields());
        producer.send(1);
        assert_eq!(producer.send_pair(2), 1..3);
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3]);
        model.ends_well();
    });
}

/// `try_publish` fails until the stage has handled the slot's previous event, and must succeed eventually.
#[test]
fn try_publish_succeeds_once_the_stage_has_freed_a_slot() {
    check(3, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.yielding::<After<0>>();
        let stage = model.reads::<Head, ()>(0, yields());
        for value in 1..=4 {
            while producer.try_publish(|event| event.set(value)).is_err() {
                loom::thread::yield_now();
            }
        }
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3, 4]);
        model.ends_well();
    });
}

/// The first two events are claimed together and published one by one. Each remaining event is claimed
/// separately, because the ring has no room for two more.
#[test]
fn publish_each_loses_no_event_with_a_room_check_per_two_events() {
    each_by::<2>();
}

/// In this model the fast path needs only one free slot, so the producer also takes the fast path when it
/// reuses slots.
#[test]
fn publish_each_loses_no_event_with_a_room_check_per_event() {
    each_by::<1>();
}

fn each_by<const STRETCH: usize>() {
    check(3, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.yielding::<After<0>>();
        let stage = model.reads::<Head, ()>(0, yields());
        let write = |event: &mut super::Event, index: usize| event.set(index as u64 + 1);
        producer.publish_each_by::<STRETCH>(4, write).expect("it is open");
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3, 4]);
        model.ends_well();
    });
}

/// The first two batches, of one event each, are claimed together and published one by one. Each remaining
/// batch is claimed separately.
#[test]
fn publish_batches_loses_no_event_with_a_room_check_per_two_batches() {
    batches_by::<2>();
}

/// In this model the fast path needs room for only one batch, so the producer also takes the fast path when
/// it reuses slots.
#[test]
fn publish_batches_loses_no_event_with_a_room_check_per_batch() {
    batches_by::<1>();
}

fn batches_by<const AT_ONCE: usize>() {
    check(3, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.yielding::<After<0>>();
        let stage = model.reads::<Head, ()>(0, yields());
        let write = |batch: Batch<'_, super::Event>, first: usize| {
            batch.zip(first..).for_each(|(event, index)| event.set(index as u64 + 1));
        };
        producer.publish_batches_by::<AT_ONCE>(4, 1, 1, write).expect("it is open");
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3, 4]);
        model.ends_well();
    });
}
