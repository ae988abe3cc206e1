//! Tasks that wait for the end of a pipeline.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use disruptor_pipeline::disruptor;

use super::{WakeCounter, executor};
use crate::common::{join_stages, within};

#[test]
fn a_task_that_awaits_the_end_wakes_after_the_events_are_dropped() {
    within("the end", || {
        let request = Arc::new(());
        let pipeline = disruptor! { event: Option<Arc<()>>; ignore(&*) = |_| {}; < ignore > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish(|event| *event = Some(Arc::clone(&request))).expect("open");
        let (ended, monitored) = (running.ended(), running.monitor().ended());
        let executor = executor(1);
        let waits = executor.spawn(async move {
            ended.await;
            Arc::strong_count(&request)
        });
        executor.spawn(async move { running.halt() });
        assert_eq!(executor.block_on(waits).expect("no panic"), 1);
        executor.block_on(monitored);
        assert!(producer.publish(|_| {}).is_err());
    });
}

#[test]
fn awaiting_the_end_waits_for_pollers_and_keeps_no_waker() {
    within("a poller", || {
        let pipeline = disruptor! { event: u64; audit { poll: release }; < audit > };
        let (producer, running, pollers) = pipeline.spawn_with_pollers().expect("starts");
        let woken = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut context = Context::from_waker(&waker);
        let mut ended = pin!(running.ended());
        {
            let cancelled = pin!(running.ended());
            assert_eq!(cancelled.poll(&mut context), Poll::Pending);
        }
        assert_eq!(ended.as_mut().poll(&mut context), Poll::Pending);
        drop(producer);
        assert_eq!(ended.as_mut().poll(&mut context), Poll::Pending);
        drop(pollers);
        assert_eq!(ended.as_mut().poll(&mut context), Poll::Ready(()));
        assert_eq!(woken.0.load(std::sync::atomic::Ordering::SeqCst), 1);
        join_stages(running);
    });
}
