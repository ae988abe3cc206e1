//! Queues: the same shapes, with one queue for each edge.
//!
//! All threads wait by yielding or spinning, like the other contenders. The channels' own blocking calls park
//! the thread, so using them would measure wake-up latency. Events are copied from queue to queue, so a
//! fan-out sends each event several times. If a queue supports only one producer, each producer gets its own
//! queue, and the stage reads the queues in turn.

mod channels;
mod rtrb;
mod shapes;

pub(crate) use channels::{Crossbeam, SyncChannel};
pub(crate) use rtrb::Rtrb;

use crate::Outcome;
use crate::shape::{Hint, Pause, Shape, Waiting, Yield};
use crate::work::BATCH;

/// The shapes that queues support. They have no empty events.
pub(crate) const SHAPES: &[Shape] = &[
    Shape::Unicast,
    Shape::UnicastBatch,
    Shape::Pipeline,
    Shape::Diamond,
    Shape::Multicast,
    Shape::Sequencer,
    Shape::SequencerBatch,
];

/// The two ends of several queues.
pub(crate) type Sides<Q, T> = (Vec<<Q as Queue>::Sender<T>>, Vec<<Q as Queue>::Receiver<T>>);

/// A bounded queue.
pub(crate) trait Queue: Sized + 'static {
    type Sender<T: Copy + Send + 'static>: Send;
    type Receiver<T: Copy + Send + 'static>: Send;

    /// Creates a queue with this many slots.
    fn queue<T: Copy + Send + 'static>(slots: usize) -> (Self::Sender<T>, Self::Receiver<T>);

    /// Creates `senders` senders. They share one queue if the queue supports multiple producers.
    fn fan_in<T: Copy + Send + 'static>(slots: usize, senders: usize) -> Sides<Self, T>;

    /// Sends a value if there is room. Returns whether it did.
    fn try_send<T: Copy + Send + 'static>(sender: &mut Self::Sender<T>, value: T) -> bool;

    /// Sends the next `count` values, in one call if the queue supports batches. Returns the number sent,
    /// which is `count`, 1 or 0.
    fn try_send_all<T: Copy + Send + 'static>(
        sender: &mut Self::Sender<T>,
        values: &mut (impl Iterator<Item = T> + Clone),
        count: usize,
    ) -> usize {
        let Some(value) = values.clone().next() else { return count };
        let sent = Self::try_send(sender, value);
        if sent {
            values.next();
        }
        usize::from(sent)
    }

    /// Receives a value if there is one.
    fn try_take<T: Copy + Send + 'static>(receiver: &mut Self::Receiver<T>) -> Option<T>;

    /// Receives all available values, and returns their count.
    fn take<T: Copy + Send + 'static>(receiver: &mut Self::Receiver<T>, each: impl FnMut(T)) -> usize;
}

/// Runs a shape.
pub(crate) fn run<Q: Queue>(shape: Shape, events: i64, wait: Waiting) -> Outcome {
    match wait {
        Waiting::Yielding => with::<Q, _>(shape, events, Yield),
        Waiting::SpinHint => with::<Q, _>(shape, events, Hint),
    }
}

fn with<Q: Queue, P: Pause>(shape: Shape, events: i64, pause: P) -> Outcome {
    match shape {
        Shape::Unicast => shapes::unicast::<Q, 1, P>(events, pause),
        Shape::UnicastBatch => shapes::unicast::<Q, BATCH, P>(events, pause),
        Shape::Pipeline => shapes::pipeline::<Q, P>(events, pause),
        Shape::Diamond => shapes::diamond::<Q, P>(events, pause),
        Shape::Multicast => shapes::multicast::<Q, P>(events, pause),
        Shape::Sequencer => shapes::sequencer::<Q, 1, P>(events, pause),
        Shape::SequencerBatch => shapes::sequencer::<Q, BATCH, P>(events, pause),
        other => Err(format!("queues cannot do the shape `{other}`")),
    }
}
