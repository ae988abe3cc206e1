//! Early release: a handler releases part of its batch, and downstream stages or the producer use those slots
//! before the batch ends.
//!
//! Bounds: a ring of two slots, three events, and one stage that releases every event immediately. Either the
//! producer or a writing stage waits for that stage.

use super::{Model, check, join, yields};
use crate::barrier::{After, Head};
use crate::stage::Release;
use crate::wait::Yielding;

#[test]
fn a_producer_can_reuse_a_released_slot_during_the_batch() {
    check(3, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.yielding::<After<0>>();
        let stage = model.handles::<Head, (), _>(0, yields(), |_| Release::Now);
        producer.send_each(1..=3);
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3]);
        model.ends_well();
    });
}

#[test]
fn a_later_stage_can_write_to_released_events() {
    check(2, || {
        let model = Model::<_, 2>::single();
        let mut producer = model.yielding::<After<1>>();
        let releases = model.handles::<Head, Yielding, _>(0, yields(), |_| Release::Now);
        let behind = model.writes::<After<0>, ()>(1, yields());
        producer.send_pair(1);
        drop(producer);
        join(behind);
        assert_eq!(join(releases), [1, 2]);
        model.ends_well();
    });
}
