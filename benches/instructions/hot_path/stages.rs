//! The cost per event and per batch on a stage's thread.
//!
//! Each bench runs two identical pipelines at once, the second with more events. Subtracting their counts
//! cancels out a thread's fixed costs. No stage waits while it is being counted, because it is blocked until
//! all events are published and its upstream stages have handled them. The producer is dropped only
//! afterwards, because a stage that sees the shutdown does extra checks before each batch.

use std::io::{PipeReader, PipeWriter, Read, Write, pipe};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

use disruptor_pipeline::{Handler, HandlerResult, Monitor, Sequence, disruptor};
use gungraun::{library_benchmark, library_benchmark_group};
use instructions::{EVENTS, RING, SMALL};

/// Returns the sum of all events. Each event's value equals its sequence.
fn sum(events: u64) -> u64 {
    events * (events - 1) / 2
}

/// The sum of the events that a stage has seen. The main thread checks it.
#[derive(Clone, Default)]
struct Total(Arc<AtomicU64>);

impl Total {
    fn add(&self, more: u64) {
        // There is only one writer, so this is a plain addition.
        self.0.store(self.0.load(Relaxed) + more, Relaxed);
    }
}

impl Handler<u64> for Total {
    fn on_event(&mut self, event: &u64, _: Sequence, _: bool) -> HandlerResult {
        self.add(*event);
        Ok(())
    }
}

