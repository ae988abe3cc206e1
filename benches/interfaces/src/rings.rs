//! Rings in memory. Each receiver adds up the numbers below `EVENTS`.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_engine::{Agent, AgentOptions, BoxError, Context, Engine};
use disruptor_pipeline::dynamic::{Builder, Stage};
use disruptor_pipeline::{Handler, HandlerResult, Sequence, disruptor};

use crate::{Outcome, check};

const EVENTS: u64 = 4_000_000;
const SLOTS: usize = 1 << 13;

/// Adds its sum to the total when it is dropped.
#[derive(Clone, Default)]
struct Sum {
    own: u64,
    total: Arc<AtomicU64>,
}

impl Drop for Sum {
    fn drop(&mut self) {
        // Relaxed: the total is read after the threads have been joined.
        self.total.fetch_add(self.own, Ordering::Relaxed);
    }
}

impl Handler<u64> for Sum {
    fn on_event(&mut self, number: &u64, _: Sequence, _: bool) -> HandlerResult {
        self.own += number;
        Ok(())
    }
}

impl Agent<u64> for Sum {
    fn save(&self) -> Option<Vec<u8>> {
        None
    }

    fn handle(&mut self, number: &u64, _: &mut Context<'_, u64>) -> Result<(), BoxError> {
        self.own += number;
        Ok(())
    }
}

fn timed(receivers: usize, work: impl FnOnce(Sum) -> Outcome<()>) -> Outcome<f64> {
    let total = Arc::<AtomicU64>::default();
    let began = Instant::now();
    work(Sum { own: 0, total: Arc::clone(&total) })?;
    let seconds = began.elapsed().as_secs_f64();
    // Relaxed: as in `drop`.
    check(total.load(Ordering::Relaxed), (0..EVENTS).sum::<u64>() * receivers as u64)?;
    Ok(seconds / EVENTS as f64)
}

/// Runs two tasks, each on its own thread.
fn run_both(send: impl Future<Output = ()> + Send, receive: impl Future<Output = ()>) {
    let runtime = || tokio::runtime::Builder::new_current_thread().build().expect("it needs nothing");
    thread::scope(|scope| {
        scope.spawn(|| runtime().block_on(send));
        runtime().block_on(receive);
    });
}

pub(crate) fn tasks(_: &Path, slots: usize) -> Outcome<f64> {
    use disruptor_pipeline::dynamic::OnDrop;
    use disruptor_pipeline::wait::Blocking;
    timed(1, |mut sum| {
        let mut builder = Builder::single(slots.next_power_of_two(), u64::default);
        builder.wait(Blocking::default()).producer_wait(Blocking::default());
        builder.handle_events_with([Stage::poller("sum", OnDrop::End)]);
        let (producer, running, mut pollers) = builder.build()?.spawn_with_pollers()?;
        let mut producer = producer.for_tasks()?;
        let mut poller = pollers.take("sum").expect("it was declared");
        let send = async move {
            for number in 0..EVENTS {
                producer.publish_async(|slot| *slot = number).await.expect("it is open");
            }
        };
        run_both(send, async { while poller.poll_async(|number, _, _| sum.own += *number).await.is_ok() {} });
        Ok(running.join().map(drop)?)
    })
}

pub(crate) fn tokio_channel(_: &Path, slots: usize) -> Outcome<f64> {
    timed(1, |mut sum| {
        let (sender, mut receiver) = tokio::sync::mpsc::channel(slots.next_power_of_two());
        let send = async move {
            for number in 0..EVENTS {
                sender.send(number).await.expect("it is open");
            }
        };
        run_both(send, async {
            let mut batch = Vec::<u64>::new();
            while receiver.recv_many(&mut batch, slots).await > 0 {
                sum.own += batch.drain(..).sum::<u64>();
            }
        });
        Ok(())
    })
}

/// Publishes all numbers in batches, and ends the pipeline. The two kinds of pipeline share no trait.
macro_rules! publish_all {
    ($spawned:expr, $batch:expr) => {{
        let (mut producer, running) = $spawned;
        for first in (0..EVENTS).step_by($batch) {
            producer.publish_batch($batch, |slots| slots.zip(first..).for_each(|(slot, it)| *slot = it))?;
        }
        drop(producer);
        Ok(running.join().map(drop)?)
    }};
}

pub(crate) fn declared(_: &Path, batch: usize) -> Outcome<f64> {
    timed(1, |sum| {
        let pipeline = disruptor! {
            event: u64;
            ring: SLOTS;
            < sum >
        };
        publish_all!(pipeline.spawn()?, batch)
    })
}

pub(crate) fn built(_: &Path, batch: usize) -> Outcome<f64> {
    timed(1, |sum| {
        let mut builder = Builder::single(SLOTS, u64::default);
        builder.handle_events_with([Stage::new("sum", sum)]);
        publish_all!(builder.build()?.spawn()?, batch)
    })
}

/// Agents always accept several publishers, so this pipeline does too.
pub(crate) fn receivers(_: &Path, count: usize) -> Outcome<f64> {
    timed(count, |sum| {
        let mut builder = Builder::multi(SLOTS, u64::default);
        builder.handle_events_with((0..count).map(|index| Stage::new(format!("sum{index}"), sum.clone())));
        publish_all!(builder.build()?.spawn()?, 1)
    })
}

pub(crate) fn agents(_: &Path, count: usize) -> Outcome<f64> {
    timed(count, |sum| {
        let mut builder = Engine::builder().ring(SLOTS);
        for index in 0..count {
            let sum = sum.clone();
            builder = builder.agent(AgentOptions::new(format!("sum{index}"), move || sum.clone()));
        }
        let mut engine = builder.start()?;
        let mut publisher = engine.publisher();
        for number in 0..EVENTS {
            let _ = publisher.publish(number)?;
        }
        Ok(engine.stop(Duration::from_secs(60))?)
    })
}

/// Gives each of `count` threads a clone of `sender`, and a share of the numbers.
fn share_out<S: Clone + Send>(sender: S, count: usize, send: impl Fn(S, Range<u64>) + Sync) {
    let share = EVENTS / count as u64;
    thread::scope(|scope| {
        for (index, sender) in (0..).zip(vec![sender; count]) {
            let send = &send;
            scope.spawn(move || send(sender, index * share..(index + 1) * share));
        }
    });
}

pub(crate) fn producers(_: &Path, count: usize) -> Outcome<f64> {
    timed(1, |sum| {
        let pipeline = disruptor! {
            event: u64;
            ring: SLOTS;
            producers: multi;
            < sum >
        };
        let (producer, running) = pipeline.spawn()?;
        share_out(producer, count, |mut producer, numbers| {
            numbers.for_each(|number| _ = producer.publish(|slot| *slot = number).expect("it is open"));
        });
        Ok(running.join().map(drop)?)
    })
}

pub(crate) fn crossbeam(_: &Path, count: usize) -> Outcome<f64> {
    timed(1, |mut sum| {
        let (sender, receiver) = crossbeam_channel::bounded(SLOTS);
        thread::scope(|scope| {
            scope.spawn(|| sum.own = receiver.iter().sum());
            share_out(sender, count, |sender, numbers| {
                numbers.for_each(|it| sender.send(it).expect("it is open"))
            });
        });
        Ok(())
    })
}
