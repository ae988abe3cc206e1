//! Tests `Running` when it is shared, dropped early, or returned inside an error. Also tests how a pipeline
//! reports a thread that would wait for itself.

use std::cell::Cell;
use std::error::Error;
#[cfg(not(feature = "tracing"))]
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use disruptor_pipeline::dynamic::{self, Poll};
use disruptor_pipeline::{Cause, JoinError, OwnRing, PollError, RunError, disruptor};

use crate::common::{LONG, Publishing, join_failed, join_stages, nothing, until, within};

/// A handler that isn't `Sync`.
fn counts() -> impl FnMut(&u64, i64, bool) + Send + 'static {
    let count = Cell::new(0);
    move |_, _, _| count.set(count.get() + 1)
}

#[test]
fn errors_of_deadlines_convert_with_the_question_mark() {
    fn late() -> Result<(), Box<dyn Error + Send + Sync>> {
        let count = counts();
        let (producer, running) = disruptor! { < count > }.spawn()?;
        let overdue = running.join_within(Duration::ZERO).map(drop).expect_err("the producer lives");
        let JoinError::Overdue(overdue) = overdue else { return Err(overdue.into()) };
        drop(producer);
        overdue.running.join_within(LONG)?;

        let fail = |_: &u64, _: i64, _: bool| Err::<(), _>(std::io::Error::other("the disk is full"));
        let (mut producer, running) = disruptor! { < fail > }.spawn()?;
        producer.publish(|_| {})?;
        running.drain_within(LONG)?;
        Ok(())
    }
    within("deadlines", || {
        let error = late().expect_err("it fails");
        assert_eq!(error.to_string(), "stage `fail` failed at sequence 0: the disk is full");
        assert!(error.source().expect("the handler's error").is::<std::io::Error>());
    });
}

/// This includes errors that contain handlers, wait strategies or events.
#[test]
fn every_error_can_be_boxed_and_sent() {
    fn is_an_error<E: Error + Send + Sync + 'static>() {}
    is_an_error::<JoinError<Cell<u8>>>();
    is_an_error::<RunError>();
    is_an_error::<PollError>();
    is_an_error::<dynamic::NoWakeUps<u8>>();
    is_an_error::<dynamic::AddError>();
    is_an_error::<dynamic::RemoveError>();
    is_an_error::<dynamic::BuildError>();
}

#[test]
fn threads_can_share_a_running_pipeline() {
    within("shared", || {
        let count = counts();
        let (mut producer, running) = disruptor! { < count > }.spawn().expect("starts");
        let running = Arc::new(running);
        let watcher = Arc::clone(&running);
        let watches =
            thread::spawn(move || until("it is handled", || watcher.monitor().stages()[0].cursor == 1));
        producer.publish_blank();
        watches.join().expect("no panic");
        drop(producer);
        Arc::into_inner(running).expect("the last").join().map(drop).expect("nothing fails");
    });
}

#[test]
fn a_producer_reports_that_its_running_was_dropped() {
    within("alone", || {
        let start = || {
            let count = counts();
            let (producer, _running) = disruptor! { < count > }.spawn().expect("starts");
            producer
        };
        let closed = start().publish(|_| {}).expect_err("it has ended");
        assert!(closed.to_string().contains("its `Running` was dropped"), "{closed}");
        let count = counts();
        let (mut producer, running) = disruptor! { < count > }.spawn().expect("starts");
        running.drain().map(drop).expect("nothing fails");
        let closed = producer.publish(|_| {}).expect_err("it has ended");
        assert!(!closed.to_string().contains("dropped"), "{closed}");
    });
}

/// A game loop publishes during a frame and polls at the end of the frame. In one frame, it publishes one
/// event more than the ring holds.
#[test]
#[ignore = "waits 5 s for the error"]
fn a_thread_that_publishes_and_polls_gets_an_error_when_the_ring_is_full() {
    within("one thread", || {
        let pipeline = disruptor! { event: u64; ring: 8; frame { poll: release }; < frame > };
        let (mut producer, running, mut pollers) = pipeline.spawn_with_pollers().expect("starts");
        producer.publish_blank();
        assert_eq!(pollers.frame.poll(nothing).expect("it is there"), Poll::Handled(1));
        let closed = (0..9).find_map(|n| producer.publish(|event| *event = n).err());
        let closed = closed.expect("the ninth would wait for the poll below");
        assert_eq!((closed.stage(), closed.sequence()), (Some("frame"), Some(1)));
        let Some(Cause::Error(error)) = closed.cause() else { panic!("{closed}") };
        assert_eq!(error.downcast_ref::<OwnRing>(), Some(&OwnRing { ring: 8 }));
        // The events in the ring can still be polled.
        let mut seen = Vec::new();
        assert_eq!(
            pollers.frame.poll(|event, _, _| seen.push(*event)).expect("they are there"),
            Poll::Handled(8)
        );
        assert_eq!(seen, [0, 1, 2, 3, 4, 5, 6, 7]);
        assert!(matches!(pollers.frame.poll(nothing), Err(PollError::Closed(_))));
        join_failed(running);
    });
}

/// Another thread owns the poller, so the producer can wait for it.
#[test]
fn a_producer_waits_for_a_poller_on_another_thread() {
    within("two threads", || {
        let pipeline = disruptor! { event: u64; ring: 4; frame { poll: release }; < frame > };
        let (mut producer, running, pollers) = pipeline.spawn_with_pollers().expect("starts");
        let mut frame = pollers.frame;
        assert_eq!(frame.poll(nothing).expect("open"), Poll::Idle);
        let polls = thread::spawn(move || {
            let mut seen = 0;
            while frame.poll_within(LONG, |_, _, _| seen += 1).is_ok() {}
            seen
        });
        producer.publish_values(0..100);
        drop(producer);
        assert_eq!(polls.join().expect("no panic"), 100);
        join_stages(running);
    });
}

/// A handler that a factory created is dropped on the stage's thread, together with the sender that it owns.
#[test]
fn a_channel_closes_when_the_stage_that_sends_to_it_ends() {
    within("results", || {
        let (sender, results) = mpsc::channel();
        let (mut producer, running) = disruptor! {
            event: u64;
            square(&*) = move || move |n| sender.send(n * n).expect("the receiver is alive");
            < square >
        }
        .spawn()
        .expect("starts");
        producer.publish_values(0..4);
        drop(producer);
        assert_eq!(results.into_iter().collect::<Vec<_>>(), [0, 1, 4, 9]);
        join_stages(running);
    });
}

/// The next test runs this test in a child process and reads its stderr.
#[test]
#[ignore = "the process that the next test starts"]
fn child() {
    let count = counts();
    let pipeline = disruptor! { name: "orders"; < count > };
    let (producer, running) = pipeline.spawn().expect("starts");
    let monitor = running.monitor();
    // Drain the pipeline after a few seconds. Otherwise the join would block forever, because the producer is
    // still alive.
    thread::spawn(move || {
        thread::sleep(Duration::from_secs(4));
        monitor.drain();
    });
    join_stages(running);
    drop(producer);
}

#[test]
#[cfg(not(feature = "tracing"))]
#[ignore = "waits 4 s for the message"]
fn a_join_with_a_live_producer_logs_what_it_waits_for() {
    let program = std::env::current_exe().expect("it runs");
    let arguments = ["--ignored", "--exact", "--nocapture", "handle::child"];
    let said = Command::new(program).args(arguments).output().expect("it starts");
    let said = String::from_utf8_lossy(&said.stderr);
    assert!(said.contains("for the producers of the pipeline `orders` to be dropped"), "{said}");
}
