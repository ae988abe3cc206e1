//! Tests the `tracing` events. Only rare code paths emit them.

use std::fmt::{Debug, Write};
use std::sync::{Mutex, Once};

use crate::common::{Gate, Locked, Publishing, drop_and_join, join_failed, until, within};
use disruptor_pipeline::{Overflow, disruptor};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// All recorded events, one line each.
static RECORDED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Records trace events from pipelines whose names begin with `traced`. Panics on trace events from the
/// pipeline `panics`.
struct Recorder;

/// An event as a line: its message, then its fields.
#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_i64(&mut self, field: &Field, value: i64) {
        write!(self.fields, " {}={value}", field.name()).expect("a string");
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        write!(self.fields, " {}={value}", field.name()).expect("a string");
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        write!(self.fields, " {}={value}", field.name()).expect("a string");
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
        } else {
            let text = format!("{value:?}");
            assert!(text.parse::<i64>().is_err(), "{} is a number, and comes as text", field.name());
            write!(self.fields, " {}={text}", field.name()).expect("a string");
        }
    }
}

impl Subscriber for Recorder {
    fn enabled(&self, about: &Metadata<'_>) -> bool {
        about.target() == "disruptor_pipeline"
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        let level = *event.metadata().level();
        let level = [(Level::ERROR, "error"), (Level::WARN, "warn"), (Level::INFO, "info")]
            .iter()
            .find_map(|(known, name)| (*known == level).then_some(*name));
        assert!(!line.fields.contains("pipeline=panics"), "on purpose");
        let line = format!("{}: {}{}", level.expect("one of these"), line.message, line.fields);
        RECORDED.locked().push(line);
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

fn record() {
    static SET: Once = Once::new();
    SET.call_once(|| tracing::subscriber::set_global_default(Recorder).expect("there is no other"));
}

/// Waits until this pipeline has emitted `events` trace events. They are delivered asynchronously, and only a
/// join flushes them.
fn until_recorded(pipeline: &str, events: usize) {
    until("it is said", || recorded(pipeline).len() >= events);
}

/// Returns the trace events of this pipeline.
fn recorded(pipeline: &str) -> Vec<String> {
    let recorded = RECORDED.locked();
    let name = format!(" pipeline={pipeline}");
    let own = |line: &&String| line.contains(&format!("{name} ")) || line.ends_with(&name);
    recorded.iter().filter(own).map(|line| line.replace(&name, "")).collect()
}

#[test]
fn a_pipeline_without_errors_emits_two_events() {
    within("plain", || {
        record();
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            name: "traced-plain";
            first(sequence) = |_| {};
            last(sequence) = |_| {};
            < first -> last >
        };
        let (mut producer, running) = pipeline.spawn().expect("it starts");
        until_recorded("traced-plain", 1);
        assert_eq!(recorded("traced-plain"), ["info: pipeline started threads=2 ring=8"]);
        producer.publish_blanks(10_000);
        drop_and_join(producer, running);
        let told = ["info: pipeline started threads=2 ring=8", "info: pipeline ended"];
        assert_eq!(recorded("traced-plain"), told, "said before the join returned");
    });
}

#[test]
fn handler_errors_are_traced_with_the_policys_decision() {
    within("faults", || {
        record();
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            name: "traced-faults";
            work(sequence) { on_error: retry(Retry::times(1).then(Skip)) } =
                |sequence| if sequence == 3 { Err("no 3") } else { Ok(()) };
            < work >
        };
        let fed = pipeline.run(|producer| (0..5).try_for_each(|_| producer.publish(|_| {}).map(drop)));
        fed.expect("no stage fails").0.expect("open");
        let told = [
            "info: pipeline started threads=1 ring=8",
            "warn: batch rewound stage=work sequence=3 tries=1 times=1 pause=0ns error=no 3",
            "warn: events skipped stage=work sequence=3 events=1 error=no 3",
            "info: pipeline ended",
        ];
        let recorded: Vec<_> = recorded("traced-faults");
        // Ignore the "draining" event, which depends on timing. `run` closes the pipeline after the producer
        // has already ended it, and a stage may or may not still be running by then.
        let recorded: Vec<_> = recorded.iter().filter(|line| !line.contains("draining")).collect();
        assert_eq!(recorded, told.iter().collect::<Vec<_>>());
    });
}

