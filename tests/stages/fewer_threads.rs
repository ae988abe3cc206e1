//! Pipelines with fewer threads than stages (`threads: 2`): the chains keep their order, and every stage
//! ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use crate::common::{Publishing, drop_and_join, shared_counter, within};
use disruptor_pipeline::{Monitor, Sequence, disruptor};

/// The stages of `< (a, b) -> d -> f > < b -> (c, e) > < c -> g >`, each with the indices of the stages
/// before it.
const STAGES: [(&str, &[usize]); 7] =
    [("a", &[]), ("b", &[]), ("d", &[0, 1]), ("f", &[2]), ("c", &[1]), ("e", &[1]), ("g", &[4])];

/// Counts what each stage has handled, and can make one stage fail at a sequence.
#[derive(Clone, Default)]
struct StageScript {
    handled: Arc<[AtomicI64; 7]>,
    fails: Option<(usize, Sequence)>,
}

impl StageScript {
    fn handled(&self, stage: usize) -> i64 {
        self.handled[stage].load(Ordering::Relaxed)
    }

    fn handler(&self, stage: usize) -> impl FnMut(Sequence) -> Result<(), &'static str> + use<> {
        let script = self.clone();
        move |sequence| {
            assert!(sequence >= script.handled(stage), "each event once, in order");
            for upstream in STAGES[stage].1 {
                assert!(script.handled(*upstream) > sequence, "after `{}`", STAGES[*upstream].0);
            }
            if script.fails == Some((stage, sequence)) {
                return Err("limit");
            }
            script.handled[stage].store(sequence + 1, Ordering::Relaxed);
            Ok(())
        }
    }
}

/// Feeds the graph on the given number of threads. Returns its monitor, its thread plan and its result.
macro_rules! run {
    ($threads:literal, $wait:ident, $producers:ident, $script:expr, $feed:expr) => {{
        let script: &StageScript = &$script;
        let [a, b, d, f, c, e, g] = std::array::from_fn(|stage| script.handler(stage));
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            threads: $threads;
            wait: $wait;
            producer_wait: $wait;
            producers: $producers;
            a(sequence) = a;
            b(sequence) = b;
            c(sequence) = c;
            d(sequence) = d;
            e(sequence) = e;
            f(sequence) = f;
            g(sequence) = g;
            < (a, b) -> d -> f > < b -> (c, e) > < c -> g >
        };
        let (mut producer, running) = pipeline.spawn().expect("it starts");
        let (plan, monitor) = (running.plan(), running.monitor());
        let feed: fn(usize, &mut dyn FnMut(bool) -> bool) = $feed;
        feed(0, &mut |write| {
            let publish =
                std::panic::AssertUnwindSafe(|| producer.publish(|_| assert!(write, "on purpose")).is_ok());
            std::panic::catch_unwind(publish).unwrap_or(true)
        });
        drop(producer);
        (monitor, plan, running.join().map(drop))
    }};
}

/// Publishes 20,000 events, or fewer if the pipeline closes.
fn publish_all(_: usize, publish: &mut dyn FnMut(bool) -> bool) {
    for _ in 0..20_000 {
        if !publish(true) {
            break;
        }
    }
}

/// Publishes 4,000 events. Every 13th write panics and leaves a gap.
fn publish_with_gaps(_: usize, publish: &mut dyn FnMut(bool) -> bool) {
    for event in 0..4_000 {
        publish(event % 13 != 5);
    }
}

fn cursors(monitor: &Monitor) -> Vec<(&'static str, Sequence)> {
    monitor.stages().iter().map(|stage| (stage.stage, stage.cursor)).collect()
}

/// Runs a scenario with one to seven threads. Without `STRESS`, only two of these pipelines are compiled.
macro_rules! with_each_number_of_threads {
    ($scenario:ident) => {
        with_each_number_of_threads!($scenario: 1 2 3 4 5 6 7)
    };
    ($scenario:ident: $($threads:literal)*) => {$(
        if const { crate::common::STRESS || matches!($threads, 1 | 3) } {
            within(concat!(stringify!($scenario), ", threads: ", $threads), || $scenario!($threads));
        }
    )*};
}

