//! The contenders.

use std::marker::PhantomData;

use disruptor::BusySpinWithSpinLoopHint;
use disruptor_pipeline::wait;

use crate::latency::{self, Latencies, Link, Queued};
use crate::queues::{Crossbeam, Queue, Rtrb, SyncChannel};
use crate::shape::{Hint, POLLS, Shape, Waiting, YieldLater};
use crate::{Outcome, disruptor_rs, limit, own, queues};

/// A library, or one way to use it, that takes part in the comparison.
#[derive(Debug)]
pub struct Contender {
    /// Its name on the command line and in tables.
    pub name: &'static str,
    /// A description.
    pub about: &'static str,
    /// The shapes that it supports.
    pub shapes: &'static [Shape],
    /// The wait strategies that it supports. The first is the default.
    pub waits: &'static [Waiting],
    pub(crate) run: fn(Shape, i64, Waiting) -> Outcome,
    /// Measures the contender's latencies. `None` for a variant whose latencies are already measured under
    /// another contender's name.
    pub(crate) measure: Option<Measure>,
}

impl Contender {
    /// Whether [`ping_pong`](crate::ping_pong) and [`load`](crate::load) can measure its latencies.
    #[must_use]
    pub const fn has_latencies(&self) -> bool {
        self.measure.is_some()
    }
}

/// Measures latencies.
pub(crate) type Measure = fn(Load, Waiting) -> Result<Latencies, String>;

/// The events whose latencies are measured.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Load {
    /// This many round trips.
    PingPong(i64),
    /// This many events a second, for this many seconds.
    Open(i64, i64),
}

/// All contenders.
// This is a `static` rather than a `const`, because a `const` would make every program that uses it recompile
// all contenders.
pub static CONTENDERS: &[Contender] = &[
    Contender {
        name: "disruptor!",
        about: "this project, declared",
        shapes: &Shape::ALL,
        waits: &Waiting::ALL,
        run: own::run,
        measure: Some(|load, waiting| match waiting {
            Waiting::Yielding => measure(&latency::Own(wait::Yielding::after(POLLS)), load),
            Waiting::SpinHint => measure(&latency::Own(wait::SpinHint), load),
        }),
    },
    Contender {
        name: "disruptor!-apart",
        about: "the same with a ring for each producer, and one thread that polls all rings: \
                events of different producers have no order",
        shapes: &[Shape::Sequencer, Shape::SequencerBatch],
        waits: &Waiting::ALL,
        run: own::run_apart,
        measure: None,
    },
    Contender {
        name: "limit",
        about: "a ring written by hand for the shape alone, without a way to stop, errors or counters",
        shapes: &Shape::ALL,
        waits: &Waiting::ALL,
        run: limit::run,
        measure: Some(|load, waiting| match waiting {
            Waiting::Yielding => measure(&latency::Limit(YieldLater), load),
            Waiting::SpinHint => measure(&latency::Limit(Hint), load),
        }),
    },
    Contender {
        name: "limit-by-calls",
        about: "the same with a call for each event, which looks for room each time",
        shapes: &[Shape::Translator],
        waits: &Waiting::ALL,
        run: limit::run_by_calls,
        measure: None,
    },
    Contender {
        name: "disruptor-rs",
        about: "the crate disruptor 4.4 with a yielding wait from this benchmark; \
                its producers spin when the ring is full",
        shapes: &Shape::ALL,
        waits: &[Waiting::Yielding],
        run: disruptor_rs::run,
        measure: Some(|load, _| measure(&latency::DisruptorRs(disruptor_rs::YieldingLater), load)),
    },
    Contender {
        name: "disruptor-rs-spin",
        about: "the same with its own wait, which spins",
        shapes: &Shape::ALL,
        waits: &[Waiting::SpinHint],
        run: disruptor_rs::run,
        measure: Some(|load, _| measure(&latency::DisruptorRs(BusySpinWithSpinLoopHint), load)),
    },
    Contender {
        name: "crossbeam",
        about: "crossbeam-channel, bounded: a channel for each edge, no batches",
        shapes: queues::SHAPES,
        waits: &Waiting::ALL,
        run: queues::run::<Crossbeam>,
        measure: Some(queued::<Crossbeam>),
    },
    Contender {
        name: "sync_channel",
        about: "std::sync::mpsc::sync_channel: a channel for each edge, no batches",
        shapes: queues::SHAPES,
        waits: &Waiting::ALL,
        run: queues::run::<SyncChannel>,
        measure: Some(queued::<SyncChannel>),
    },
    Contender {
        name: "rtrb",
        about: "rtrb: a queue for each edge and each producer, read in turns; its chunks are the batches",
        shapes: queues::SHAPES,
        waits: &Waiting::ALL,
        run: queues::run::<Rtrb>,
        measure: Some(queued::<Rtrb>),
    },
];

fn measure(link: &impl Link, load: Load) -> Result<Latencies, String> {
    match load {
        Load::PingPong(events) => latency::ping_pong(link, events),
        Load::Open(rate, seconds) => latency::load(link, rate, seconds),
    }
}

fn queued<Q: Queue>(load: Load, waiting: Waiting) -> Result<Latencies, String> {
    match waiting {
        Waiting::Yielding => measure(&Queued::<Q, _>(YieldLater, PhantomData), load),
        Waiting::SpinHint => measure(&Queued::<Q, _>(Hint, PhantomData), load),
    }
}
