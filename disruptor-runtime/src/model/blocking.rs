//! Parking and waking: no wake-up is lost.
//!
//! The wait strategies park after their first empty poll, so threads continue only after a wake-up. If a
//! wake-up is lost, a thread waits forever, and loom reports that. Time doesn't pass in a model, so no wait
//! times out.
//!
//! Bounds: a ring of two slots, and two or three events. The models cover each edge on which a thread can
//! park: from producer to stage, from stage to stage, and from stage to producer. Each edge has one thread
//! that parks and one that wakes it. A fan-in stage waits for its two upstream stages one after the other. In
//! these models `LiteBlocking` uses fences on both sides, because loom can't model the kernel's fence.
//! `asymmetric` has a test of the kernel's fence.
//!
//! A dozing stage parks without requiring a fence from the publishers, and relies on timing instead. If it
//! misses a publication, it assumes that the publication is visible when it polls again after a short delay.
//! Loom can't express this assumption, so the models omit the cases that depend on it.

use super::{Model, check, join, parks, yields};
use crate::barrier::{After, Head};
use crate::memory::{AnyMemory, Memory};
use crate::publication::Publication;
use crate::sync::{Arc, thread};
use crate::wait::{Blocking, Idle, LiteBlocking, Wait};

/// The stage parks until the cursor advances, and the producer parks until the stage advances.
#[test]
fn a_stage_and_its_producer_wake_each_other() {
    check(3, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.producer::<After<0>, Blocking, _>(parks());
        let stage = model.reads::<Head, Blocking>(0, parks());
        producer.send_each(1..=3);
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3]);
        model.ends_well();
    });
}

#[test]
fn a_stage_and_its_producer_wake_each_other_with_lite_blocking() {
    check(3, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.producer::<After<0>, LiteBlocking, _>(LiteBlocking::after(0));
        let stage = model.reads::<Head, LiteBlocking>(0, LiteBlocking::after(0));
        producer.send_each(1..=3);
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3]);
        model.ends_well();
    });
}

/// The second stage parks until the first stage advances.
#[test]
fn a_stage_wakes_the_stage_after_it() {
    check(2, || {
        let model = Model::<_, 2>::single();
        let mut producer = model.producer::<After<1>, Blocking, _>(parks());
        let before = model.reads::<Head, Blocking>(0, parks());
        let behind = model.reads::<After<0>, Blocking>(1, parks());
        producer.send(1);
        drop(producer);
        assert_eq!((join(before), join(behind)), (vec![1], vec![1]));
        model.ends_well();
    });
}

/// One of the two producers may park. Events that are published out of order must also wake the stage.
#[test]
fn several_producers_wake_the_stage() {
    check(1, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.producer::<After<0>, Blocking, _>(parks());
        let mut second = first.clone();
        let stage = model.reads::<Head, Blocking>(0, parks());
        let other = thread::spawn(move || second.send(10));
        first.send_each(1..=2);
        drop(first);
        join(other);
        let mut seen = join(stage);
        seen.sort_unstable();
        assert_eq!(seen, [1, 2, 10]);
        model.ends_well();
    });
}

/// Parks at its first empty poll, as the default wait strategy does after a long idle time.
struct Dozing;

impl Wait for Dozing {
    const BLOCKS: bool = false;
    const DOZES: bool = true;

    fn idle(&mut self, _: u32) -> Idle {
        Idle::Park(None)
    }
}

/// The claim itself must wake the thread. The producer stays alive and publishes nothing more, so no later
/// wake-up can hide a lost one.
#[test]
fn claim_wakes_a_thread_that_dozes() {
    check(3, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.producer::<After<0>, Dozing, _>(yields());
        let memory = Arc::clone(&model.0);
        let dozing = thread::spawn(move || {
            let head = memory.head();
            memory.published().doze(None, || head.refuse_next_claim(), || head.claimed() > 0);
        });
        while !model.0.head().refuses_claims() {
            thread::yield_now();
        }
        producer.send(1);
        join(dozing);
        assert!(!model.0.head().refuses_claims());
    });
}

/// The stage may park between any two steps of the producer.
#[test]
fn stage_that_dozes_handles_every_event() {
    check(1, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.producer::<After<0>, Dozing, _>(yields());
        let stage = model.reads::<Head, ()>(0, Dozing);
        producer.send_each(1..=3);
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3]);
        model.ends_well();
    });
}

/// The stage may park after a claim of the whole ring was granted, so that no later grant wakes it.
#[test]
fn stage_that_dozes_is_woken_by_a_full_ring() {
    check(2, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.producer::<After<0>, Dozing, _>(yields());
        let stage = model.reads::<Head, ()>(0, Dozing);
        producer.send_pair(1);
        producer.send(3);
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3]);
        model.ends_well();
    });
}

/// The close, the parking stage and the producer's claim all write to the producer's limit. The last two must
/// not overwrite the close.
#[test]
fn close_outlasts_a_stage_that_dozes() {
    check(2, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.producer::<After<0>, Dozing, _>(yields());
        let stage = model.reads::<Head, ()>(0, Dozing);
        let memory = Arc::clone(&model.0);
        let closer = thread::spawn(move || memory.close());
        let published = producer.try_send(1).is_ok();
        join(closer);
        assert!(model.0.head().is_closed());
        assert!(producer.try_send(2).is_err());
        let seen = join(stage);
        assert!(seen.is_empty() || (published && seen == [1]), "{seen:?} {published}");
        model.ends_well();
    });
}