#[test]
fn every_stage_handles_each_event_after_the_stages_before_it() {
    macro_rules! in_order {
        ($threads:literal) => {{
            in_order!($threads, Yielding);
            in_order!($threads, Blocking);
        }};
        ($threads:literal, $wait:ident) => {
            let script = StageScript::default();
            let (monitor, plan, ended) = run!($threads, $wait, single, script, publish_all);
            ended.expect("no stage fails");
            assert_eq!(plan.threads.len(), $threads, "{plan}");
            let stages: usize = plan.threads.iter().map(|thread| thread.stages.len()).sum();
            assert_eq!(stages, 7, "{plan}");
            assert!(cursors(&monitor).iter().all(|(_, cursor)| *cursor == 20_000), "{plan}");
        };
    }
    with_each_number_of_threads!(in_order);
}

#[test]
fn no_stage_handles_an_event_whose_write_panicked() {
    macro_rules! gaps {
        ($threads:literal) => {{
            let script = StageScript::default();
            let (monitor, plan, ended) = run!($threads, Blocking, multi, script, publish_with_gaps);
            ended.expect("no stage fails");
            for row in monitor.snapshot().stages {
                assert_eq!(row.cursor, 4_000, "{} in {plan}", row.stage);
                let gaps = (0..4_000).filter(|event| event % 13 == 5).count() as u64;
                assert_eq!(row.counters.events, 4_000 - gaps, "{plan}");
            }
        }};
    }
    with_each_number_of_threads!(gaps);
}

#[test]
fn a_failure_of_any_stage_ends_the_pipeline_and_no_later_stage_passes_it() {
    macro_rules! each_fails {
        ($threads:literal) => {
            for fails in 0..7 {
                let script = StageScript { fails: Some((fails, 101)), ..StageScript::default() };
                let (monitor, plan, ended) = run!($threads, Blocking, single, script, publish_all);
                let failure = ended.expect_err("a failure");
                assert_eq!((failure.stage(), failure.sequence()), (STAGES[fails].0, 101), "{plan}");
                let stages = cursors(&monitor);
                assert!(monitor.stages().iter().all(|stage| stage.ended), "{plan}");
                let cursor = |stage: usize| {
                    stages.iter().find(|(name, _)| *name == STAGES[stage].0).expect("a stage").1
                };
                assert_eq!(cursor(fails), 101, "{plan}");
                for (stage, (name, upstreams)) in STAGES.iter().enumerate() {
                    for upstream in *upstreams {
                        assert!(cursor(stage) <= cursor(*upstream), "{name} in {stages:?} of {plan}");
                    }
                }
            }
        };
    }
    with_each_number_of_threads!(each_fails);
}

#[test]
fn the_run_plan_lists_the_stages_that_share_a_thread() {
    fn work(_: &u64, _: Sequence, _: bool) {}
    let (a, b, c, d) = (work, work, work, work);
    // `c` follows a shard and `d` has its own thread name, so only `a + b` can share a thread.
    let pipeline = disruptor! {
        event: u64;
        threads: 5;
        d { name: "last" } = d;
        < a -> b -> [work; 2] -> c -> d >
    };
    let (producer, running) = pipeline.spawn().expect("it starts");
    let stages: Vec<_> = running.plan().threads.iter().map(|thread| thread.stages.join("+")).collect();
    assert_eq!(stages, ["a+b", "work[0]", "work[1]", "c", "d"]);
    drop_and_join(producer, running);
}

#[test]
fn a_named_pipeline_runs_on_fewer_threads_than_stages() {
    within("named", || {
        disruptor! {
            struct Fewer;
            event: u64;
            threads: 1;
            wait: Blocking;
            a(sequence);
            b(sequence);
            c(sequence);
            < (a, b) -> c >
        }
        let count = shared_counter();
        let [a, b, c] = std::array::from_fn(|_| {
            let count = count.clone();
            move |_: Sequence| {
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        let (mut producer, running): (FewerProducer, _) =
            Fewer { a, b, c }.pipeline().spawn().expect("it starts");
        assert_eq!(running.plan().threads.len(), 1);
        producer.publish_blanks(100);
        drop_and_join(producer, running);
        assert_eq!(count.load(Ordering::Relaxed), 300);
    });
}