/// Blocks stages before their first event. The stages sleep in a system call, whose instruction count doesn't
/// depend on its duration.
struct Held(Vec<(&'static str, PipeWriter)>);

impl Held {
    /// Adds a stage. Returns the pipe that the stage must read when it starts.
    fn stage(&mut self, name: &'static str) -> PipeReader {
        let (reader, writer) = pipe().expect("the system has pipes");
        self.0.push((name, writer));
        reader
    }

    /// Unblocks the stages one at a time, and waits for each stage to handle all events.
    fn release(self, monitor: &Monitor, events: u64) {
        for (name, mut writer) in self.0 {
            writer.write_all(&[0]).expect("the stage reads");
            let begun = Instant::now();
            while monitor.stage(name).expect("it is a stage").cursor < events as Sequence {
                assert!(
                    begun.elapsed() < Duration::from_secs(60),
                    "`{name}` does not come to its last event"
                );
                sleep(Duration::from_millis(1));
            }
        }
    }
}

/// Blocks until the stage is released. A blocked stage calls this when it starts.
fn wait_for(mut release: PipeReader) {
    release.read_exact(&mut [0]).expect("the main thread writes");
}

/// Runs two instances of the pipeline `$declared`. `$held` blocks their stages, and one stage adds all events
/// to `$total`.
macro_rules! counted_twice {
    (|$held:ident, $total:ident| $declared:expr) => {{
        let start = |events: u64| {
            let mut $held = Held(Vec::new());
            let $total = Total::default();
            let total = $total.clone();
            let pipeline = $declared;
            let (mut producer, running) = pipeline.spawn().expect("it starts");
            for number in 0..events {
                producer.publish(|event| *event = number.into()).expect("it is open");
            }
            (events, $held, total, producer, running)
        };
        let pipelines = [start(SMALL), start(SMALL + EVENTS)];
        for (events, held, total, producer, running) in pipelines {
            held.release(&producer.monitor(), events);
            drop(producer);
            running.join().map(drop).expect("no stage fails");
            assert_eq!(total.0.load(Relaxed), sum(events));
        }
    }};
}

/// A first stage that reads events. Its handler is a closure without an argument list. The pipeline has one
/// or several producers, and a batch size of `$batch`.
macro_rules! closure {
    ($producers:ident, $batch:expr) => {
        counted_twice!(|held, total| {
            let release = held.stage("last");
            disruptor! {
                event: u64;
                ring: RING;
                producers: $producers;
                // The stage parks at once, so it doesn't poll while it waits.
                wait: Blocking::after(0);
                last { batch: $batch, start: move |_| wait_for(release) } =
                    move |event, _, _| total.add(*event);
                < last >
            }
        })
    };
}

/// A stage that reads events downstream of one other stage.
macro_rules! behind_1 {
    ($batch:expr) => {
        counted_twice!(|held, total| {
            let (a, release) = (held.stage("a"), held.stage("last"));
            disruptor! {
                event: u64;
                ring: RING;
                wait: Blocking::after(0);
                a { start: move |_| wait_for(a) } = |_, _, _| ();
                last { batch: $batch, start: move |_| wait_for(release) } =
                    move |event, _, _| total.add(*event);
                < a -> last >
            }
        })
    };
}

/// A stage that reads events downstream of four other stages.
macro_rules! behind_4 {
    ($batch:expr) => {
        counted_twice!(|held, total| {
            let [a, b, c, d, release] = ["a", "b", "c", "d", "last"].map(|name| held.stage(name));
            disruptor! {
                event: u64;
                ring: RING;
                wait: Blocking::after(0);
                a { start: move |_| wait_for(a) } = |_, _, _| ();
                b { start: move |_| wait_for(b) } = |_, _, _| ();
                c { start: move |_| wait_for(c) } = |_, _, _| ();
                d { start: move |_| wait_for(d) } = |_, _, _| ();
                last { batch: $batch, start: move |_| wait_for(release) } =
                    move |event, _, _| total.add(*event);
                < (a, b, c, d) -> last >
            }
        })
    };
}

#[library_benchmark]
fn stage_closure() {
    closure!(single, RING);
}

#[library_benchmark]
fn stage_multi() {
    closure!(multi, RING);
}

#[library_benchmark]
fn stage_batch_of_1() {
    closure!(single, 1);
}

#[library_benchmark]
fn stage_batch_of_64() {
    closure!(single, 64);
}

#[library_benchmark]
fn stage_handler() {
    counted_twice!(|held, total| {
        let release = held.stage("last");
        disruptor! {
            event: u64;
            ring: RING;
            wait: Blocking::after(0);
            last { start: move |_| wait_for(release) } = total;
            < last >
        }
    });
}

/// An event with two fields, one of which a stage writes.
#[derive(Default)]
struct Doubled {
    number: u64,
    double: u64,
}

impl From<u64> for Doubled {
    fn from(number: u64) -> Self {
        Self { number, double: 0 }
    }
}

#[library_benchmark]
fn stage_list() {
    counted_twice!(|held, total| {
        let (release, check) = (held.stage("double"), held.stage("check"));
        disruptor! {
            event: Doubled;
            ring: RING;
            wait: Blocking::after(0);
            double(&number, &mut double) { start: move |_| wait_for(release) } =
                |number, double| *double = 2 * *number;
            check(&double) { start: move |_| wait_for(check) } = move |double| total.add(*double / 2);
            < double -> check >
        }
    });
}

/// The first stage writes a running sum, which the second turns back into the numbers.
macro_rules! summing {
    ($sum:ident, $release:ident, $($stage:tt)*) => {
        counted_twice!(|held, total| {
            let ($release, check, mut last) = (held.stage("sum"), held.stage("check"), 0);
            #[allow(unused_mut, reason = "only the closure changes the variable")]
            let mut $sum = 0_u64;
            disruptor! {
                event: Doubled;
                ring: RING;
                wait: Blocking::after(0);
                $($stage)*;
                check(&double) { start: move |_| wait_for(check) } =
                    move |sum| total.add(sum - std::mem::replace(&mut last, *sum));
                < $sum -> check >
            }
        })
    };
}

#[library_benchmark]
fn stage_capturing() {
    summing!(sum, release, sum(&number, &mut double) { start: move |_| wait_for(release) } = move |number, out| {
        sum += number;
        *out = sum;
    });
}

#[library_benchmark]
fn stage_state() {
    summing!(sum, release, sum(&number) -> double { state: u64, start: move |_| wait_for(release) } = |sum, number| {
        *sum += number;
        *sum
    });
}

#[library_benchmark]
fn stage_slice() {
    counted_twice!(|held, total| {
        let release = held.stage("last");
        disruptor! {
            event: u64;
            ring: RING;
            wait: Blocking::after(0);
            last(&[*]) { start: move |_| wait_for(release) } = move |events| total.add(events.iter().sum());
            < last >
        }
    });
}

#[library_benchmark]
fn behind_1_batch_of_1() {
    behind_1!(1);
}

#[library_benchmark]
fn behind_1_batch_of_64() {
    behind_1!(64);
}

#[library_benchmark]
fn behind_4_batch_of_1() {
    behind_4!(1);
}

#[library_benchmark]
fn behind_4_batch_of_64() {
    behind_4!(64);
}

library_benchmark_group!(
    name = loops,
    config = crate::threads(),
    benchmarks = [
        stage_closure,
        stage_handler,
        stage_list,
        stage_capturing,
        stage_state,
        stage_slice,
        stage_multi,
        stage_batch_of_1,
        stage_batch_of_64,
        behind_1_batch_of_1,
        behind_1_batch_of_64,
        behind_4_batch_of_1,
        behind_4_batch_of_64
    ]
);
