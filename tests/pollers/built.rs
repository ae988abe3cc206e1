//! Pollers of built pipelines: what a poll marks as handled, where a poller may be in the graph, and how it
//! ends.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::common::{
    LONG, Publishing, catch, drop_and_join, join_stages, nothing, shared_counter, start_polled, until, within,
};
use disruptor_pipeline::dynamic::{
    DynamicProducer, Handlers, OnDrop, Poll, PollError, Poller, Pollers, Stage,
};
use disruptor_pipeline::wait::Blocking;
use disruptor_pipeline::{Builder, Running, Sequence, SpawnError, TryPublishError};

type Spawned<P> = (DynamicProducer<i64, P>, Running<Handlers>, Pollers<i64, P>);

/// A stage that counts events and asserts their order.
fn counting_stage(name: &str, count: &Arc<AtomicI64>) -> Stage<i64> {
    let count = Arc::clone(count);
    Stage::new(name, move |event: &i64, sequence: Sequence, _: bool| {
        assert_eq!(*event, sequence);
        assert_eq!(count.fetch_add(1, Ordering::AcqRel), sequence);
    })
}

/// Starts a pipeline whose only stage is a poller.
fn start_poller_only(ring: usize, on_drop: OnDrop) -> Spawned<disruptor_pipeline::dynamic::One> {
    let mut builder = Builder::single(ring, i64::default);
    builder.handle_events_with([Stage::poller("poller", on_drop)]);
    start_polled(builder)
}

/// Polls until the pipeline closes. Returns the events and the reason.
fn poll_until_closed<P>(poller: &mut Poller<i64, P>) -> (Vec<i64>, PollError)
where
    P: disruptor_pipeline::dynamic::Publication + 'static,
{
    let mut seen = Vec::new();
    loop {
        match poller.poll_within(Duration::from_millis(100), |event, _, _| seen.push(*event)) {
            Ok(_) => {}
            Err(error) => return (seen, error),
        }
    }
}

