//! Publishers, consumers and receipts in async tasks.

use std::sync::{Mutex, mpsc};
use std::task::{self, Waker};

use disruptor_engine::{AgentOptions, Context, Engine, Options, Start};

use crate::common::{Opening, scratch};

const CONSUMERS: usize = 2_000;
const EVENTS: i64 = 50;

#[test]
fn thousands_of_tasks_on_one_thread_consume_a_stream() {
    let scratch = scratch();
    let stream = Options::new().segment_size(1 << 20).opened(scratch.join("stream"));
    let mut publisher = stream.publisher();
    for _ in 0..EVENTS {
        let _ = publisher.publish("early").expect("open");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(async {
        let tasks: Vec<_> = (0..CONSUMERS)
            .map(|_| {
                let mut consumer = stream.consumer(Start::First);
                tokio::spawn(async move {
                    for sequence in 0..2 * EVENTS {
                        let event = consumer.next_async().await.expect("readable").expect("open");
                        assert_eq!(event.sequence, sequence);
                    }
                })
            })
            .collect();
        // By now, each task has read the early events or is waiting to be scheduled. The remaining events
        // arrive live.
        tokio::task::yield_now().await;
        for _ in 0..EVENTS {
            let receipt = publisher.publish("live").expect("open");
            receipt.await.expect("committed");
        }
        for task in tasks {
            task.await.expect("no panic");
        }
    });
}

#[test]
fn a_task_publishes_to_agents_through_a_small_ring() {
    for is_durable in [false, true] {
        let scratch = scratch();
        let (sender, handled) = mpsc::channel();
        let agent = move |number: &u64, _: &mut Context<'_, u64>| Ok(sender.send(*number)?);
        let builder = Engine::builder().ring(4).agent(AgentOptions::stateless("report", agent));
        let builder = if is_durable { builder.durable(&scratch) } else { builder };
        let engine = builder.start().expect("started");
        let mut publisher = engine.publisher();
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let task = runtime.spawn(async move {
            for number in 0..99 {
                let _ = publisher.publish_async(number).await.expect("open");
            }
            publisher.publish_async(99).await.expect("open").await.expect("committed")
        });
        assert_eq!(runtime.block_on(task).expect("no panic"), 99);
        assert!(handled.iter().take(100).eq(0..100));
    }
}

#[test]
fn a_full_ring_does_not_block_the_thread_and_a_dropped_future_publishes_nothing() {
    let (sender, handled) = mpsc::channel();
    let (go, waits) = mpsc::channel::<()>();
    let waits = std::sync::Arc::new(Mutex::new(waits));
    let agent = move |number: &u64, _: &mut Context<'_, u64>| {
        waits.lock().expect("no panic").recv().unwrap_or_default();
        Ok(sender.send(*number)?)
    };
    let engine =
        Engine::builder().ring(4).agent(AgentOptions::stateless("gate", agent)).start().expect("started");
    let mut publisher = engine.publisher();
    let _ = publisher.publish_batch(0..4).expect("open");
    let mut context = task::Context::from_waker(Waker::noop());
    assert!(std::pin::pin!(publisher.publish_async(77)).poll(&mut context).is_pending());
    drop(go);
    let _ = publisher.publish(4).expect("open");
    assert!(handled.iter().take(5).eq(0..5));
}
