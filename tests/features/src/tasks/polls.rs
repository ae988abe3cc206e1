//! Tasks that poll. New events, upstream stages and the end of the pipeline wake them.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use disruptor_pipeline::disruptor;

use super::{WakeCounter, executor};
use crate::common::{Publishing, join_stages, nothing, start_polled, until, within};

#[test]
fn a_task_can_await_a_built_poller() {
    use disruptor_pipeline::dynamic::{OnDrop, Poll, PollError, Stage};
    use disruptor_pipeline::wait::Blocking;

    within("a poller in a task", || {
        let mut builder = disruptor_pipeline::Builder::single(8, i64::default);
        builder
            .handle_events_with([Stage::new("before", |_: &i64, _: i64, _: bool| {})])
            .then([Stage::poller("poller", OnDrop::End).wait(Blocking::default())]);
        let (mut producer, running, mut pollers) = start_polled(builder);
        let mut poller = pollers.take("poller").expect("it is there");

        // A future that is dropped while it waits must not keep its waker.
        let woken = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&woken));
        {
            let mut polling = pin!(poller.poll_async(nothing));
            assert!(polling.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        }
        producer.publish_value(0);
        until("it has arrived", || running.monitor().stage("before").is_some_and(|stage| stage.cursor == 1));
        assert_eq!(Arc::strong_count(&woken), 2, "the waker is held by this test alone");

        let feeder = std::thread::spawn(move || {
            for value in 1..500 {
                producer.publish_value(value);
                if value % 50 == 0 {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        });
        let seen = executor(2).block_on(async move {
            let mut seen = Vec::new();
            loop {
                match poller.poll_async(|event, _, _| seen.push(*event)).await {
                    Ok(Poll::Handled(_)) => {}
                    Ok(nothing) => panic!("{nothing:?}"),
                    Err(PollError::Closed(closed)) => break assert!(closed.failure().is_none()),
                    Err(other) => panic!("{other}"),
                }
            }
            seen
        });
        assert_eq!(seen, (0..500).collect::<Vec<_>>());
        feeder.join().expect("nothing fails");
        join_stages(running);
    });

    let mut builder = disruptor_pipeline::Builder::single(8, i64::default);
    builder.handle_events_with([Stage::poller("poller", OnDrop::End)]);
    let (_producer, _running, mut pollers) = start_polled(builder);
    let mut poller = pollers.take("poller").expect("it is there");
    let error = executor(1).block_on(poller.poll_async(nothing)).expect_err("no thread would wake it");
    assert!(matches!(error, PollError::NoWakeUps { poller: "poller" }), "{error}");
}

/// The poller waits for another poller, which is then released.
#[test]
fn a_task_can_await_a_declared_poller() {
    use disruptor_pipeline::{Poll, PollError};

    macro_rules! scenario {
        ($wait:ident) => {
            within("a declared poller in a task", || {
                let pipeline = disruptor! {
                    event: i64;
                    ring: 8;
                    first(sequence) = |_| {};
                    gone { poll: release };
                    audit { poll: end, wait: $wait };
                    < first -> gone -> audit >
                };
                let (mut producer, running, pollers) = pipeline.spawn_with_pollers().expect("it starts");
                let (gone, mut audit) = (pollers.gone, pollers.audit);
                // A future that is dropped while it waits must not keep its waker.
                let woken = Arc::new(WakeCounter::default());
                let waker = Waker::from(Arc::clone(&woken));
                {
                    let mut polling = pin!(audit.poll_async(nothing));
                    assert!(polling.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
                }
                assert_eq!(Arc::strong_count(&woken), 2, "the waker is held by this test alone");
                let polls = std::thread::spawn(move || {
                    executor(1).block_on(async move {
                        let mut seen = vec![];
                        loop {
                            match audit.poll_async(|event, _, _| seen.push(*event)).await {
                                Ok(Poll::Handled(_)) => {}
                                Err(PollError::Closed(_)) => return seen,
                                other => panic!("{other:?}"),
                            }
                        }
                    })
                });
                // The task is first woken by the poller's release, and later by the upstream stage.
                std::thread::sleep(Duration::from_millis(10));
                producer.publish_value(0);
                drop(gone);
                for value in 1..300 {
                    producer.publish_value(value);
                    if value % 50 == 0 {
                        std::thread::sleep(Duration::from_millis(1));
                    }
                }
                drop(producer);
                assert_eq!(polls.join().expect("no panic"), (0..300).collect::<Vec<_>>());
                join_stages(running);
            })
        };
    }
    scenario!(Blocking);
    scenario!(LiteBlocking);

    let pipeline = disruptor! { event: i64; audit { poll: end, wait: Yielding }; < audit > };
    let (_producer, _running, mut pollers) = pipeline.spawn_with_pollers().expect("it starts");
    let polled = executor(1).block_on(pollers.audit.poll_async(nothing));
    assert!(matches!(polled, Err(PollError::NoWakeUps { poller: "audit" })), "{polled:?}");
}