#[test]
fn a_poll_marks_only_the_events_as_handled_that_its_closure_accepted() {
    within("a poll that stops early", || {
        let (mut producer, running, mut pollers) = start_poller_only(8, OnDrop::Release);
        let mut poller = pollers.take("poller").expect("it is there");
        assert!(pollers.take("poller").is_none());
        assert_eq!(poller.poll(nothing).expect("it is open"), Poll::Idle);
        producer.publish_values(0..8);
        // The closure stops after the third event.
        let mut seen = Vec::new();
        let polled = poller.poll(|event, sequence, end| {
            seen.push((*event, sequence, end));
            if *event == 2 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        assert_eq!(polled.expect("it is open"), Poll::Handled(3));
        assert_eq!(seen, [(0, 0, false), (1, 1, false), (2, 2, false)]);
        assert_eq!((poller.next_sequence(), producer.free_slots()), (3, 3));
        // The closure fails at the fifth event, so the fourth counts as handled.
        let failed = poller.poll(|event, _, _| if *event == 4 { Err("no") } else { Ok(()) });
        let Err(PollError::Failed { poller: "poller", sequence: 4, error }) = failed else {
            panic!("{failed:?}")
        };
        assert_eq!((error.to_string(), poller.next_sequence()), ("no".to_owned(), 4));
        // The closure panics at the sixth event, so the fifth counts as handled and the sixth is redelivered.
        let panicked = catch(|| poller.poll(|event, _, _| assert!(*event != 5, "five")));
        assert!(panicked.is_err());
        assert_eq!((poller.next_sequence(), producer.free_slots()), (5, 5));
        // `take(2)` limits the batch, whose last event is marked as its end.
        let mut ends = Vec::new();
        let polled = poller.take(2).poll(|event, _, end| ends.push((*event, end))).expect("it is open");
        assert_eq!((polled, &ends[..]), (Poll::Handled(2), &[(5, false), (6, true)][..]));
        assert_eq!(poller.take(0).poll(nothing).expect("it is open"), Poll::Gated);
        drop(producer);
        let (seen, error) = poll_until_closed(&mut poller);
        assert_eq!(seen, [7]);
        let PollError::Closed(closed) = error else { panic!("{error}") };
        assert!(closed.failure().is_none() && !closed.is_halted());
        drop_and_join((poller, pollers), running);
    });
}

#[test]
fn a_poller_between_stages_keeps_the_order_of_the_graph() {
    within("in the middle", || {
        let (before, behind) = (Arc::default(), Arc::default());
        let mut builder = Builder::single(16, i64::default);
        builder
            .handle_events_with([counting_stage("before", &before)])
            .then([Stage::poller("poller", OnDrop::Release)])
            .then([counting_stage("behind", &behind)]);
        let built = builder.build().expect("a valid pipeline");
        assert!(built.topology().to_text().contains("producer -> before -> poller -> behind"));
        let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
        let mut poller = pollers.take("poller").expect("it is there");
        let feeder = thread::spawn(move || {
            producer.publish_values(0..10_000);
        });
        let mut next = 0;
        loop {
            let polled = poller.poll_within(Duration::from_millis(50), |event, sequence, _| {
                assert_eq!((*event, sequence), (next, next));
                assert!(before.load(Ordering::Acquire) > next, "the stage before has not handled it");
                assert!(behind.load(Ordering::Acquire) <= next, "the later stage was not held back");
                next += 1;
            });
            if polled.is_err() {
                break;
            }
        }
        feeder.join().expect("nothing fails");
        join_stages(running);
        assert_eq!((next, behind.load(Ordering::Acquire)), (10_000, 10_000));
    });
}

/// In another library, a dropped poller leaves the ring full forever.
#[test]
fn a_dropped_poller_does_not_hold_back_producers() {
    within("released", || {
        // The poller is the only stage.
        let (mut producer, running, mut pollers) = start_poller_only(8, OnDrop::Release);
        let mut poller = pollers.take("poller").expect("it is there");
        producer.publish_values(0..8);
        assert_eq!(poller.take(3).poll(nothing).expect("it is open"), Poll::Handled(3));
        drop(poller);
        producer.publish_values(8..1_000);
        drop_and_join(producer, running);

        // The poller runs in parallel with a stage, and the producer waits for a free slot.
        let count = Arc::default();
        let mut builder = Builder::single(8, i64::default);
        builder.wait(Blocking::default()).producer_wait(Blocking::default());
        builder
            .handle_events_with([counting_stage("count", &count), Stage::poller("poller", OnDrop::Release)]);
        let (mut producer, running, pollers) = start_polled(builder);
        let feeder = thread::spawn(move || {
            producer.publish_values(0..1_000);
        });
        until("the ring is full", || count.load(Ordering::Acquire) == 8);
        drop(pollers);
        feeder.join().expect("nothing fails");
        join_stages(running);
        assert_eq!(count.load(Ordering::Acquire), 1_000);
    });
}

#[test]
fn stages_after_a_released_poller_go_on() {
    within("released in the middle", || {
        for after in [None, Some("before")] {
            let (before, behind) = (Arc::default(), Arc::default());
            let mut builder = Builder::single(8, i64::default);
            builder.wait(Blocking::default());
            builder.handle_events_with([counting_stage("before", &before)]);
            builder
                .after(after)
                .then([Stage::poller("one", OnDrop::Release), Stage::poller("other", OnDrop::Release)]);
            builder.after(["one"]).then([Stage::poller("chained", OnDrop::Release)]);
            builder.after(["chained", "other"]).then([counting_stage("behind", &behind)]);
            let built = builder.build().expect("a valid pipeline");
            let stages = built.stages();
            let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
            producer.publish_values(0..8);
            let mut one = pollers.take("one").expect("it is there");
            let mut chained = pollers.take("chained").expect("it is there");
            assert_eq!(chained.poll(nothing).expect("it is open"), Poll::Gated);
            let mut first = 0;
            while first < 2 {
                if let Poll::Handled(some) = one.take(2 - first).poll(nothing).expect("it is open") {
                    first += some;
                }
            }
            until("the first stage has handled everything", || before.load(Ordering::Acquire) == 8);
            assert_eq!(chained.take(1).poll(nothing).expect("it is open"), Poll::Handled(1));
            assert_eq!(behind.load(Ordering::Acquire), 0);
            drop(one);
            drop(pollers.take("other"));
            until("the later stage goes on", || behind.load(Ordering::Acquire) == 1);
            // The poller first gets the batch that was available before the release, and then the remaining
            // events.
            assert_eq!(chained.take(3).poll(nothing).expect("it is open"), Poll::Handled(1));
            assert_eq!(chained.take(2).poll(nothing).expect("it is open"), Poll::Handled(2));
            until("the later stage goes on", || behind.load(Ordering::Acquire) == 4);
            drop(chained);
            producer.publish_values(8..1_000);
            let rows: Vec<_> = stages.topology().stages.iter().map(|row| (row.name, row.after)).collect();
            let expected: &[usize] = if after.is_some() { &[0] } else { &[] };
            assert_eq!(rows, [("before", &[][..]), ("behind", expected)]);
            drop_and_join(producer, running);
            assert_eq!(behind.load(Ordering::Acquire), 1_000);
        }
    });
}

#[test]
fn dropping_a_poller_with_on_drop_end_ends_the_pipeline() {
    within("end", || {
        let (before, behind) = (Arc::default(), Arc::default());
        let mut builder = Builder::single(16, i64::default);
        builder
            .handle_events_with([counting_stage("before", &before)])
            .then([Stage::poller("poller", OnDrop::End)])
            .then([counting_stage("behind", &behind)]);
        let (mut producer, running, mut pollers) = start_polled(builder);
        producer.publish_values(0..10);
        let mut poller = pollers.take("poller").expect("it is there");
        until("the events have arrived", || before.load(Ordering::Acquire) == 10);
        assert_eq!(poller.take(4).poll(nothing).expect("it is open"), Poll::Handled(4));
        drop(poller);
        let closed = producer.publish(|_| ()).expect_err("it has ended");
        let text = "the pipeline is closed: its poller `poller` was dropped; keep it while you publish, or \
                    use `poll: release` (`OnDrop::Release`)";
        assert_eq!(closed.to_string(), text);
        join_stages(running);
        assert_eq!((before.load(Ordering::Acquire), behind.load(Ordering::Acquire)), (10, 4));
    });
}

#[test]
fn a_poller_reports_failures_and_halts() {
    within("errors of a poller", || {
        let mut builder = Builder::single(16, i64::default);
        let check = |event: &i64, _: Sequence, _: bool| if *event == 3 { Err("three") } else { Ok(()) };
        builder
            .handle_events_with([Stage::new("check", check).batch(1)])
            .then([Stage::poller("poller", OnDrop::Release)]);
        let (mut producer, running, mut pollers) = start_polled(builder);
        for value in 0..8 {
            let _ = producer.publish(|event| *event = value);
        }
        let mut poller = pollers.take("poller").expect("it is there");
        let (seen, error) = poll_until_closed(&mut poller);
        assert_eq!(seen, [0, 1, 2]);
        let PollError::Closed(closed) = error else { panic!("{error}") };
        assert_eq!((closed.stage(), closed.sequence()), (Some("check"), Some(3)));
        assert!(matches!(poller.poll(nothing), Err(PollError::Closed(_))), "and so again");
        running.join().expect_err("a stage has failed");

        let (mut producer, running, mut pollers) = start_poller_only(16, OnDrop::Release);
        let mut poller = pollers.take("poller").expect("it is there");
        producer.publish_blank();
        running.halt().expect("nothing failed");
        let Err(PollError::Closed(closed)) = poller.poll(nothing) else { panic!("it is halted") };
        assert!(closed.is_halted());
    });
}

/// A halt also stops a poller that still has unread events.
#[test]
fn a_halted_poller_returns_no_more_events() {
    within("a halt before known events", || {
        for behind in [false, true] {
            for takes in [false, true] {
                let mut builder = Builder::multi(16, i64::default);
                let poller = Stage::poller("poller", OnDrop::Release);
                let handled = shared_counter();
                if behind {
                    builder.handle_events_with([counting_stage("before", &handled)]).then([poller]);
                } else {
                    builder.handle_events_with([poller]);
                }
                let (mut producer, running, mut pollers) = start_polled(builder);
                let batch = producer
                    .publish_batch(8, |batch| (0..).zip(batch).for_each(|(value, event)| *event = value));
                batch.expect("there is room");
                until("they are there", || !behind || handled.load(Ordering::Acquire) == 8);
                let mut poller = pollers.take("poller").expect("it is there");
                let polled = if takes {
                    poller.take(1).poll(nothing)
                } else {
                    poller.poll(|_, _, _| ControlFlow::Break(()))
                };
                assert_eq!(polled.expect("it is open"), Poll::Handled(1));
                running.halt().expect("nothing failed");
                let Err(PollError::Closed(closed)) = poller.poll(nothing) else { panic!("it is halted") };
                assert!(closed.is_halted());
            }
        }
    });
}

#[test]
fn a_leaked_poller_does_not_delay_a_halt() {
    within("forgotten", || {
        let (mut producer, running, mut pollers) = start_poller_only(4, OnDrop::End);
        std::mem::forget(pollers.take("poller"));
        let feeder =
            thread::spawn(move || (0..).find_map(|value| producer.publish(|event| *event = value).err()));
        until("the ring is full", || running.monitor().free_slots() == 0);
        running.monitor().halt();
        assert!(feeder.join().expect("no panic").expect("it has ended").is_halted());
        drop(running);
    });
}

#[test]
fn poll_within_waits_with_the_pollers_own_strategy() {
    within("a blocking poll", || {
        let mut builder = Builder::single(16, i64::default);
        builder.handle_events_with([Stage::poller("poller", OnDrop::End).wait(Blocking::after(0))]);
        let (mut producer, running, mut pollers) = start_polled(builder);
        let mut poller = pollers.take("poller").expect("it is there");
        let begun = Instant::now();
        let polled = poller.poll_within(Duration::from_millis(30), nothing).expect("it is open");
        assert_eq!(polled, Poll::Idle);
        assert!(begun.elapsed() >= Duration::from_millis(30));
        let waiting = thread::spawn(move || {
            let polled = poller.poll_within(LONG, nothing);
            (polled.expect("it is open"), poller)
        });
        thread::sleep(Duration::from_millis(30));
        producer.publish_blank();
        let (polled, mut poller) = waiting.join().expect("no panic");
        assert_eq!(polled, Poll::Handled(1));
        let waiting = thread::spawn(move || poller.poll_within(LONG, nothing).map(drop));
        thread::sleep(Duration::from_millis(30));
        drop(producer);
        assert!(matches!(waiting.join().expect("no panic"), Err(PollError::Closed(_))));
        join_stages(running);
    });
}

#[test]
fn spawn_refuses_a_pipeline_with_pollers() {
    let mut builder = Builder::single(4, i64::default);
    builder.handle_events_with([Stage::poller("audit", OnDrop::End), Stage::poller("ui", OnDrop::Release)]);
    let error =
        builder.build().expect("a valid pipeline").spawn().map(drop).expect_err("no stage would get them");
    assert!(matches!(&error, SpawnError::Pollers { stages } if stages == &["audit", "ui"]));
    assert!(error.to_string().contains("`spawn_with_pollers`"), "{error}");
}

#[test]
fn publishing_from_a_poll_into_a_full_ring_returns_an_error() {
    within("a poller's own ring", || {
        let (mut producer, running, mut pollers) = start_poller_only(4, OnDrop::Release);
        let mut poller = pollers.take("poller").expect("it is there");
        producer.publish_values(0..4);
        let mut answers = Vec::new();
        let polled = poller.poll(|_, _, _| {
            answers.push(match producer.try_publish(|_| ()) {
                Err(TryPublishError::Full) => None,
                other => panic!("{other:?}"),
            });
            answers.push(producer.publish(|_| ()).err());
            ControlFlow::Break(())
        });
        assert_eq!(polled.expect("it was open"), Poll::Handled(1));
        let closed = answers[1].as_ref().expect("it would wait for itself");
        assert_eq!(closed.stage(), Some("poller"));
        drop(poller);
        running.join().expect_err("it has failed");
    });
}
