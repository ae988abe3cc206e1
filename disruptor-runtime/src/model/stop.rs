//! Another thread drains or halts the pipeline while a producer is publishing, waiting for a slot, or idle.
//!
//! Bounds: a ring of two slots, one producer (two in models that test their claims), one stage, up to three
//! events, and one thread that ends the pipeline. The wait strategies park, so that loom detects a shutdown
//! that fails to wake a thread. Models that check only the order of accesses don't park.

use super::{Model, check, join, parks, yields};
use crate::barrier::{After, Head};
use crate::memory::{AnyMemory, Memory};
use crate::publication::Publication;
use crate::sync::{Arc, thread};
use crate::wait::Blocking;

/// The stage must end after the drain, although the producer hasn't been dropped.
#[test]
fn events_published_before_a_drain_are_handled() {
    check(3, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.yielding::<After<0>>();
        let stage = model.reads::<Head, ()>(0, yields());
        producer.send_each(1..=2);
        model.0.close();
        assert!(producer.try_send(3).is_err());
        assert_eq!(join(stage), [1, 2]);
        model.ends_well();
    });
}

/// The close can happen at any time, even between the producer's read of the gates and its claim. The
/// producer must not undo the close.
#[test]
fn a_drain_ends_the_wait_of_a_producer() {
    check(2, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.producer::<After<0>, Blocking, _>(parks());
        let stage = model.reads::<Head, Blocking>(0, parks());
        let memory = Arc::clone(&model.0);
        let closer = thread::spawn(move || memory.close());
        let published = (1..=3).take_while(|&value| producer.try_send(value).is_ok());
        let published: Vec<u64> = published.collect();
        join(closer);
        assert!(model.0.head().is_closed());
        assert!(producer.try_send(4).is_err());
        let seen = join(stage);
        // The stage may miss an event that is published concurrently with the close, so it only has to see a
        // prefix of the published events.
        assert!(published.starts_with(&seen), "{seen:?} {published:?}");
        model.ends_well();
    });
}

/// Each event whose claim was granted before the drain is handled.
#[test]
fn a_drain_handles_the_granted_claims_of_several_producers() {
    check(2, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.producer::<After<0>, Blocking, _>(parks());
        let mut second = first.clone();
        let stage = model.reads::<Head, Blocking>(0, parks());
        let other = thread::spawn(move || second.try_send(10).is_ok());
        let own = first.try_send(1).is_ok();
        model.0.close();
        assert!(first.try_send(2).is_err());
        let theirs = join(other);
        let mut expected: Vec<u64> = Vec::new();
        expected.extend(own.then_some(1));
        expected.extend(theirs.then_some(10));
        let mut seen = join(stage);
        seen.sort_unstable();
        assert_eq!(seen, expected);
        model.ends_well();
    });
}

/// Halts the pipeline while a producer publishes or waits for a slot.
fn halted<P: Publication + 'static>(model: &Model<P, 1>) {
    let mut producer = model.producer::<After<0>, Blocking, _>(parks());
    let stage = model.reads::<Head, Blocking>(0, parks());
    let memory = Arc::clone(&model.0);
    let halter = thread::spawn(move || memory.halt());
    let mut published = Vec::new();
    for value in 1..=3 {
        match producer.try_send(value) {
            Ok(_) => published.push(value),
            Err(closed) => {
                assert!(closed.is_halted(), "{closed}");
                break;
            }
        }
    }
    join(halter);
    assert!(published.starts_with(&join(stage)));
    model.ends_well();
}

#[test]
fn a_halt_ends_stage_and_producer_with_a_reason() {
    check(2, || halted(&Model::<_, 1>::single()));
}

/// With several producers, the halt must also end a stage that reads stamps.
#[test]
fn a_halt_ends_a_stage_of_several_producers() {
    check(1, || halted(&Model::<_, 1>::multi()));
}
