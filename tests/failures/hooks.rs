//! Errors that the options `start`, `stop` and `timeout` return.

use std::time::Duration;

use disruptor_pipeline::{Failure, Running, Sequence, disruptor};

use crate::common::{Publishing, join_failed, until_ended, within};

fn ignore(_: &u64, _: Sequence, _: bool) {}

fn never(_: &u64, _: Sequence, _: bool) {
    panic!("it gets no event");
}

fn assert_fails<H>(running: Running<H>, stage: &str, sequence: Sequence) {
    let failure: Failure = join_failed(running);
    assert_eq!((failure.stage(), failure.sequence(), failure.is_panic()), (stage, sequence, false));
    assert_eq!(failure.cause().to_string(), "no disk");
}

#[test]
fn an_error_of_start_fails_the_stage_before_its_first_event() {
    within("start", || {
        let pipeline = disruptor! { event: u64; never { start: |_| Err("no disk") } = never; < never > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        drop(producer.publish(|_| {}));
        assert_fails(running, "never", 0);
        let pipeline =
            disruptor! { event: u64; never { start: |_| Err("no disk") } = never; < ignore + never > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        drop(producer.publish(|_| {}));
        assert_fails(running, "never", 0);
    });
}

#[test]
fn join_reports_an_error_of_stop() {
    within("stop", || {
        let pipeline = disruptor! {
            event: u64;
            ignore { start: |_| std::io::Result::Ok(()), stop: |_| Err("no disk") } = ignore;
            < [ignore; 2] >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        drop(producer);
        assert_fails(running, "ignore", 1);
    });
}

#[test]
fn an_error_of_timeout_ends_an_idle_pipeline() {
    macro_rules! check {
        ($($chain:tt)*) => {
            let pipeline = disruptor! {
                event: u64;
                wait: TimeoutBlocking::with_limit(Duration::from_millis(1));
                ignore { timeout: |_| Err("no disk") } = ignore;
                < $($chain)* >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            until_ended(&running.monitor());
            assert!(producer.publish(|_| {}).is_err());
            assert_fails(running, "ignore", 0);
        };
    }
    within("timeout", || {
        check!(ignore + never);
        check!(never + ignore);
    });
}
