//! Tests publishing from tokio tasks: with a free or full ring, with one or several producers, with
//! cancellation, and with shutdown from another thread. Polling from tasks is tested in `polls`.

mod ended;
mod polls;
#[cfg(target_os = "linux")]
mod processes;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crate::common::{Gate, Publishing, drop_and_join, join_stages, start_built, until, within};
use disruptor_pipeline::wait::{Blocks, Idle, Wait};
use disruptor_pipeline::{Batch, BatchError, Closed, TryPublishError, disruptor};
use tokio::runtime::{Builder, Runtime};

/// An executor with this many threads. With 1, all tasks share a thread.
fn executor(threads: usize) -> Runtime {
    let mut builder = if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder.worker_threads(threads).enable_time().build().expect("an executor")
}

/// Starts a pipeline with a ring of 4 whose stage waits at a gate before each event and asserts its value.
macro_rules! held {
    ($producers:ident, $wait:expr, $gate:ident) => {{
        let gate = $gate.clone();
        disruptor! {
            event: i64;
            ring: 4;
            producers: $producers;
            producer_wait: $wait;
            work(&*, sequence) = move |value, sequence| {
                gate.pass();
                assert_eq!(*value, sequence);
                if *value == 100 { Err("a hundred") } else { Ok(()) }
            };
            < work >
        }
        .spawn()
        .expect("starts")
    }};
}

/// Counts wake-ups.
#[derive(Default)]
struct WakeCounter(AtomicU64);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl WakeCounter {
    fn count(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

macro_rules! sleeps {
    ($producers:ident) => {{
        for wait in [0, 1] {
            let gate = Gate::default();
            let wait = disruptor_pipeline::wait::Blocking::after(wait);
            let (mut producer, running) = held!($producers, wait, gate);
            executor(1).block_on(async {
                // While slots are free, the future is ready at once and needs no waker.
                for n in 0..2 {
                    let mut ready = pin!(producer.publish_async(|event| *event = n));
                    let told = ready.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                    assert!(matches!(told, Poll::Ready(Ok(sequence)) if sequence == n));
                }
                let write = |batch: Batch<'_, i64>| {
                    batch.zip(2..).for_each(|(event, n)| *event = n);
                };
                assert_eq!(producer.publish_batch_async(2, write).await.expect("open"), 2..4);
                let opens = std::thread::spawn({
                    let gate = gate.clone();
                    move || {
                        gate.reached();
                        std::thread::sleep(Duration::from_millis(10));
                        gate.open();
                    }
                });
                for n in 4..50 {
                    assert_eq!(producer.publish_async(|event| *event = n).await.expect("open"), n);
                }
                for n in (50..98).step_by(4) {
                    let write = |batch: Batch<'_, i64>| {
                        batch.zip(n..).for_each(|(event, n)| *event = n);
                    };
                    assert_eq!(producer.publish_batch_async(4, write).await.expect("open"), n..n + 4);
                }
                assert_eq!(producer.publish_batch_async(0, |_| {}).await.expect("open"), 98..98);
                let told = producer.publish_batch_async(5, |_| panic!("written")).await;
                assert!(matches!(told, Err(BatchError::TooLarge(_))));
                opens.join().expect("no panic");
            });
            drop_and_join(producer, running);
        }
    }};
}

#[test]
fn publish_async_waits_for_a_free_slot() {
    with_each_producer_kind!(sleeps);
}

macro_rules! cancelled {
    ($producers:ident) => {{
        let gate = Gate::default();
        let (mut producer, running) = held!($producers, disruptor_pipeline::wait::Blocking::default(), gate);
        let woken = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&woken));
        (0..4).for_each(|n| assert_eq!(producer.publish_value(n), n));
        for _ in 0..3 {
            let mut cancelled = pin!(producer.publish_async(|_| panic!("written")));
            for _ in 0..3 {
                assert!(cancelled.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            }
        }
        {
            let mut cancelled = pin!(producer.publish_batch_async(3, |_| panic!("written")));
            assert!(cancelled.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        }
        // The dropped future must not leave its waker registered, or use up a sequence.
        assert_eq!(Arc::strong_count(&woken), 2);
        gate.open();
        assert_eq!(producer.publish_value(4), 4);
        until("all are handled", || producer.backlog() == 0);
        assert_eq!(woken.count(), 0, "a dropped future is not woken");
        drop_and_join(producer, running);
    }};
}

#[test]
fn dropping_a_publish_future_publishes_nothing_and_keeps_no_waker() {
    with_each_producer_kind!(cancelled);
}

