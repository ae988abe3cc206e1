//! Consumers and receipts in async tasks.

use disruptor_engine::{Options, Start};

const CONSUMERS: usize = 2_000;
const EVENTS: i64 = 50;

#[test]
fn thousands_of_tasks_on_one_thread_consume_a_stream() {
    let scratch = tempfile::tempdir().expect("a directory");
    let stream = Options::new().segment_size(1 << 20).open(scratch.path().join("stream")).expect("opened");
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
        // All tasks have read the early events by now, or wait for a turn, and the rest comes live.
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
