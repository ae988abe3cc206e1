//! Pollers of declared pipelines that are dropped while the pipeline runs. The producers and the downstream
//! stages, which have special barriers for this case, continue.
//!
//! Bounds: a ring of two slots, and one poller that handles at most one event before it is dropped. A stage
//! runs upstream of the poller, downstream of it, or in parallel with it. A single producer publishes up to
//! four events, and two producers publish up to five. Downstream stages write, so loom reports a race if the
//! poller is still reading. No model has two pollers in a row, because the second would wait for the first
//! just as it waits for a stage. The wait strategies yield in models that check the order of accesses, and
//! park in models that check wake-ups.

use super::{Event, FOREVER, Model, Polled, Running, check, join, parks, yields};
use crate::barrier::{After, AfterPoller, Barrier, Head, PollerGate};
use crate::memory::RingMemory;
use crate::poller::{OnDrop, PollError};
use crate::publication::Publication;
use crate::sync::{Arc, thread};
use crate::wait::{Blocking, Wait, Waiters, Yielding};

type Y = Yielding;

/// Starts a thread that handles one event, if one arrives, and drops the poller.
fn polls_one<P, B, W, const STAGES: usize>(mut poller: Polled<P, B, W, STAGES>) -> Running
where
    P: Publication + 'static,
    B: Barrier<RingMemory<Event, P, { super::RING }, STAGES>> + 'static,
    W: Wait + 'static,
{
    thread::spawn(move || {
        let mut seen = Vec::new();
        match poller.take(1).poll_within(FOREVER, |event, _, _| seen.push(event.get())) {
            Ok(_) | Err(PollError::Closed(_)) => seen,
            Err(error) => panic!("{error}"),
        }
    })
}

impl<P: Publication + 'static, const STAGES: usize> Model<P, STAGES> {
    /// Starts a stage that records each event's value and then overwrites it.
    fn rewrites<B, F: Waiters>(&self, word: usize, wait: impl Wait) -> Running
    where
        B: Barrier<RingMemory<Event, P, { super::RING }, STAGES>> + Default,
    {
        let memory = Arc::clone(&self.0);
        thread::spawn(move || {
            let mut seen = Vec::new();
            let handler = |event: &mut Event| {
                seen.push(event.get());
                event.set(0);
            };
            super::run_writing_stage::<_, B, F, _, _>(&*memory, word, handler, wait);
            seen
        })
    }
}

/// Runs a pipeline whose only producer waits for nothing but the poller.
fn nobody_else<W: Wait + Clone + 'static, F: Waiters>(wait: &W) {
    let model = Model::<_, 1>::single();
    let mut producer = model.producer::<PollerGate<0>, F, _>(wait.clone());
    let seen = polls_one(model.poller::<Head, F, _>(0, wait.clone(), OnDrop::Release));
    producer.send_each(1..=4);
    drop(producer);
    assert_eq!(join(seen), [1]);
    model.ends_well();
}

#[test]
fn a_producer_goes_on_after_its_only_poller_is_dropped() {
    check(3, || nobody_else::<_, Y>(&yields()));
}

#[test]
fn a_producer_parked_at_its_only_poller_wakes_when_that_is_dropped() {
    check(2, || nobody_else::<_, Blocking>(&parks()));
}

/// The stage that runs in parallel with the poller still gates the producer. This model allows no preemption,
/// because the search takes minutes with one preemption.
#[test]
fn a_producer_waits_for_the_stage_beside_a_released_poller() {
    check(0, || {
        let model = Model::<_, 2>::single();
        let mut producer = model.yielding::<(After<0>, PollerGate<1>)>();
        let stage = model.reads::<Head, Y>(0, yields());
        let seen = polls_one(model.poller::<Head, Y, _>(1, yields(), OnDrop::Release));
        producer.send_each(1..=3);
        drop(producer);
        assert_eq!((join(stage), join(seen)), (vec![1, 2, 3], vec![1]));
        model.ends_well();
    });
}

/// After the poller is dropped, the pipeline has no stages. No producer may write to a slot that another
/// producer is still writing.
#[test]
fn producers_without_stages_do_not_write_to_the_same_slot() {
    check(2, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.yielding::<PollerGate<0>>();
        drop(model.poller::<Head, Y, _>(0, yields(), OnDrop::Release));
        let mut second = first.clone();
        let other = thread::spawn(move || {
            second.send_each(1..=2);
        });
        first.send_each(3..=4);
        join(other);
        model.ends_well();
    });
}

/// One producer is preempted between reading the published sequence and storing it. Meanwhile the other
/// producer completes a lap of the ring.
#[test]
fn the_known_published_sequence_never_decreases() {
    check(1, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.producer::<PollerGate<0>, Blocking, _>(parks());
        drop(model.poller::<Head, Blocking, _>(0, parks(), OnDrop::Release));
        let mut second = first.clone();
        first.send(1);
        let other = thread::spawn(move || {
            let mut claim = second.claim(1).expect("it is open");
            claim[0].set(2);
            thread::yield_now();
            claim.publish();
            second.send_each(3..=4);
        });
        thread::yield_now();
        first.send(5);
        join(other);
        model.ends_well();
    });
}

