//! Aborted claims: no stage sees them, their slots are reused, and no thread waits for them.
//!
//! A panic in a writer aborts its claim through the same calls. That case has no model, because loom can't
//! switch threads during a panic.
//!
//! Bounds: two producers, one stage, a ring of two slots, and three claims. One claim is aborted, and its
//! slot is reused.

use super::{Model, check, read};
use crate::barrier::{After, Head};
use crate::memory::Memory;
use crate::sync::{Ordering, thread};
use crate::wait::{Blocking, Yielding};

#[test]
fn no_stage_sees_an_aborted_claim() {
    check(1, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.yielding::<After<0>>();
        let mut second = first.clone();
        let stage = model.reads::<Head, ()>(0, Yielding::default());
        let gives_up = thread::spawn(move || {
            let mut claim = second.claim(1).expect("it is open");
            claim[0].set(66);
            claim.abort();
        });
        for value in 1..=2 {
            first.publish(|event| event.set(value)).expect("it is open");
        }
        drop(first);
        gives_up.join().expect("no panic");
        assert_eq!(read(stage), [1, 2]);
        model.ends_well();
    });
}

/// The slot of the aborted claim is reused as the second slot of a batch in the next lap. A stage that finds
/// the batch's first event must also find the second.
#[test]
fn a_batch_over_the_slot_of_an_old_gap_is_handled_as_a_whole() {
    check(2, || {
        let model = Model::<_, 1>::multi();
        let mut producer = model.yielding::<After<0>>();
        let stage = model.reads::<Head, ()>(0, Yielding::default());
        producer.publish(|event| event.set(1)).expect("it is open");
        producer.claim(1).expect("it is open").abort();
        let both =
            producer.publish_batch(2, |batch| batch.zip(2..).for_each(|(event, value)| event.set(value)));
        assert_eq!(both.expect("it is open"), 2..4);
        drop(producer);
        assert_eq!(read(stage), [1, 2, 3]);
        model.ends_well();
    });
}

/// Only the first stage reads the producers' stamps. The second stage learns from the first stage's progress
/// word that there may be gaps.
#[test]
fn stages_omit_a_gap_and_are_woken_by_it() {
    check(1, || {
        let model = Model::<_, 2>::multi();
        let mut producer = model.producer::<After<1>, Blocking, _>(Blocking::after(0));
        let before = model.reads::<Head, Blocking>(0, Blocking::after(0));
        let behind = model.reads::<After<0>, Blocking>(1, Blocking::after(0));
        let mut claim = producer.claim(1).expect("it is open");
        claim[0].set(66);
        drop(claim);
        producer.publish(|event| event.set(1)).expect("it is open");
        drop(producer);
        assert_eq!((read(before), read(behind)), (vec![1], vec![1]));
        model.ends_well();
    });
}

/// Dropping the producer aborts its leaked claim and wakes the stage, which may be parked waiting for that
/// claim.
#[test]
fn dropping_a_producer_ends_its_leaked_claim() {
    check(3, || {
        let model = Model::<_, 1>::multi();
        let mut producer = model.producer::<After<0>, Blocking, _>(Blocking::after(0));
        let stage = model.reads::<Head, Blocking>(0, Blocking::after(0));
        producer.publish(|event| event.set(1)).expect("it is open");
        std::mem::forget(producer.claim(1).expect("it is open"));
        drop(producer);
        assert_eq!(read(stage), [1]);
        model.ends_well();
    });
}

/// Waits until the only stage has handled every event below `next`. It only reads the stage's progress, so it
/// can't hide a lost wake-up.
fn until_handled<const STAGES: usize>(model: &Model<crate::publication::Multi<2>, STAGES>, next: i64) {
    while crate::progress::count(model.0.stage(0).word.load(Ordering::Acquire)) < next {
        thread::yield_now();
    }
}

/// A second producer has already published the event after the open claim. Aborting the claim must wake the
/// stage, because that producer sends no further wake-up.
#[test]
fn a_stage_parked_at_a_claim_is_woken_by_its_abort() {
    check(2, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.producer::<After<0>, Blocking, _>(Blocking::after(0));
        let mut second = first.clone();
        let stage = model.reads::<Head, Blocking>(0, Blocking::after(0));
        let claim = first.claim(1).expect("it is open");
        second.publish(|event| event.set(1)).expect("it is open");
        drop(claim);
        until_handled(&model, 2);
        drop((first, second));
        assert_eq!(read(stage), [1]);
        model.ends_well();
    });
}
