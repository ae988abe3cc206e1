//! Tests idle stages and producers. Parked threads use no CPU time, every wait strategy detects shutdown, and
//! handlers are notified of timeouts.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

#[cfg(target_os = "linux")]
use crate::common::{
    Gate, Publishing, drop_and_join, join_failed, join_stages, nothing, shared_counter, start_built,
};
use crate::common::{until, within};
use disruptor_pipeline::wait::Wait;
use disruptor_pipeline::{Handler, HandlerMut, HandlerResult, Sequence, disruptor};

/// The length of the idle period.
#[cfg(target_os = "linux")]
const QUIET: Duration = Duration::from_millis(400);

/// Returns the number of threads whose names begin with `prefix`, and their CPU time.
#[cfg(target_os = "linux")]
fn processor_time(prefix: &str) -> (usize, Duration) {
    let read = |path: &std::path::Path| std::fs::read_to_string(path).unwrap_or_default();
    let tasks = std::fs::read_dir("/proc/self/task").expect("this is Linux");
    let ours = tasks.filter_map(|task| {
        let task = task.ok()?.path();
        if !read(&task.join("comm")).starts_with(prefix) {
            return None;
        }
        // The first field is the CPU time in nanoseconds.
        let times = read(&task.join("schedstat"));
        let nanos = times.split(' ').next().and_then(|nanos| nanos.parse().ok());
        Some(Duration::from_nanos(nanos.expect("the kernel counts a thread's time")))
    });
    ours.fold((0, Duration::ZERO), |(count, sum), time| (count + 1, sum + time))
}

/// Waits until the given threads use almost no CPU time. On a busy machine they may take a long time to park.
#[cfg(target_os = "linux")]
fn until_parked(threads: usize, prefix: &str) {
    until(&format!("{prefix} parks"), || {
        let before = processor_time(prefix);
        thread::sleep(QUIET);
        let after = processor_time(prefix);
        // Three threads that sleep for 50 µs at a time would use several times this much CPU time.
        (before.0, after.0) == (threads, threads) && after.1 - before.1 < QUIET / 40
    });
}