macro_rules! by_another {
    ($producers:ident) => {{
        let gate = Gate::default();
        let (mut producer, running) = held!($producers, disruptor_pipeline::wait::Blocking::default(), gate);
        (0..4).for_each(|n| assert_eq!(producer.publish_value(n), n));
        let wakers = [0; 3].map(|_| Arc::new(WakeCounter::default()));
        {
            let mut waits = pin!(producer.publish_async(|event| *event = 4));
            for woken in &wakers {
                let waker = Waker::from(Arc::clone(woken));
                assert!(waits.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            }
            gate.open();
            until("the last stage is woken", || wakers[2].count() == 1);
            let told = waits.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            assert!(matches!(told, Poll::Ready(Ok(4))));
        }
        assert_eq!((wakers[0].count(), wakers[1].count()), (0, 0), "the last waker counts");
        assert!(wakers.iter().all(|woken| Arc::strong_count(woken) == 1));
        drop_and_join(producer, running);
    }};
}

#[test]
fn a_publish_future_wakes_only_its_last_waker_once() {
    with_each_producer_kind!(by_another);
}

macro_rules! ended {
    ($producers:ident) => {{
        for end in 0..3 {
            let gate = Gate::default();
            let (mut producer, running) =
                held!($producers, disruptor_pipeline::wait::Blocking::default(), gate);
            let monitor = running.monitor();
            (0..4).for_each(|n| {
                assert_eq!(
                    producer.publish(|event| *event = if end == 2 { 100 } else { n }).expect("open"),
                    n
                )
            });
            let executor = executor(1);
            let sleeps = std::thread::spawn(move || {
                let told: Result<_, Closed> = executor.block_on(async {
                    let told = producer.publish_async(|_| panic!("written")).await;
                    assert!(producer.publish_batch_async(0, |_| {}).await.is_err());
                    assert!(producer.publish_async(|_| panic!("written")).await.is_err());
                    told
                });
                told.expect_err("the pipeline ends")
            });
            gate.reached();
            std::thread::sleep(Duration::from_millis(5));
            match end {
                0 => monitor.drain(),
                1 => monitor.halt(),
                // Let the stage continue. It panics, because the event's value differs from its sequence.
                _ => gate.open(),
            }
            let closed = sleeps.join().expect("no panic");
            assert_eq!((closed.is_halted(), closed.stage()), (end == 1, (end == 2).then_some("work")));
            gate.open();
            assert_eq!(running.join().is_err(), end == 2);
        }
    }};
}

#[test]
fn the_end_of_the_pipeline_wakes_sleeping_tasks() {
    with_each_producer_kind!(ended);
}

macro_rules! many {
    ($threads:expr, $wait:expr) => {
        within("many tasks", || {
            const TASKS: u64 = 20;
            const EACH: u64 = 1_000;
            let sum = Arc::new(AtomicU64::new(0));
            let total = Arc::clone(&sum);
            let pipeline = disruptor! {
                event: u64;
                ring: 8;
                producers: multi;
                producer_wait: $wait;
                first(&mut *) = |value| *value += 1;
                total(&*) { batch: 3 } = move |value| { total.fetch_add(*value, Ordering::Relaxed); };
                beside(sequence) = |_| {};
                < first -> (total, beside) >
            };
            let (producer, running) = pipeline.spawn().expect("starts");
            executor($threads).block_on(async move {
                let tasks: Vec<_> = (0..TASKS)
                    .map(|task| {
                        let mut producer = producer.clone();
                        tokio::spawn(async move {
                            for n in 0..EACH {
                                let value = task * EACH + n;
                                if n % 7 == task % 7 {
                                    // A publish call that is cancelled by tokio's timeout publishes nothing.
                                    let publish = producer.publish_async(|event| *event = value);
                                    if tokio::time::timeout(Duration::from_micros(n % 100), publish)
                                        .await
                                        .is_err()
                                    {
                                        producer.publish_async(|event| *event = value).await.expect("open");
                                    }
                                } else if n % 5 == 0 {
                                    let write = |mut batch: Batch<'_, u64>| {
                                        *batch.next().expect("two") = value;
                                        *batch.next().expect("two") = 0;
                                    };
                                    producer.publish_batch_async(2, write).await.expect("open");
                                } else {
                                    producer.publish_async(|event| *event = value).await.expect("open");
                                }
                            }
                        })
                    })
                    .collect();
                drop(producer);
                for task in tasks {
                    task.await.expect("no panic");
                }
            });
            let monitor = running.monitor();
            join_stages(running);
            let published = monitor.published() as u64;
            let values: u64 = (0..TASKS * EACH).sum();
            // The stage has added 1 to each event.
            assert_eq!(sum.load(Ordering::Relaxed), values + published);
        })
    };
}

