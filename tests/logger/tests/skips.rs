//! A logging pipeline that skips lines it can't write. Its reports of skipped lines go to the same log.

use std::thread;
use std::time::Duration;

use disruptor_pipeline::disruptor;
use logger::log_by;
use testkit::within;

/// Each report quotes the error, so writing the report fails too.
#[test]
fn a_log_that_reports_its_own_skipped_lines_does_not_hang() {
    within("a log that skips lines", || {
        let pipeline = disruptor! {
            event: String;
            ring: 2;
            name: "log";
            write(&*) { on_error: skip } = |line| {
                if line.contains("disk full") { Err("disk full") } else { Ok(()) }
            };
            < write >
        };
        let (mut producer, running) = pipeline.spawn().expect("it starts");
        let monitor = running.monitor();
        // On a full ring, `publish` waits while the subscriber's lock is held.
        log_by(move |line| _ = producer.publish(|event| line.clone_into(event)));
        let skipped = || monitor.stage("write").expect("a stage").skipped;

        tracing::info!("disk full");
        // Three lines are skipped: the original line, its report, and the report about that report. No
        // further reports follow.
        while skipped() < 3 {
            thread::sleep(Duration::from_millis(1));
        }
        (0..1_000).for_each(|_| tracing::info!("disk full"));
        running.drain().map(drop).expect("no stage fails");
        assert!((1_003..1_003 + 11).contains(&skipped()), "{} lines of 1,001", skipped());
    });
}