/// A slot is always free, so `try_publish` must succeed, even if the other producer advances the published
/// position at the same time.
#[test]
fn try_publish_succeeds_while_a_slot_is_free() {
    check(2, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.yielding::<PollerGate<0>>();
        drop(model.poller::<Head, Y, _>(0, yields(), OnDrop::Release));
        let mut second = first.clone();
        first.send_each(1..=2);
        let other = thread::spawn(move || second.try_send(3).map(drop));
        first.try_publish(|event| event.set(4)).expect("there is room");
        join(other).expect("it is open");
        model.ends_well();
    });
}

/// One producer holds a claim, and the other producer parks waiting for that claim. The poller may be dropped
/// at any time.
#[test]
fn a_producer_without_stages_waits_for_another_producers_claim() {
    check(3, || {
        let model = Model::<_, 1>::multi();
        let mut first = model.producer::<PollerGate<0>, Blocking, _>(parks());
        let poller = model.poller::<Head, Blocking, _>(0, parks(), OnDrop::Release);
        let mut second = first.clone();
        let mut claim = first.claim(1).expect("it is open");
        let released = thread::spawn(move || drop(poller));
        let other = thread::spawn(move || {
            second.send_each(2..=3);
        });
        claim[0].set(1);
        claim.publish();
        join(other);
        join(released);
        model.ends_well();
    });
}

/// Runs a pipeline with a stage after the poller.
fn behind<W: Wait + Clone + 'static, F: Waiters>(wait: &W) {
    let model = Model::<_, 2>::single();
    let mut producer = model.producer::<After<1>, F, _>(wait.clone());
    let seen = polls_one(model.poller::<Head, F, _>(0, wait.clone(), OnDrop::Release));
    let behind = model.rewrites::<AfterPoller<0, Head>, F>(1, wait.clone());
    producer.send_each(1..=2);
    drop(producer);
    assert_eq!((join(seen), join(behind)), (vec![1], vec![1, 2]));
    model.ends_well();
}

#[test]
fn stages_after_a_released_poller_get_every_event() {
    check(1, || behind::<_, Y>(&yields()));
}

#[test]
fn parked_stages_after_a_poller_are_woken_by_its_drop_and_by_the_producer() {
    check(1, || behind::<_, Blocking>(&parks()));
}

/// After the release, the last stage waits for the stage before the poller. The model has four threads and
/// allows no preemption.
#[test]
fn stages_after_a_released_poller_wait_for_the_stage_before_it() {
    check(0, || {
        let model = Model::<_, 3>::single();
        let mut producer = model.yielding::<After<2>>();
        let before = model.writes::<Head, Y>(0, yields());
        let seen = polls_one(model.poller::<After<0>, Y, _>(1, yields(), OnDrop::Release));
        let behind = model.rewrites::<AfterPoller<1, After<0>>, Y>(2, yields());
        producer.send_each(1..=2);
        drop(producer);
        join(before);
        assert_eq!((join(seen), join(behind)), (vec![10], vec![10, 20]));
        model.ends_well();
    });
}

/// The poller is a gate. After the poller is released, the producer waits for the poller's upstream stage.
/// The model allows no preemption.
#[test]
fn a_producer_waits_for_the_stage_before_a_released_poller() {
    check(0, || {
        let model = Model::<_, 2>::single();
        let mut producer = model.yielding::<AfterPoller<1, After<0>>>();
        let before = model.writes::<Head, Y>(0, yields());
        let seen = polls_one(model.poller::<After<0>, Y, _>(1, yields(), OnDrop::Release));
        producer.send_each(1..=3);
        drop(producer);
        join(before);
        assert_eq!(join(seen), [10]);
        model.ends_well();
    });
}

/// The downstream stage must skip the aborted claim, whether the poller is dropped before or after it reaches
/// that claim.
#[test]
fn stages_after_a_released_poller_omit_gaps() {
    check(1, || {
        let model = Model::<_, 2>::multi();
        let mut producer = model.yielding::<After<1>>();
        let seen = polls_one(model.poller::<Head, Y, _>(0, yields(), OnDrop::Release));
        let behind = model.rewrites::<AfterPoller<0, Head>, Y>(1, yields());
        producer.send(1);
        let mut claim = producer.claim(1).expect("it is open");
        claim[0].set(66);
        claim.abort();
        drop(producer);
        assert_eq!((join(seen), join(behind)), (vec![1], vec![1]));
        model.ends_well();
    });
}

/// With `OnDrop::End` producers can't publish any more, and downstream stages get only what the poller has
/// handled.
#[test]
fn a_poller_that_ends_the_pipeline_ends_later_stages_and_the_producer() {
    check(1, || {
        let model = Model::<_, 2>::single();
        let mut producer = model.producer::<After<1>, Blocking, _>(parks());
        let seen = polls_one(model.poller::<Head, Blocking, _>(0, parks(), OnDrop::End));
        let behind = model.rewrites::<After<0>, Blocking>(1, parks());
        let refused = producer.send_until_refused();
        assert!(refused.failure().is_none());
        assert_eq!((join(seen), join(behind)), (vec![1], vec![1]));
        drop(producer);
        model.ends_well();
    });
}