#[test]
fn many_tasks_publish_from_one_thread() {
    many!(1, Blocking::default());
    many!(1, disruptor_pipeline::wait::LiteBlocking::default());
}

#[test]
fn many_tasks_publish_from_two_threads() {
    many!(2, disruptor_pipeline::wait::PhasedBackoff::before(disruptor_pipeline::wait::Blocking::default()));
}

/// This includes wait strategies that wake other threads without a fence, and strategies that need no
/// wake-up.
#[test]
fn tasks_wake_with_every_wait_strategy_of_their_producers() {
    many!(2, disruptor_pipeline::wait::LiteBlocking::default());
    many!(1, disruptor_pipeline::wait::TimeoutBlocking::with_limit(Duration::from_secs(3_600)));
}

#[test]
fn threads_and_tasks_can_wait_on_one_ring() {
    within("threads and tasks", || {
        const EACH: i64 = 2_000;
        let mut seen: Vec<i64> = Vec::new();
        let pipeline = disruptor! {
            event: i64;
            ring: 2;
            producers: multi;
            producer_wait: Blocking::after(0);
            work(&*) = |value| seen.push(*value);
            < work >
        };
        let fed = pipeline.run(|producer| {
            std::thread::scope(|scope| {
                let mut blocks = producer.clone();
                scope.spawn(move || {
                    (0..EACH).for_each(|n| assert!(blocks.publish(|event| *event = 2 * n).is_ok()))
                });
                let executor = executor(1);
                executor.block_on(async {
                    for n in 0..EACH {
                        producer.publish_async(|event| *event = 2 * n + 1).await.expect("open");
                    }
                });
            });
        });
        fed.expect("no stage fails");
        for parity in [0, 1] {
            assert!(
                seen.iter()
                    .copied()
                    .filter(|value| value % 2 == parity)
                    .eq((0..EACH).map(|n| 2 * n + parity))
            );
        }
    });
}

/// Multi-threaded executors require `Send` futures.
#[test]
fn publish_futures_are_send() {
    fn sent<T: Send>(future: T) -> T {
        future
    }
    within("send", || {
        let gate = Gate::default();
        gate.open();
        let (mut producer, running) = held!(single, disruptor_pipeline::wait::Blocking::default(), gate);
        executor(1).block_on(async {
            sent(producer.publish_async(|event| *event = 0)).await.expect("open");
            sent(producer.publish_batch_async(1, |mut batch| *batch.next().expect("one") = 1))
                .await
                .expect("open");
        });
        assert!(!matches!(producer.try_publish(|event| *event = 2), Err(TryPublishError::Closed(_))));
        drop_and_join(producer, running);
    });
}

