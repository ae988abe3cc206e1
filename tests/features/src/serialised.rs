//! Snapshots and plans as JSON.

use disruptor_pipeline::{Monitor, disruptor};

use crate::common::{join_failed, until, within};

/// Returns the monitor of a pipeline that received five events, and whose last stage failed on the fourth
/// event.
fn failed_pipeline() -> Monitor {
    let (mut producer, running) = disruptor! {
        event: i64;
        ring: 8;
        name: "held";
        first(sequence) = |_| {};
        last(sequence) = |sequence| if sequence == 3 { Err("limit") } else { Ok(()) };
        < first -> last >
    }
    .spawn()
    .expect("it starts");
    let monitor = running.monitor();
    producer.publish_each(5, |_, _| {}).expect("open");
    until("the first stage handles all", || monitor.stage("first").expect("a stage").cursor == 5);
    join_failed(running);
    monitor
}

#[test]
fn a_serialised_snapshot_has_state_failure_and_counters() {
    within("a snapshot", || {
        let json = serde_json::to_value(failed_pipeline().snapshot()).expect("it can be written");
        assert_eq!(json["pipeline"], "held");
        assert_eq!(json["state"], "ended");
        assert_eq!(json["failure"]["cause"], "limit");
        assert_eq!(json["stages"][0]["counters"]["events"], 5);
        let sizes = json["stages"][0]["counters"]["batch_sizes"].as_array().expect("a list");
        let batches: u64 = sizes.iter().map(|class| class[1].as_u64().expect("a count")).sum();
        assert_eq!(json["stages"][0]["counters"]["batches"], batches);
    });
}

#[test]
fn a_serialised_plan_has_its_threads() {
    within("a plan", || {
        let plan = serde_json::to_value(&*failed_pipeline().plan()).expect("it can be written");
        assert_eq!(plan["threads"][1]["thread"], "held/last");
        assert_eq!(plan["threads"][1]["scheduling"], "ordinary");
    });
}
