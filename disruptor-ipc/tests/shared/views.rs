//! In every process of a pipeline, snapshots, metrics and pollers must see the stages of all processes.

use crate::common::{LIMIT, Other, options, place, played, work};
use disruptor_ipc::{Elsewhere, Processes, Ring, Snapshot};
use disruptor_pipeline::{Metrics, Monitor, disruptor};
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use testkit::within;

const EVENTS: u64 = 10;

disruptor! {
    /// Each of two processes has a stage and a poller.
    struct Shared;
    event: u64;
    name: "shared";
    ring: 16;
    here(&*) { poll: release };
    there(&*) { poll: release };
    < check -> tally -> (here, there) >
}

/// Returns a snapshot's values for the ring and for each stage.
fn stages(snapshot: &Snapshot) -> String {
    let stages = snapshot.stages.iter();
    let stages = stages.map(|stage| format!("{} {} {}", stage.stage, stage.cursor, stage.backlog));
    format!("{} of {}: {}", snapshot.published, snapshot.ring, stages.collect::<Vec<_>>().join(", "))
}

/// Returns the metrics whose values are deterministic.
fn metrics(monitor: Monitor) -> String {
    let (mut registry, mut text) = (Registry::default(), String::new());
    registry.register_collector(Box::new(Metrics::from(monitor)));
    encode(&mut text, &registry).expect("text");
    let steady = ["published", "ring_slots", "running", "stage_cursor", "stage_backlog", "stage_events"];
    let is_steady = |line: &&str| {
        steady.iter().any(|name| line.strip_prefix("disruptor_").is_some_and(|line| line.starts_with(name)))
    };
    text.lines().filter(is_steady).collect::<Vec<_>>().join(", ")
}

/// Reads all events. Its argument is a poller of either process.
macro_rules! read {
    ($poller:expr) => {{
        let mut read = Vec::new();
        while read.len() < EVENTS as usize {
            $poller.poll_within(LIMIT, |event, _, _| read.push(*event)).expect("it is open");
        }
        read
    }};
}

/// Runs `tally` and `there` in a child process. Does nothing unless the environment names a part.
#[test]
fn part() {
    if played().is_none() {
        return;
    }
    let tally = work;
    let shared = Shared { check: Elsewhere, tally }.pipeline();
    let attached = shared.attach_with_pollers(options("shared").stages(["tally", "there"]));
    let (running, mut pollers) = attached.expect("it attaches");
    println!("{:?}", read!(pollers.there));
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).expect("a line");
    println!("{}\n{}", stages(&running.monitor().snapshot()), metrics(running.monitor()));
    std::io::stdin().read_line(&mut line).expect("a line");
}

#[test]
fn each_process_sees_the_stages_of_all_and_polls_every_event() {
    within("each process sees the stages of all and polls every event", || {
        let (folder, options) = place("shared");
        let check = work;
        let shared = Shared { check, tally: Elsewhere }.pipeline();
        let (mut producer, running, mut pollers) =
            shared.create_with_pollers(options.clone().stages(["check", "here"])).expect("it is free");
        let mut other = Other::start("other", folder.path());
        let ring = Ring::open(&options).expect("it is there");
        ring.wait_ready(LIMIT).expect("the other process comes");
        for number in 0..EVENTS {
            producer.publish(|event| *event = number).expect("it is open");
        }
        let numbers: Vec<_> = (0..EVENTS).collect();
        assert_eq!(read!(pollers.here), numbers);
        assert_eq!(other.line(), format!("{numbers:?}"));

        let seen = stages(&running.monitor().snapshot());
        assert_eq!(seen, "10 of 16: check 10 0, tally 10 0, here 10 0, there 10 0");
        assert_eq!(stages(&ring.snapshot()), seen);
        let measured = metrics(running.monitor());
        for (metric, stage) in [
            ("cursor", "check"),
            ("cursor", "tally"),
            ("cursor", "here"),
            ("cursor", "there"),
            ("events_total", "check"),
            ("events_total", "tally"),
        ] {
            let line = format!("disruptor_stage_{metric}{{pipeline=\"shared\",stage=\"{stage}\"}} {EVENTS}");
            assert!(measured.contains(&line), "{line} is missing: {measured}");
        }
        other.say("show");
        assert_eq!((other.line(), other.line()), (seen, measured));
    });
}
