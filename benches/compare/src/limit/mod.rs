//! The upper bound on performance: a hand-written ring specialized for each shape. These rings have no
//! shutdown and don't handle errors or panics, so they hang if something goes wrong.
//!
//! | file | content |
//! |---|---|
//! | `ring` | cursors, slots, and the loops of a producer and a stage, compiled again for each use |
//! | `unicast` | one producer, one stage |
//! | `chains` | one producer, several stages |
//! | `multi` | several producers, one ring |

mod chains;
mod multi;
mod ring;
mod unicast;

pub(crate) use ring::{Cursor, Slots};

use crate::Outcome;
use crate::shape::{Hint, Pause, Resting, Shape, Waiting, Yield};
use crate::work::BATCH;

/// The stage handles all available events before it advances its cursor.
const WHOLE: i64 = i64::MAX;

/// The stage advances its cursor after this many events, so that a batch fits in the L1 cache. Of 256, 1,024,
/// 4,096 and unlimited, this value was among the fastest in every shape.
const PART: i64 = 1024;

/// Runs a shape.
pub(crate) fn run(shape: Shape, events: i64, wait: Waiting) -> Outcome {
    match wait {
        Waiting::Yielding => with(shape, events, Yield),
        Waiting::SpinHint => with(shape, events, Hint),
    }
}

fn with<P: Pause>(shape: Shape, events: i64, pause: P) -> Outcome {
    match shape {
        Shape::Unicast => unicast::unicast::<1, _>(events, Resting(pause)),
        Shape::UnicastBatch => unicast::unicast::<BATCH, _>(events, Resting(pause)),
        Shape::Raw => unicast::raw::<1, _>(events, Resting(pause)),
        Shape::RawBatch => unicast::raw::<BATCH, _>(events, Resting(pause)),
        Shape::Pipeline => chains::pipeline(events, pause),
        Shape::Diamond => chains::diamond(events, pause),
        Shape::Multicast => chains::multicast(events, pause),
        Shape::Sequencer => multi::sequencer::<1, P>(events, pause),
        Shape::SequencerBatch => multi::sequencer::<BATCH, P>(events, pause),
    }
}
