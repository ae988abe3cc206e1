//! Tests stages that publish into their own ring. Publishing succeeds if a slot is free or becomes free. It
//! fails if the stage would have to wait for itself.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use crate::common::{Gate, Publishing, drop_and_join, start_built, within};
use disruptor_pipeline::dynamic::Stage;
use disruptor_pipeline::{Builder, Cause, Closed, Failure, OwnRing, Sequence, TryPublishError, disruptor};

/// Asserts that both errors name the stage that would have waited for itself.
fn assert_own_ring_error(closed: &Closed, failure: &Failure, stage: &str, ring: usize) {
    assert_eq!((closed.stage(), failure.stage()), (Some(stage), stage));
    let Cause::Error(error) = failure.cause() else { panic!("{failure}") };
    assert_eq!(error.downcast_ref::<OwnRing>(), Some(&OwnRing { ring }));
    assert!(
        failure.to_string().contains("would wait for itself forever: use `try_publish` there"),
        "{failure}"
    );
}

#[test]
fn a_stage_that_fills_its_own_ring_gets_an_error_instead_of_a_deadlock() {
    within("single", || {
        let (give, take): (Sender<_>, Receiver<_>) = channel();
        let (tell, told) = channel();
        let mut kept = None;
        let (mut producer, running) = disruptor! {
            event: u64;
            ring: 4;
            echo(&*) { batch: 1 } = move |_event| {
                let mut producer = kept.take().unwrap_or_else(|| take.recv().expect("it is given"));
                // The stage publishes two events for each that it handles, so the ring fills up.
                for _ in 0..2 {
                    let published: Result<Sequence, Closed> = feed(&mut producer);
                    if let Err(closed) = published { let _ = tell.send(closed); }
                }
                kept = Some(producer);
            };
            < echo >
        }
        .spawn()
        .expect("it starts");
        producer.publish_value(1);
        let boxed: Box<dyn FnMut() -> Result<Sequence, Closed> + Send> =
            Box::new(move || producer.publish(|event| *event += 1));
        give.send(boxed).expect("it is taken");
        let failure = running.join().err().expect("it would have waited for itself");
        assert_own_ring_error(&told.recv().expect("it was told"), &failure, "echo", 4);
    });
}

fn feed(publish: &mut Box<dyn FnMut() -> Result<Sequence, Closed> + Send>) -> Result<Sequence, Closed> {
    publish()
}

#[test]
fn a_stage_that_fills_its_own_ring_also_ends_the_producers_that_wait_after_it() {
    within("multi", || {
        let (give, take) = channel::<Box<dyn FnMut() -> Result<Sequence, Closed> + Send>>();
        let (go, gone) = (Gate::default(), Gate::default());
        let (tell, told) = channel();
        let (passes, ready) = (go.clone(), gone.clone());
        let (producer, running) = disruptor! {
            event: u64;
            ring: 4;
            producers: multi;
            front(&*) = |_event| ();
            echo(&*) = move |_event| {
                if let Ok(mut publish) = take.try_recv() {
                    ready.pass();
                    passes.pass();
                    if let Err(closed) = publish() { let _ = tell.send(closed); }
                }
            };
            // Both stages are fused and run on one thread.
            < front + echo >
        }
        .spawn()
        .expect("it starts");
        let mut own = producer.clone();
        give.send(Box::new(move || own.publish(|event| *event = 7))).expect("it is taken");
        let mut feeder = producer.clone();
        gone.open();
        for _ in 0..4 {
            feeder.publish_value(1);
        }
        // These producers wait for a free slot. Some of their claims precede the stage's claim, and some
        // follow it.
        let waiting: Vec<_> = (0..3)
            .map(|_| {
                let mut producer = producer.clone();
                thread::spawn(move || (0..).find_map(|_| producer.publish(|event| *event = 1).err()))
            })
            .collect();
        drop((feeder, producer));
        go.open();
        let failure = running.join().err().expect("it would have waited for itself");
        let closed = told.recv().expect("it was told");
        assert!(["front", "echo"].contains(&failure.stage()));
        assert_own_ring_error(&closed, &failure, failure.stage(), 4);
        for producer in waiting {
            let closed = producer.join().expect("no panic").expect("it has ended");
            assert_eq!(closed.failure().map(Failure::stage), Some(failure.stage()));
        }
    });
}

#[test]
fn a_stage_may_publish_to_its_own_ring_when_only_other_stages_block_it() {
    within("a stage that can publish", || {
        let (give, take) = channel::<Box<dyn FnMut() -> Result<Sequence, Closed> + Send>>();
        let gate = Gate::default();
        let held = gate.clone();
        let mut builder = Builder::multi(4, u64::default);
        let fast = move |event: &u64, sequence: Sequence, _: bool| {
            if sequence == 4 {
                assert_eq!(*event, 0);
                // This claim has to wait, but only for `slow`, which is still at sequence 0. The publishing
                // stage itself has already passed the slot, so there is no deadlock.
                let sequence = take.recv().expect("it is given")().expect("there will be room");
                assert_eq!(sequence, 5);
            }
        };
        let slow = move |_: &u64, sequence: Sequence, _: bool| {
            if sequence == 1 {
                held.pass();
            }
        };
        builder.handle_events_with([Stage::new("fast", fast).batch(1), Stage::new("slow", slow).batch(1)]);
        let (mut producer, running) = start_built(builder);
        for _ in 0..5 {
            producer.publish_value(0);
        }
        let mut own = producer.clone();
        give.send(Box::new(move || own.publish(|event| *event = 1))).expect("it is taken");
        thread::sleep(std::time::Duration::from_millis(20));
        gate.open();
        drop_and_join(producer, running);
    });
}

#[test]
fn try_publish_from_a_stage_into_its_full_ring_returns_full() {
    within("try_publish", || {
        let (give, take) = channel::<Box<dyn FnMut() -> bool + Send>>();
        let (full, told) = channel();
        let mut builder = Builder::single(4, u64::default);
        let mut publish: Option<Box<dyn FnMut() -> bool + Send>> = None;
        builder.handle_events_with([Stage::new("echo", move |_: &u64, _: Sequence, _: bool| {
            if publish.is_none() {
                publish = Some(take.recv().expect("it is given"));
            }
            while publish.as_mut().is_some_and(|publish| publish()) {}
            let _ = full.send(());
        })]);
        let (mut producer, running) = start_built(builder);
        producer.publish_value(1);
        give.send(Box::new(move || match producer.try_publish(|_| ()) {
            Ok(_) => true,
            Err(TryPublishError::Full | TryPublishError::Closed(_)) => false,
        }))
        .expect("it is taken");
        (0..100).for_each(|_| told.recv().expect("it goes on"));
        running.drain().expect("nothing fails");
    });
}
