//! The same load for each library.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_engine::{Agent, AgentOptions, BoxError, Context, Engine};
use disruptor_runtime::dynamic::{Builder, Stage};
use disruptor_runtime::{Handler, HandlerResult, Sequence};
use ractor::{Actor, ActorProcessingErr, ActorRef};

/// A message of 32 bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Trade {
    price: u64,
    /// Stands in for a trade's other fields.
    #[expect(dead_code, reason = "it gives the message its size")]
    other: [u64; 3],
}

pub(crate) struct Load {
    pub(crate) publishers: u64,
    pub(crate) agents: u64,
    /// The number of messages in a call.
    pub(crate) batch: u64,
}

/// Runs a contender and returns its rate in million deliveries a second.
pub(crate) type Run = fn(&Load, u64) -> Result<f64, Box<dyn Error>>;

const SLOTS: usize = 1 << 13;
const LIMIT: Duration = Duration::from_secs(60);

fn trade(number: u64) -> Trade {
    Trade { price: number, other: [number; 3] }
}

/// Runs `publish` on one thread per publisher, with that publisher's numbers. Then waits for `end`, which
/// returns the sum of all prices received.
fn timed<P: Send>(
    load: &Load,
    messages: u64,
    publishers: Vec<P>,
    publish: impl Fn(P, std::ops::Range<u64>) + Sync,
    end: impl FnOnce() -> Result<u64, Box<dyn Error>>,
) -> Result<f64, Box<dyn Error>> {
    let share = messages / load.publishers;
    let begun = Instant::now();
    thread::scope(|scope| {
        for (index, publisher) in (0..).zip(publishers) {
            let publish = &publish;
            scope.spawn(move || publish(publisher, index * share..(index + 1) * share));
        }
    });
    let sum = end()?;
    let elapsed = begun.elapsed();
    let all = share * load.publishers;
    assert_eq!(sum, (0..all).sum::<u64>() * load.agents, "each receiver gets each message once");
    Ok((all * load.agents) as f64 / elapsed.as_secs_f64() / 1e6)
}

/// Adds up prices locally, and adds the sum to the shared total only on drop. This keeps the cost of counting
/// the same for every contender.
struct Sum(u64, Arc<AtomicU64>);

impl Drop for Sum {
    fn drop(&mut self) {
        self.1.fetch_add(self.0, Ordering::Relaxed);
    }
}

impl Handler<Trade> for Sum {
    fn on_event(&mut self, trade: &Trade, _: Sequence, _: bool) -> HandlerResult {
        self.0 += trade.price;
        Ok(())
    }
}

impl Agent<Trade> for Sum {
    fn save(&self) -> Option<Vec<u8>> {
        None
    }

    fn handle(&mut self, trade: &Trade, _: &mut Context<'_, Trade>) -> Result<(), BoxError> {
        self.0 += trade.price;
        Ok(())
    }
}

pub(crate) fn pipeline(load: &Load, messages: u64) -> Result<f64, Box<dyn Error>> {
    let total = Arc::new(AtomicU64::new(0));
    let mut builder = Builder::multi(SLOTS, Trade::default);
    let sum = |index| Stage::new(format!("sum{index}"), Sum(0, Arc::clone(&total)));
    builder.handle_events_with((0..load.agents).map(sum));
    let (producer, running) = builder.build()?.spawn()?;
    let publishers = vec![producer; load.publishers as usize];
    let publish = |mut producer: disruptor_runtime::dynamic::DynamicProducer<Trade, _>,
                   numbers: std::ops::Range<u64>| {
        if load.batch == 1 {
            for number in numbers {
                producer.publish(|slot| *slot = trade(number)).expect("open");
            }
            return;
        }
        for first in numbers.clone().step_by(load.batch as usize) {
            let count = load.batch.min(numbers.end - first);
            let write = |slots: disruptor_runtime::Batch<'_, Trade>| {
                for (slot, number) in slots.zip(first..) {
                    *slot = trade(number);
                }
            };
            producer.publish_batch(count as usize, write).expect("open");
        }
    };
    timed(load, messages, publishers, publish, || {
        drop(running.join()?);
        Ok(total.load(Ordering::Relaxed))
    })
}