/// A gate blocks `a` at the first event, so `b`, `c` and the producer must park.
#[cfg(target_os = "linux")]
macro_rules! check_idle_threads_park {
    ($wait:expr) => {
        within(concat!("idle with ", stringify!($wait)), || {
            static PIPELINES: AtomicU64 = AtomicU64::new(0);
            let prefix = format!("idle{}{}-", line!(), PIPELINES.fetch_add(1, Ordering::Relaxed));
            let gate = Gate::default();
            let held = gate.clone();
            let pipeline = disruptor! {
                event: i64;
                ring: 2;
                wait: $wait;
                producer_wait: $wait;
                a(sequence) { name: "held" } = move |_| held.pass();
                b(sequence) { name: format!("{prefix}b") } = |_| {};
                c(sequence) { name: format!("{prefix}c") } = |_| {};
                < a -> b -> c >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            let publish = move || (0..4).try_for_each(|_| producer.publish(|_| {}).map(drop));
            let publishing =
                thread::Builder::new().name(format!("{prefix}p")).spawn(publish).expect("a thread");
            gate.reached();
            until_parked(3, &prefix);
            gate.open();
            publishing.join().expect("no panic").expect("no stage fails");
            join_stages(running);
        })
    };
}

/// This applies both to stages that wait for other stages, and to the producer.
#[test]
#[cfg(target_os = "linux")]
fn idle_threads_with_blocking_waits_use_no_processor_time() {
    check_idle_threads_park!(Blocking::default());
    check_idle_threads_park!(LiteBlocking::default());
    check_idle_threads_park!(TimeoutBlocking::with_limit(Duration::from_millis(50)));
    check_idle_threads_park!(PhasedBackoff::default());
    check_idle_threads_park!(PhasedBackoff::before(Blocking::default()));
    check_idle_threads_park!(PhasedBackoff::before(LiteBlocking::default()));
}

/// A poller, a thread that polls several pipelines, and a stage of a built pipeline wait with the default
/// strategy.
#[test]
#[cfg(target_os = "linux")]
fn idle_threads_with_the_default_wait_use_no_processor_time() {
    within("a poller and a built stage that wait", || {
        let declared = disruptor! { event: i64; audit(&*) { poll: release }; < audit > };
        let (producer, running, mut pollers) = declared.spawn_with_pollers().expect("starts");
        let polling = thread::Builder::new().name("waits-poller".into());
        let polling = polling.spawn(move || while pollers.audit.poll_within(QUIET, nothing).is_ok() {});
        let declared = disruptor! { event: i64; audit(&*) { poll: release }; < audit > };
        let (other_producer, other_running, other) = declared.spawn_with_pollers().expect("starts");
        let several = thread::Builder::new().name("waits-several".into());
        let several = several.spawn(move || {
            let mut pollers = [other.audit];
            while disruptor_pipeline::Poller::poll_all_within(&mut pollers, QUIET * 9, nothing).is_ok() {}
        });
        let mut builder = disruptor_pipeline::Builder::single(8, i64::default);
        let stage = disruptor_pipeline::dynamic::Stage::new("waits-stage", |_: &i64, _: i64, _: bool| {});
        builder.handle_events_with([stage]);
        let (built, built_running) = start_built(builder);

        until_parked(3, "waits-");

        drop((producer, other_producer, built));
        for thread in [polling, several] {
            thread.expect("a thread").join().expect("no panic");
        }
        other_running.join().map(drop).expect("no failure");
        join_stages(running);
        built_running.join().map(drop).expect("no failure");
    });
}

/// Stops a pipeline in every possible way while all its threads are waiting.
fn every_way_to_end_works_while_all_threads_wait(wait: impl Wait + Clone) {
    within("an idle pipeline", move || {
        macro_rules! idle {
            ($end:expr) => {{
                let pipeline = disruptor! {
                    event: i64;
                    ring: 8;
                    wait: wait.clone();
                    producer_wait: wait.clone();
                    a(sequence) = |n| if n == 1 { Err("limit exceeded") } else { Ok(()) };
                    b(sequence) = |_| {};
                    < a -> b >
                };
                let (mut producer, running) = pipeline.spawn().expect("starts");
                producer.publish_blank();
                let monitor = running.monitor();
                until("it is handled", || monitor.stages().iter().all(|stage| stage.cursor == 1));
                // Gives the threads time to park. The pipeline must end either way.
                thread::sleep(Duration::from_millis(5));
                $end(producer, running)
            }};
        }
        idle!(|producer, running| {
            drop(producer);
            disruptor_pipeline::Running::join(running).map(drop).expect("no failure")
        });
        idle!(|_producer, running| disruptor_pipeline::Running::drain(running)
            .map(drop)
            .expect("no failure"));
        idle!(|_producer, running| disruptor_pipeline::Running::halt(running).map(drop).expect("no failure"));
        idle!(|mut producer: disruptor_pipeline::Producer<_, _, _, _>, running| {
            producer.publish_blank();
            let failure = disruptor_pipeline::Running::join(running).map(drop).expect_err("it has failed");
            assert_eq!((failure.stage(), failure.sequence()), ("a", 1));
        });
    })
}

test_functions_with_each_wait!(every_way_to_end_works_while_all_threads_wait);

/// Sends one event at a time back and forth between two pipelines whose stages park in between. A lost
/// wake-up makes the test hang.
macro_rules! ping_pong {
    ($wait:expr, $rounds:expr) => {
        within("ping pong", || {
            let pong = Arc::new(AtomicI64::new(-1));
            let answer = Arc::clone(&pong);
            let back = disruptor! {
                event: i64;
                ring: 2;
                wait: $wait;
                producer_wait: $wait;
                far(sequence) = move |n| answer.store(n, Ordering::Release);
                near(sequence) = |_| {};
                < near -> far >
            };
            let (mut back, back_running) = back.spawn().expect("starts");
            let there = disruptor! {
                event: i64;
                ring: 2;
                wait: $wait;
                near(sequence) = |_| {};
                far(sequence) = move |_| back.publish(|_| {}).map(drop);
                < near -> far >
            };
            let (mut there, there_running) = there.spawn().expect("starts");
            let mut spread = 1_u64;
            for round in 0..$rounds {
                there.publish_blank();
                until("it comes back", || pong.load(Ordering::Acquire) == round);
                // Varies the timing, so that the next event sometimes arrives between the stage's last poll
                // and its parking.
                spread = spread.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let begun = Instant::now();
                while begun.elapsed() < Duration::from_nanos((spread >> 33) % 30_000) {}
            }
            drop(there);
            there_running.join().map(drop).expect("no failure");
            back_running.join().map(drop).expect("no failure");
        })
    };
}

#[test]
fn parked_stages_miss_no_wake_up() {
    ping_pong!(Blocking::after(1), 2_000);
    ping_pong!(LiteBlocking::after(1), 2_000);
    ping_pong!(LiteBlocking::after(30), 2_000);
    // The limit is so long that only a wake-up can end the wait.
    ping_pong!(TimeoutBlocking::with_limit(Duration::from_secs(3_600)).spins(1), 2_000);
    ping_pong!(PhasedBackoff::before(LiteBlocking::after(1)).phases(1, 1), 2_000);
    // This strategy busy-polls 300 times and then sleeps.
    ping_pong!(PhasedBackoff::before(Sleeping::with_pause(Duration::ZERO)).phases(0, 0), 2_000);
}

/// `Blocking` and `LiteBlocking` stages wait for the same stage, and each must be woken in its own way.
#[test]
fn different_blocking_waits_work_in_one_pipeline() {
    within("waits side by side", || {
        let pipeline = disruptor! {
            event: i64;
            ring: 4;
            producer_wait: LiteBlocking::after(1);
            a(sequence) { wait: LiteBlocking::after(1) } = |_| {};
            b(sequence) { wait: Blocking::after(1) } = |_| {};
            c(sequence) { wait: LiteBlocking::after(1) } = |_| {};
            d(sequence) { wait: TimeoutBlocking::with_limit(Duration::from_secs(3_600)) } = |_| {};
            e(sequence) { wait: BusySpin } = |_| {};
            < a -> (b, c) -> d -> e >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        for n in 0..20_000 {
            assert_eq!(producer.publish_blank(), n);
            if n % 64 == 0 {
                thread::sleep(Duration::from_micros(50));
            }
        }
        drop_and_join(producer, running);
    });
}

/// Counts timeouts and events.
#[derive(Clone, Default)]
struct TimeoutCounter {
    timeouts: Arc<AtomicU64>,
    next: Arc<AtomicI64>,
    events: Arc<AtomicI64>,
    panics: bool,
}

impl TimeoutCounter {
    fn timeout(&self, next: Sequence) {
        assert_eq!(next, self.events.load(Ordering::Relaxed), "what is handled is handled");
        self.next.store(next, Ordering::Relaxed);
        self.timeouts.fetch_add(1, Ordering::Relaxed);
        assert!(!self.panics, "tired of waiting");
    }

    fn timeouts(&self) -> u64 {
        self.timeouts.load(Ordering::Relaxed)
    }
}

impl Handler<i64> for TimeoutCounter {
    fn on_event(&mut self, _: &i64, _: Sequence, _: bool) -> HandlerResult {
        self.events.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn on_timeout(&mut self, next: Sequence) {
        self.timeout(next);
    }
}

impl HandlerMut<i64> for TimeoutCounter {
    fn on_event(&mut self, _: &mut i64, _: Sequence, _: bool) -> HandlerResult {
        self.events.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn on_timeout(&mut self, next: Sequence) {
        self.timeout(next);
    }
}

const SHORT_LIMIT: Duration = Duration::from_millis(2);

/// Fused, downstream and writing stages are also notified of timeouts. A stage whose wait strategy has no
/// timeout isn't notified.
#[test]
fn handlers_learn_of_timeouts() {
    within("a timeout", || {
        let [a, b, c, d] = [(); 4].map(|()| TimeoutCounter::default());
        let (first, fused, writes, other) = (a.clone(), b.clone(), c.clone(), d.clone());
        let pipeline = disruptor! {
            event: i64;
            wait: PhasedBackoff::before(TimeoutBlocking::with_limit(SHORT_LIMIT));
            writes(&mut *);
            other { wait: Blocking };
            < first + fused -> writes -> other >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        for published in [0, 1, 5] {
            let handled = d.events.load(Ordering::Relaxed);
            (handled..published).for_each(|_| producer.publish(|_| {}).map(drop).expect("open"));
            until("all is handled", || d.events.load(Ordering::Relaxed) == published);
            let before = [&a, &b, &c].map(TimeoutCounter::timeouts);
            until("each handler gets several timeouts", || {
                [&a, &b, &c].iter().zip(before).all(|(told, before)| told.timeouts() >= before + 3)
            });
            assert_eq!([&a, &b, &c].map(|told| told.next.load(Ordering::Relaxed)), [published; 3]);
        }
        drop_and_join(producer, running);
        assert_eq!(d.timeouts(), 0);
    });
}

#[test]
fn handlers_get_no_timeout_while_events_flow() {
    within("no timeout", || {
        let told = TimeoutCounter::default();
        let work = told.clone();
        let pipeline = disruptor! {
            event: i64;
            wait: TimeoutBlocking::with_limit(Duration::from_secs(3_600));
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        (0..100).for_each(|_| {
            producer.publish_blank();
            thread::sleep(Duration::from_micros(100));
        });
        drop_and_join(producer, running);
        assert_eq!((told.timeouts(), told.events.load(Ordering::Relaxed)), (0, 100));
    });
}

/// This also applies to fused stages.
#[test]
fn a_panic_in_on_timeout_fails_the_stage() {
    for panics in ["first", "fused"] {
        within("a panic in a timeout", move || {
            let first = TimeoutCounter { panics: panics == "first", ..TimeoutCounter::default() };
            let fused = TimeoutCounter { panics: panics == "fused", ..TimeoutCounter::default() };
            let pipeline = disruptor! {
                event: i64;
                wait: TimeoutBlocking::with_limit(SHORT_LIMIT);
                after(sequence) = |_| {};
                < first + fused -> after >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            let monitor = running.monitor();
            let _ = producer.publish(|_| {});
            until("it fails", || monitor.failure().is_some());
            // The monitor can show the failure just before the producer learns of it.
            let closed = std::iter::repeat_with(|| producer.publish(|_| {})).find_map(Result::err);
            assert_eq!(closed.expect("the pipeline is closed").stage(), Some(panics));
            let failure = join_failed(running);
            assert!(failure.is_panic());
        });
    }
}

/// The option `timeout` works for closures, fused stages and each worker of a shard.
#[test]
fn the_timeout_option_tells_closures_of_timeouts() {
    within("the option timeout", || {
        let told: [Arc<AtomicU64>; 3] = Default::default();
        let count = |at: usize| {
            let told = Arc::clone(&told[at]);
            move || told.fetch_add(1, Ordering::Relaxed)
        };
        let (a, b, c) = (count(0), count(1), count(2));
        let pipeline = disruptor! {
            event: i64;
            wait: TimeoutBlocking::with_limit(SHORT_LIMIT);
            a(&*) { timeout: move |_| _ = a() } = |_| {};
            b(&mut *) { timeout: move |_| _ = b(), start: |_| {} } = |value| *value += 1;
            c(&*) { timeout: move |_| _ = c() } = |_| {};
            < a + b -> [c; 2] >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        let timeouts = || told.each_ref().map(|told| told.load(Ordering::Relaxed));
        until("all handlers get timeouts", || timeouts().iter().all(|count| *count >= 10));
        drop_and_join(producer, running);
    });
}

/// The producer writes each event so slowly that the stage parks in the meantime. Publishing each event must
/// wake the stage, even though the producer has reserved all the slots in advance.
#[test]
fn event_is_handled_while_the_next_one_is_written() {
    within("slow writes", || {
        let handled = shared_counter();
        let count = Arc::clone(&handled);
        let pipeline = disruptor! {
            event: i64;
            ring: 4096;
            work(sequence) = move |n| count.store(n + 1, Ordering::Release);
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let write_slowly = |published: usize| {
            if published % 16 == 7 {
                thread::sleep(Duration::from_millis(30));
            }
            until("the last event is handled", || handled.load(Ordering::Acquire) == published as i64);
        };
        producer.publish_each(64, |_, index| write_slowly(index)).expect("open");
        producer.publish_batches(64, 2, |_, first| write_slowly(64 + first)).expect("open");
        producer.claim(1).expect("open").publish();
        drop_and_join(producer, running);
    });
}