/// This works for producers that have already published events, and for clones.
#[test]
fn built_producers_publish_from_tasks() {
    use disruptor_pipeline::dynamic::{Many, Stage};
    use disruptor_pipeline::wait::Blocking;

    within("one built producer in a task", || {
        let (gate, seen) = (Gate::default(), Arc::new(AtomicU64::new(0)));
        let (held, handled) = (gate.clone(), Arc::clone(&seen));
        let mut builder = disruptor_pipeline::Builder::single(4, i64::default);
        builder.producer_wait(Blocking::default());
        builder.handle_events_with([Stage::new("work", move |event: &i64, sequence: i64, _: bool| {
            held.pass();
            assert_eq!(*event, sequence);
            handled.fetch_add(1, Ordering::Relaxed);
            if *event == 300 { Err("three hundred") } else { Ok(()) }
        })]);
        let (mut producer, running) = start_built(builder);
        (0..3).for_each(|value| assert_eq!(producer.publish_value(value), value));
        let mut producer = producer.for_tasks().expect("it sends wake-ups");
        assert_eq!(producer.free_slots(), 1);
        let fed = std::thread::spawn(move || {
            executor(1).block_on(async move {
                for value in 3..200 {
                    assert_eq!(producer.publish_async(|event| *event = value).await.expect("open"), value);
                }
                let batch =
                    producer.publish_batch_async(3, |batch| batch.zip(200..).for_each(|(e, n)| *e = n));
                assert_eq!(batch.await.expect("open"), 200..203);
                let mut value = 203;
                // Publishes until the stage fails, which must wake a sleeping task.
                loop {
                    match producer.publish_async(|event| *event = value).await {
                        Ok(_) => value += 1,
                        Err(closed) => return closed,
                    }
                }
            })
        });
        // Gives the task time to sleep.
        std::thread::sleep(Duration::from_millis(20));
        assert_eq!(seen.load(Ordering::Relaxed), 0);
        gate.open();
        assert_eq!(fed.join().expect("no panic").stage(), Some("work"));
        running.join().expect_err("a stage has failed");
    });

    within("several built producers in tasks", || {
        let seen = Arc::new(AtomicU64::new(0));
        let handled = Arc::clone(&seen);
        let mut builder = disruptor_pipeline::Builder::<i64, Many>::multi(4, i64::default);
        builder.wake_ups().handle_events_with([Stage::new("work", move |_: &i64, _: i64, _: bool| {
            handled.fetch_add(1, Ordering::Relaxed);
        })]);
        let (producer, running) = start_built(builder);
        let producer = producer.for_tasks().expect("it sends wake-ups");
        let executor = executor(2);
        let tasks: Vec<_> = (0..3)
            .map(|_| {
                let mut producer = producer.clone();
                executor.spawn(async move {
                    for value in 0..500 {
                        producer.publish_async(|event| *event = value).await.expect("open");
                    }
                })
            })
            .collect();
        drop(producer);
        for task in tasks {
            executor.block_on(task).expect("no panic");
        }
        join_stages(running);
        assert_eq!(seen.load(Ordering::Relaxed), 1_500);
    });

    // If wake-ups aren't enabled, the call fails with an error that contains the producer and explains the
    // fix.
    let mut builder = disruptor_pipeline::Builder::single(4, i64::default);
    builder.handle_events_with([Stage::new("work", |_: &i64, _: i64, _: bool| {})]);
    let (mut producer, running) = start_built(builder);
    producer.publish_blank();
    let error = producer.for_tasks().expect_err("no thread would wake it");
    assert!(error.to_string().contains("call `wake_ups` on the builder"), "{error}");
    let mut producer = error.producer;
    assert_eq!(producer.publish_blank(), 1);
    drop_and_join(producer, running);
}

/// Tells when a producer begins to wait, and holds it until the message is dropped.
#[derive(Clone)]
struct Reporting(Sender<Sender<()>>);

impl Wait for Reporting {
    const BLOCKS: bool = true;

    fn idle(&mut self, polls: u32) -> Idle {
        if polls == 0 {
            let (hold, held) = channel();
            drop(self.0.send(hold));
            let _ = held.recv();
        }
        std::thread::yield_now();
        Idle::Look
    }
}

impl Blocks for Reporting {}

/// The other producer is held while the stage advances, because it gives way to stalled stages only briefly.
#[test]
fn a_waiting_future_gets_its_turn_among_blocking_producers() {
    within("the turn", || {
        let ((waits, waiting), (step, steps)) = (channel(), channel::<()>());
        let pipeline = disruptor! {
            event: u64;
            ring: 4;
            producers: multi;
            producer_wait: Reporting(waits);
            work(&*) { batch: 1 } = move |_| steps.recv().unwrap_or_default();
            < work >
        };
        let (mut patient, running) = pipeline.spawn().expect("starts");
        let (mut first, monitor) = (patient.clone(), running.monitor());
        first.publish_blanks(4);
        let mut context = Context::from_waker(Waker::noop());
        {
            let mut future = pin!(patient.publish_async(|_| {}));
            assert!(future.as_mut().poll(&mut context).is_pending());
            // A new producer knows of the future at once. An older one would claim ahead one more time.
            let mut greedy = first.clone();
            std::thread::spawn(move || greedy.publish_blanks(100));
            let hold = waiting.recv().expect("the other waits");
            assert_eq!(monitor.published(), 4, "it doesn't claim ahead");
            (0..2).for_each(|_| step.send(()).expect("the stage runs"));
            until("two slots are free", || monitor.stages()[0].cursor == 2);
            drop(hold);
            // The future isn't polled meanwhile, which holds up nobody, but one slot stays free for it.
            let _hold = waiting.recv().expect("the other waits again");
            assert_eq!(monitor.published(), 5);
            assert!(matches!(future.poll(&mut context), Poll::Ready(Ok(5))));
        }
        drop_and_join((waiting, step, patient, first), running);
    });
}
