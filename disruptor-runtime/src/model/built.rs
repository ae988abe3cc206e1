//! Built pipelines: pollers that are dropped and stages that are added and removed while the pipeline runs.
//!
//! These models use the public interface. Bounds: a ring of two slots, three events, and two stages or
//! pollers, one of which is removed or added. Loom doesn't explore the start of the pipeline. All wait
//! strategies park. If a wake-up goes to the wrong signal, a thread waits forever, and loom reports that.

use super::{Event, FOREVER, check, join, parks};
use crate::dynamic::{Builder, OnDrop, Poll, PollError, Poller, Stage};
use crate::sync::thread;

/// Also stops exploring, until the model has started the pipeline.
fn builder() -> Builder<Event> {
    loom::stop_exploring();
    let mut builder = Builder::single(super::RING, Event::default);
    builder.room_for(3).wait(parks()).producer_wait(parks());
    builder
}

/// Polls until the pipeline closes or the poller has handled `most` events.
fn poll(poller: &mut Poller<Event>, most: usize) -> Vec<u64> {
    let mut seen = Vec::new();
    while seen.len() < most {
        match poller.poll_within(FOREVER, |event, _, _| seen.push(event.get())) {
            Ok(Poll::Handled(_)) => {}
            Ok(nothing) => panic!("{nothing:?}: time has passed"),
            Err(PollError::Closed(_)) => break,
            Err(error) => panic!("{error}"),
        }
    }
    seen
}

/// The producer waits for two pollers. One poller is dropped before it has handled an event, and the producer
/// then waits only for the other poller.
#[test]
fn a_released_poller_does_not_hold_back_the_producer() {
    check(1, || {
        let mut builder = builder();
        builder.handle_events_with(["stays", "leaves"].map(|name| Stage::poller(name, OnDrop::Release)));
        let built = builder.build().expect("a valid pipeline");
        let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
        let mut stays = pollers.take("stays").expect("it is there");
        let leaves = pollers.take("leaves").expect("it is there");
        loom::explore();
        let left = thread::spawn(move || drop(leaves));
        let stayed = thread::spawn(move || poll(&mut stays, usize::MAX));
        producer.send_each(1..=3);
        drop(producer);
        assert_eq!(join(stayed), [1, 2, 3]);
        join(left);
        drop(running);
    });
}

/// The poller `behind` waits for the poller `leaves`. After `leaves` is dropped, `behind` waits for the
/// producer.
#[test]
fn a_poller_after_a_released_one_waits_for_the_producer() {
    check(2, || {
        let mut builder = builder();
        builder
            .handle_events_with([Stage::poller("leaves", OnDrop::Release)])
            .then([Stage::poller("behind", OnDrop::Release)]);
        let built = builder.build().expect("a valid pipeline");
        let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
        let mut behind = pollers.take("behind").expect("it is there");
        let mut leaves = pollers.take("leaves").expect("it is there");
        loom::explore();
        let seen = thread::spawn(move || poll(&mut behind, usize::MAX));
        let left = thread::spawn(move || poll(&mut leaves, 1));
        producer.send_each(1..=2);
        drop(producer);
        assert_eq!(join(seen), [1, 2]);
        assert!([1, 2].starts_with(&join(left)));
        drop(running);
    });
}

#[test]
fn a_poller_that_ends_the_pipeline_ends_the_producers_wait() {
    check(2, || {
        let mut builder = builder();
        builder.handle_events_with([Stage::poller("ends", OnDrop::End)]);
        let built = builder.build().expect("a valid pipeline");
        let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
        let mut ends = pollers.take("ends").expect("it is there");
        loom::explore();
        let seen = thread::spawn(move || poll(&mut ends, 1));
        let refused = producer.send_until_refused();
        assert!(refused.failure().is_none());
        assert!(join(seen).starts_with(&[1]));
        drop(running);
    });
}

/// No thread polls, so only the close can end the producer's wait.
#[test]
fn a_drain_ends_a_producers_wait_for_a_poller() {
    check(2, || {
        let mut builder = builder();
        builder.handle_events_with([Stage::poller("idles", OnDrop::Release)]);
        let built = builder.build().expect("a valid pipeline");
        let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
        let idles = pollers.take("idles").expect("it is there");
        let monitor = running.monitor();
        loom::explore();
        let drains = thread::spawn(move || monitor.drain());
        let published = (1..=3).take_while(|&value| producer.try_send(value).is_ok());
        assert!(published.count() <= 2);
        join(drains);
        drop((producer, idles));
        drop(running);
    });
}

/// The stage is removed while the producer is parked waiting for it, or is about to park. The producer's
/// thread also drives the poller that is the second gate.
#[test]
fn a_removed_stage_does_not_hold_back_the_producer() {
    check(1, || {
        let mut builder = builder();
        builder.handle_events_with([
            Stage::poller("stays", OnDrop::Release),
            Stage::new("leaves", |_: &Event, _: i64, _: bool| ()),
        ]);
        let built = builder.build().expect("a valid pipeline");
        let stages = built.stages();
        let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
        let mut stays = pollers.take("stays").expect("it is there");
        loom::explore();
        let removed = thread::spawn(move || stages.remove("leaves").map(drop));
        producer.send_each(1..=2);
        assert_eq!(poll(&mut stays, 2), [1, 2]);
        producer.send(3);
        drop(producer);
        assert_eq!(poll(&mut stays, usize::MAX), [3]);
        join(removed).expect("it is there");
        loom::stop_exploring();
        running.join().map(drop).expect("no stage fails");
    });
}

/// The stage is parked or about to park, and no event arrives that could wake it.
#[test]
fn an_idle_stage_can_be_removed() {
    check(2, || {
        let mut builder = builder();
        builder.handle_events_with([
            Stage::poller("stays", OnDrop::Release),
            Stage::new("leaves", |_: &Event, _: i64, _: bool| ()),
        ]);
        let built = builder.build().expect("a valid pipeline");
        let stages = built.stages();
        let (producer, running, pollers) = built.spawn_with_pollers().expect("it starts");
        loom::explore();
        stages.remove("leaves").map(drop).expect("it is there");
        loom::stop_exploring();
        drop((producer, pollers));
        running.join().map(drop).expect("no stage fails");
    });
}

/// No event is overwritten before the new poller has handled it.
#[test]
fn an_added_poller_gets_every_event_from_its_first_sequence_on() {
    check(1, || {
        let mut builder = builder();
        builder.handle_events_with([Stage::poller("was there", OnDrop::Release)]);
        let built = builder.build().expect("a valid pipeline");
        let stages = built.stages();
        let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
        let mut was_there = pollers.take("was there").expect("it is there");
        loom::explore();
        let added = thread::spawn(move || match stages.poller("comes", OnDrop::Release) {
            Ok(mut comes) => {
                let from = comes.next_sequence() as usize;
                (from, poll(&mut comes, usize::MAX))
            }
            // The pipeline has already ended.
            Err(_) => (3, vec![]),
        });
        let seen = thread::spawn(move || poll(&mut was_there, usize::MAX));
        producer.send_each(1..=3);
        drop(producer);
        assert_eq!(join(seen), [1, 2, 3]);
        let (from, came) = join(added);
        assert_eq!(came, [1, 2, 3][from..]);
        drop(running);
    });
}
