//! Tasks at both ends of a shared-memory ring. As with two processes, each end has its own mapping and its
//! own thread that receives wake-ups from the other end.

use std::time::Duration;

use disruptor_ipc::{Options, Processes};
use disruptor_pipeline::disruptor;

use super::executor;
use crate::common::{join_stages, within};

disruptor! {
    struct Pair;
    event: i64;
    ring: 4;
    producer_wait: Blocking;
    read(&*) { poll: release, wait: Blocking };
    < read >
}

#[test]
fn tasks_wait_for_another_process_and_are_woken_by_it() {
    within("a pair", || {
        let folder = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
        let options = Options::new("pair").folder(folder.path());
        let (mut producer, running) = Pair {}.pipeline().create(&options).expect("it is free");
        let (other, pollers) = Pair {}.pipeline().attach_with_pollers(&options).expect("it attaches");
        let mut reader = pollers.read;
        let publishes = async move {
            for value in 0..2_000 {
                producer.publish_async(|event| *event = value).await.expect("it is open");
                if value % 500 == 0 {
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
            }
        };
        let reads = async move {
            let mut seen = Vec::new();
            while reader.poll_async(|event, _, _| seen.push(*event)).await.is_ok() {}
            seen
        };
        let seen = executor(2).block_on(async {
            let publishes = tokio::spawn(publishes);
            let seen = tokio::spawn(reads).await.expect("no panic");
            publishes.await.expect("no panic");
            seen
        });
        assert_eq!(seen, (0..2_000).collect::<Vec<_>>());
        join_stages(running);
        other.join().expect("no stage fails");
    });
}
