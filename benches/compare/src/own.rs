//! `disruptor!`: the declarations of the example `throughput`, and those that only this comparison needs.

mod apart;
mod single;

use disruptor_pipeline::wait::{SpinHint, Wait, Yielding};

use crate::shape::{Shape, Waiting};
use crate::work::BATCH;
use crate::{Outcome, topologies};

pub(crate) fn run(shape: Shape, events: i64, wait: Waiting) -> Outcome {
    match wait {
        Waiting::SpinHint => with(shape, events, SpinHint),
        Waiting::Yielding => with(shape, events, Yielding::default()),
    }
}

fn with<W: Wait + Clone>(shape: Shape, events: i64, wait: W) -> Outcome {
    match shape {
        Shape::Unicast => topologies::unicast::<1, W>(events, wait),
        Shape::UnicastBatch => topologies::unicast::<BATCH, W>(events, wait),
        Shape::Raw => single::raw::<1, W>(events, wait),
        Shape::RawBatch => single::raw::<BATCH, W>(events, wait),
        Shape::Pipeline => topologies::pipeline(events, wait),
        Shape::Diamond => topologies::diamond(events, wait),
        Shape::Multicast => topologies::multicast(events, wait),
        Shape::Sequencer => topologies::sequencer::<1, W>(events, wait),
        Shape::SequencerBatch => topologies::sequencer::<BATCH, W>(events, wait),
    }
}

/// Runs a shape with several producers and a ring for each. The events of different producers then have no
/// total order.
pub(crate) fn run_apart(shape: Shape, events: i64, wait: Waiting) -> Outcome {
    match wait {
        Waiting::SpinHint => with_rings(shape, events, SpinHint),
        Waiting::Yielding => with_rings(shape, events, Yielding::default()),
    }
}

fn with_rings<W: Wait + Clone>(shape: Shape, events: i64, wait: W) -> Outcome {
    match shape {
        Shape::Sequencer => apart::sequencer::<1, W>(events, wait),
        Shape::SequencerBatch => apart::sequencer::<BATCH, W>(events, wait),
        other => Err(format!("`{other}` has no producers that share a ring")),
    }
}
