//! Barriers with one upstream stage and with several, and producers with several gates.
//!
//! In each model, one stage writes and the others read. If a stage runs too early, or doesn't see the writes,
//! loom therefore reports a data race.
//!
//! Bounds: a ring of two slots, two events (three in the model of the producer's gates), and as many stages
//! as the topology needs. Longer chains would only repeat the interaction between two stages, and wider
//! fan-ins would only repeat the fan-in of two. All threads use a yielding wait strategy.

use super::{Model, check, join, yields};
use crate::barrier::{After, Head, Workers};
use crate::wait::Yielding;

type Y = Yielding;

#[test]
fn a_stage_sees_the_writes_of_the_stage_before_it() {
    check(2, || {
        let model = Model::<_, 2>::single();
        let mut producer = model.yielding::<After<1>>();
        let before = model.writes::<Head, Y>(0, yields());
        let behind = model.reads::<After<0>, ()>(1, yields());
        producer.send_each(1..=2);
        drop(producer);
        join(before);
        assert_eq!(join(behind), [10, 20]);
        model.ends_well();
    });
}

/// Two stages run in parallel, and the producer reuses a slot when both have handled it. The model runs
/// without preemptions, because even one (`LOOM_MAX_PREEMPTIONS=1`) makes the search take minutes. That is
/// enough for loom to detect a producer that ignores one of its gates.
#[test]
fn the_producer_waits_for_both_of_its_gates() {
    check(0, || {
        let model = Model::<_, 2>::single();
        let mut producer = model.yielding::<(After<0>, After<1>)>();
        let one = model.reads::<Head, ()>(0, yields());
        let other = model.reads::<Head, ()>(1, yields());
        producer.send_pair(1);
        producer.send(3);
        drop(producer);
        assert_eq!((join(one), join(other)), (vec![1, 2, 3], vec![1, 2, 3]));
        model.ends_well();
    });
}

/// A diamond topology in which the last stage writes.
#[test]
fn a_stage_after_two_others_waits_for_both() {
    check(1, || {
        let model = Model::<_, 3>::single();
        let mut producer = model.yielding::<After<2>>();
        let one = model.reads::<Head, Y>(0, yields());
        let other = model.reads::<Head, Y>(1, yields());
        let both = model.writes::<(After<0>, After<1>), ()>(2, yields());
        producer.send(1);
        drop(producer);
        join(both);
        assert_eq!((join(one), join(other)), (vec![1], vec![1]));
        model.ends_well();
    });
}

#[test]
fn a_stage_after_a_shard_waits_for_all_its_workers() {
    check(1, || {
        let model = Model::<_, 3>::single();
        let mut producer = model.yielding::<After<2>>();
        let one = model.reads::<Head, Y>(0, yields());
        let other = model.reads::<Head, Y>(1, yields());
        let both = model.writes::<Workers<0, 2>, ()>(2, yields());
        producer.send(1);
        drop(producer);
        join(both);
        assert_eq!((join(one), join(other)), (vec![1], vec![1]));
        model.ends_well();
    });
}
