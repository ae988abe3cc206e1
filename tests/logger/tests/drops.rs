//! A logging pipeline that drops lines when its ring is full. Its reports of dropped lines go to the same
//! log.

use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use disruptor_pipeline::{Overflow, disruptor};
use logger::log_by;
use testkit::within;

#[test]
fn a_log_that_reports_its_own_drops_goes_on() {
    within("a log that drops lines", || {
        let written = Arc::new(Mutex::new(Vec::new()));
        let lines = Arc::clone(&written);
        let (open, opened) = mpsc::channel::<()>();
        let pipeline = disruptor! {
            event: String;
            ring: 8;
            name: "log";
            write(&*) { start: move |_| _ = opened.recv() } =
                move |line| lines.lock().expect("not poisoned").push(line.clone());
            < write >
        };
        let (mut producer, running) = pipeline.overflow(Overflow::DropNewest).spawn().expect("it starts");
        let monitor = running.monitor();
        let is_open = Arc::new(OnceLock::new());
        let has_opened = Arc::clone(&is_open);
        log_by(move |line| {
            // Once the stage is running, publish the reports of dropped lines with a blocking call. Reports
            // are emitted when the ring is full, so `offer` would drop them too, and the delay between
            // reports doubles each time.
            if has_opened.get().is_some() && line.contains("dropped=") {
                _ = producer.publish(|event| line.clone_into(event));
            } else {
                _ = producer.offer(|event| line.clone_into(event));
            }
        });
        (0..1_000).for_each(|number| tracing::info!(number, "a line"));
        assert!(monitor.dropped() >= 992, "the subscriber's lock is free again after each line");

        drop(open);
        is_open.set(()).expect("it opens once");
        let reports =
            || written.lock().expect("not poisoned").iter().filter(|line| line.contains("dropped=")).count();
        // Keep logging until a report gets through, because the earlier reports may have been dropped too.
        while reports() == 0 {
            (0..1_000).for_each(|number| tracing::info!(number, "a line"));
            thread::sleep(Duration::from_millis(1));
        }
        running.drain().map(drop).expect("no stage fails");
        let most = monitor.dropped().ilog2() as usize + 1;
        assert!(reports() <= most, "{} reports of {} drops", reports(), monitor.dropped());
    });
}
