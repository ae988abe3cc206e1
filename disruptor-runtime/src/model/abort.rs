//! Aborted claims: no stage sees them, their slots are reused, and no thread waits for them.
//!
//! A panic in a writer aborts its claim through the same calls. That case has no model, because loom can't
//! switch threads during a panic.
//!
//! Bounds: two producers, one stage, a ring of two slots, and three claims. One claim is aborted, and its
//! slot is reused.

use super::{Model, check, join, parks, yields};
use crate::barrier::{After, Head};
use crate::memory::Memory;
use crate::sync::{Ordering, thread};
use crate::wait::Blocking;

#[test]
fn no_stage_sees_an_aborted_claim() {
    check(1, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.yielding::<After<0>>();
        let mut second = first.clone();
        let stage = model.reads::<Head, ()>(0, yields());
        let gives_up = thread::spawn(move || {
            let mut claim = second.claim(1).expect("it is open");
            claim[0].set(66);
            claim.abort();
        });
        first.send_each(1..=2);
        drop(first);
        join(gives_up);
        assert_eq!(join(stage), [1, 2]);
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
        let stage = model.reads::<Head, ()>(0, yields());
        producer.send(1);
        producer.claim(1).expect("it is open").abort();
        assert_eq!(producer.send_pair(2), 2..4);
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3]);
        model.ends_well();
    });
}

/// Only the first stage reads the producers' stamps. The second stage learns from the first stage's progress
/// word that there may be gaps.
#[test]
fn stages_omit_a_gap_and_are_woken_by_it() {
    check(1, || {
        let model = Model::<_, 2>::multi();
        let mut producer = model.producer::<After<1>, Blocking, _>(parks());
        let before = model.reads::<Head, Blocking>(0, parks());
        let behind = model.reads::<After<0>, Blocking>(1, parks());
        let mut claim = producer.claim(1).expect("it is open");
        claim[0].set(66);
        drop(claim);
        producer.send(1);
        drop(producer);
        assert_eq!((join(before), join(behind)), (vec![1], vec![1]));
        model.ends_well();
    });
}

/// Dropping the producer aborts its leaked claim and wakes the stage, which may be parked waiting for that
/// claim.
#[test]
fn dropping_a_producer_ends_its_leaked_claim() {
    check(3, || {
        let model = Model::<_, 1>::multi();
        let mut producer = model.producer::<After<0>, Blocking, _>(parks());
        let stage = model.reads::<Head, Blocking>(0, parks());
        producer.send(1);
        std::mem::forget(producer.claim(1).expect("it is open"));
        drop(producer);
        assert_eq!(join(stage), [1]);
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
        let mut first = model.producer::<After<0>, Blocking, _>(parks());
        let mut second = first.clone();
        let stage = model.reads::<Head, Blocking>(0, parks());
        let claim = first.claim(1).expect("it is open");
        second.send(1);
        drop(claim);
        until_handled(&model, 2);
        drop((first, second));
        assert_eq!(join(stage), [1]);
        model.ends_well();
    });
}