pub(crate) fn agents(load: &Load, messages: u64) -> Result<f64, Box<dyn Error>> {
    let total = Arc::new(AtomicU64::new(0));
    let mut builder = Engine::builder().ring(SLOTS);
    for index in 0..load.agents {
        let total = Arc::clone(&total);
        let make = move || Sum(0, Arc::clone(&total));
        builder = builder.agent(AgentOptions::new(format!("sum{index}"), make));
    }
    let mut engine = builder.start()?;
    let publishers = (0..load.publishers).map(|_| engine.publisher()).collect();
    let publish = |mut publisher: disruptor_engine::TypedPublisher<Trade>, numbers: std::ops::Range<u64>| {
        if load.batch == 1 {
            for number in numbers {
                let _ = publisher.publish(trade(number)).expect("open");
            }
            return;
        }
        for first in numbers.clone().step_by(load.batch as usize) {
            let end = (first + load.batch).min(numbers.end);
            publisher.publish_batch((first..end).map(trade)).expect("open");
        }
    };
    timed(load, messages, publishers, publish, || {
        engine.stop(LIMIT)?;
        Ok(total.load(Ordering::Relaxed))
    })
}

/// An actor that adds up prices.
struct Adder;

impl Actor for Adder {
    type Msg = Trade;
    type State = Sum;
    type Arguments = Sum;

    async fn pre_start(&self, _: ActorRef<Trade>, sum: Sum) -> Result<Sum, ActorProcessingErr> {
        Ok(sum)
    }

    async fn handle(
        &self,
        _: ActorRef<Trade>,
        trade: Trade,
        sum: &mut Sum,
    ) -> Result<(), ActorProcessingErr> {
        sum.0 += trade.price;
        Ok(())
    }
}

/// Each actor has an unbounded queue, and there is no batch send.
pub(crate) fn ractor(load: &Load, messages: u64) -> Result<f64, Box<dyn Error>> {
    // Send fewer messages, because ractor is much slower. Its rate doesn't depend on the message count.
    let messages = messages / 10;
    let runtime = tokio::runtime::Builder::new_multi_thread().build()?;
    let total = Arc::new(AtomicU64::new(0));
    let (mut actors, mut ends) = (Vec::new(), Vec::new());
    for _ in 0..load.agents {
        let (actor, end) = runtime.block_on(Actor::spawn(None, Adder, Sum(0, Arc::clone(&total))))?;
        actors.push(actor);
        ends.push(end);
    }
    let publishers = vec![actors.clone(); load.publishers as usize];
    let publish = |actors: Vec<ActorRef<Trade>>, numbers: std::ops::Range<u64>| {
        for number in numbers {
            for actor in &actors {
                actor.send_message(trade(number)).expect("open");
            }
        }
    };
    timed(load, messages, publishers, publish, || {
        for (actor, end) in actors.into_iter().zip(ends) {
            runtime.block_on(async {
                // This stops the actor once it has handled all its messages.
                actor.drain()?;
                end.await.map_err(Box::<dyn Error>::from)
            })?;
        }
        drop(runtime);
        Ok(total.load(Ordering::Relaxed))
    })
}

/// Tokio's broadcast channel overwrites messages that slow receivers haven't read. To avoid losing messages,
/// the publishers here wait until there is room.
pub(crate) fn broadcast(load: &Load, messages: u64) -> Result<f64, Box<dyn Error>> {
    let messages = messages / 10;
    let runtime = tokio::runtime::Builder::new_multi_thread().build()?;
    let total = Arc::new(AtomicU64::new(0));
    let (sender, _) = tokio::sync::broadcast::channel::<Trade>(SLOTS);
    let receive = |_| {
        let (mut receiver, own) = (sender.subscribe(), Sum(0, Arc::clone(&total)));
        runtime.spawn(async move {
            let mut sum = own;
            while let Ok(trade) = receiver.recv().await {
                sum.0 += trade.price;
            }
            drop(sum);
        })
    };
    let tasks: Vec<_> = (0..load.agents).map(receive).collect();
    let room = SLOTS - load.publishers as usize;
    let publishers = vec![sender.clone(); load.publishers as usize];
    drop(sender);
    let publish = |sender: tokio::sync::broadcast::Sender<Trade>, numbers: std::ops::Range<u64>| {
        for number in numbers {
            while sender.len() >= room {
                thread::yield_now();
            }
            sender.send(trade(number)).expect("open");
        }
    };
    timed(load, messages, publishers, publish, || {
        tasks.into_iter().try_for_each(|task| runtime.block_on(task))?;
        Ok(total.load(Ordering::Relaxed))
    })
}
