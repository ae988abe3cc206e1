//! The contenders.

use std::marker::PhantomData;

use disruptor::BusySpinWithSpinLoopHint;
use disruptor_pipeline::wait;

use crate::latency::{self, Latencies, Queued};
use crate::queues::{Crossbeam, Queue, Rtrb, SyncChannel};
use crate::shape::{Hint, POLLS, Shape, Waiting, YieldLater};
use crate::{Outcome, disruptor_rs, limit, own, queues};

/// A library, or one way to use it, that takes part in the comparison.
#[derive(Debug)]
pub struct Contender {
    /// Its name on the command line and in tables.
    pub name: &'static str,
    /// The shapes that it supports.
    pub shapes: &'static [Shape],
    /// The wait strategies that it supports. The first is the default.
    pub waits: &'static [Waiting],
    pub(crate) run: fn(Shape, i64, Waiting) -> Outcome,
    /// Measures the contender's latencies. `None` for a variant whose latencies are already measured under
    /// another contender's name.
    pub(crate) ping_pong: Option<Measure>,
}

impl Contender {
    /// Whether [`ping_pong`](crate::ping_pong) can measure its latencies.
    #[must_use]
    pub const fn has_latencies(&self) -> bool {
        self.ping_pong.is_some()
    }
}

/// Measures the latencies of this many round trips.
pub(crate) type Measure = fn(i64, Waiting) -> Result<Latencies, String>;

/// All contenders.
// This is a `static` rather than a `const`, because a `const` would make every program that uses it recompile
// all contenders.
pub static CONTENDERS: &[Contender] = &[
    Contender {
        name: "disruptor!",
        // This project, declared.
        shapes: &Shape::ALL,
        waits: &Waiting::ALL,
        run: own::run,
        ping_pong: Some(|trips, waiting| match waiting {
            Waiting::Yielding => latency::ping_pong(&latency::Own(wait::Yielding::after(POLLS)), trips),
            Waiting::SpinHint => latency::ping_pong(&latency::Own(wait::SpinHint), trips),
        }),
    },
    Contender {
        name: "disruptor!-apart",
        // The same with a ring for each producer, and one thread that polls all rings:
        // events of different producers have no order.
        shapes: &[Shape::Sequencer, Shape::SequencerBatch],
        waits: &Waiting::ALL,
        run: own::run_apart,
        ping_pong: None,
    },
    Contender {
        name: "limit",
        // A ring written by hand for the shape alone, without a way to stop, errors or counters.
        shapes: &Shape::ALL,
        waits: &Waiting::ALL,
        run: limit::run,
        ping_pong: Some(|trips, waiting| match waiting {
            Waiting::Yielding => latency::ping_pong(&latency::Limit(YieldLater), trips),
            Waiting::SpinHint => latency::ping_pong(&latency::Limit(Hint), trips),
        }),
    },
    Contender {
        name: "disruptor-rs",
        // The crate disruptor 4.4 with a yielding wait from this benchmark;
        // its producers spin when the ring is full.
        shapes: &Shape::ALL,
        waits: &[Waiting::Yielding],
        run: disruptor_rs::run,
        ping_pong: Some(|trips, _| {
            latency::ping_pong(&latency::DisruptorRs(disruptor_rs::YieldingLater), trips)
        }),
    },
    Contender {
        name: "disruptor-rs-spin",
        // The same with its own wait, which spins.
        shapes: &Shape::ALL,
        waits: &[Waiting::SpinHint],
        run: disruptor_rs::run,
        ping_pong: Some(|trips, _| {
            latency::ping_pong(&latency::DisruptorRs(BusySpinWithSpinLoopHint), trips)
        }),
    },
    Contender {
        name: "crossbeam",
        // crossbeam-channel, bounded: a channel for each edge, no batches.
        shapes: queues::SHAPES,
        waits: &Waiting::ALL,
        run: queues::run::<Crossbeam>,
        ping_pong: Some(queued::<Crossbeam>),
    },
    Contender {
        name: "sync_channel",
        // std::sync::mpsc::sync_channel: a channel for each edge, no batches.
        shapes: queues::SHAPES,
        waits: &Waiting::ALL,
        run: queues::run::<SyncChannel>,
        ping_pong: Some(queued::<SyncChannel>),
    },
    Contender {
        name: "rtrb",
        // rtrb: a queue for each edge and each producer, read in turns; its chunks are the batches.
        shapes: queues::SHAPES,
        waits: &Waiting::ALL,
        run: queues::run::<Rtrb>,
        ping_pong: Some(queued::<Rtrb>),
    },
];

fn queued<Q: Queue>(trips: i64, waiting: Waiting) -> Result<Latencies, String> {
    match waiting {
        Waiting::Yielding => latency::ping_pong(&Queued::<Q, _>(YieldLater, PhantomData), trips),
        Waiting::SpinHint => latency::ping_pong(&Queued::<Q, _>(Hint, PhantomData), trips),
    }
}