#[test]
fn failures_drains_and_halts_are_traced() {
    within("ends", || {
        record();
        for (name, how, told) in [
            ("traced-drain", 0, vec!["info: pipeline is closed and draining"]),
            ("traced-halt", 1, vec!["info: pipeline is halted"]),
            ("traced-both", 2, vec!["info: pipeline is closed and draining", "info: pipeline is halted"]),
        ] {
            let gate = Gate::default();
            let held = gate.clone();
            // All these pipelines have the same name, so the test compares the new events only.
            let before = recorded("traced-ends").len();
            let pipeline = disruptor! {
                event: i64;
                name: "traced-ends";
                work(sequence) = move |_| held.pass();
                < work >
            };
            let (mut producer, running) = pipeline.spawn().expect("it starts");
            producer.publish_blank();
            gate.reached();
            let monitor = running.monitor();
            if how != 1 {
                monitor.drain();
                monitor.drain();
            }
            if how != 0 {
                monitor.halt();
                monitor.drain();
            }
            gate.open();
            drop_and_join(producer, running);
            drop(monitor);
            let recorded = recorded("traced-ends").split_off(before);
            assert_eq!(recorded[1..recorded.len() - 1], told, "{name}");
        }

        let pipeline = disruptor! {
            event: i64;
            name: "traced-failure";
            work(sequence) = |sequence| if sequence == 1 { Err("limit") } else { Ok(()) };
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("it starts");
        while producer.publish(|_| {}).is_ok() {}
        join_failed(running);
        let failed =
            "error: stage failed stage=work sequence=1 thread=traced-failure/work panic=false cause=limit";
        assert!(recorded("traced-failure").contains(&failed.to_owned()), "{:?}", recorded("traced-failure"));
    });
}

#[test]
fn warnings_of_the_plan_are_traced() {
    within("warnings", || {
        record();
        let pipeline =
            disruptor! { event: i64; ring: 2; name: "traced-warning"; work(sequence) = |_| {}; < work > };
        let (producer, running) = pipeline.huge_pages(true).spawn().expect("it starts");
        let plan = running.plan();
        assert_eq!(plan.warnings.len(), 1, "a ring of two has no huge page");
        until_recorded("traced-warning", 2);
        let told = format!("warn: a setting was not applied warning={}", plan.warnings[0]);
        assert!(recorded("traced-warning").contains(&told), "{:?}", recorded("traced-warning"));
        drop_and_join(producer, running);
    });
}

#[test]
fn dropped_events_are_traced_each_time_their_number_doubles() {
    within("drops", || {
        record();
        let gate = Gate::default();
        let held = gate.clone();
        let pipeline = disruptor! {
            event: i64;
            ring: 2;
            name: "traced-drops";
            work(sequence) = move |_| held.pass();
            < work >
        };
        let (mut producer, running) = pipeline.overflow(Overflow::DropNewest).spawn().expect("it starts");
        let offers = (0..2 + 9).map(|_| producer.offer(|_| {}).expect("open").is_dropped());
        assert_eq!(offers.filter(|dropped| *dropped).count(), 9);
        assert_eq!(running.monitor().snapshot().dropped, 9);
        let told = [1, 2, 4, 8]
            .map(|count| format!("warn: events dropped, since the ring was full dropped={count}"));
        until_recorded("traced-drops", 1 + told.len());
        assert_eq!(recorded("traced-drops")[1..], told);
        gate.open();
        drop_and_join(producer, running);
    });
}

#[test]
fn a_subscriber_that_panics_does_not_end_the_pipeline() {
    within("panics", || {
        record();
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            name: "panics";
            work(sequence) { on_error: skip } = |sequence| {
                if sequence % 2 == 0 { Err("even") } else { Ok(()) }
            };
            last(sequence) = |sequence| assert!(sequence < 99, "on purpose");
            < work -> last >
        };
        let (mut producer, running) = pipeline.spawn().expect("it starts");
        let monitor = running.monitor();
        producer.publish_blanks(100);
        until("the last fails", || monitor.failure().is_some());
        drop(producer);
        let failure = join_failed(running);
        assert_eq!((failure.stage(), failure.sequence()), ("last", 99));
        assert_eq!(monitor.stage("work").expect("a stage").skipped, 50);
    });
}
