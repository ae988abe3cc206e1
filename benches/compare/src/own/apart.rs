//! Several producers whose events need no total order. Each has its own pipeline with a poller, and one
//! thread drives all pollers.

use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_pipeline::wait::Wait;
use disruptor_pipeline::{BatchError, Poller, Publisher, disruptor};

use crate::arrays::{THREE, add_all, three, three_sum};
use crate::numbers::{shares, sum_below};
use crate::topologies::feed;
use crate::work::{PRODUCERS, Value};
use crate::{Outcome, checked};

/// Starts `$count` producers, each of which runs `$publish` for its share of the numbers. One thread combines
/// all events with `$add`. The result must be `$expected`.
macro_rules! summed {
    (
        $events:expr, $count:expr, $wait:expr, $event:ty = $empty:expr,
        $publish:expr, $add:expr, $expected:expr
    ) => {{
        let (mut producers, mut runnings, mut pollers) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..$count {
            let pipeline = disruptor! {
                event: $event = $empty;
                ring: 1 << 16;
                producer_wait: $wait.clone();
                add { poll: release, wait: $wait.clone() };
                < add >
            };
            let (producer, running, polled) =
                pipeline.spawn_with_pollers().map_err(|error| error.to_string())?;
            producers.push(producer);
            runnings.push(running);
            pollers.push(polled.add);
        }
        let mut sum = 0_i64;
        let (begun, ended, published) = thread::scope(|scope| {
            let begun = Instant::now();
            let threads: Vec<_> = shares($events, $count)
                .zip(producers)
                .map(|(share, mut producer)| scope.spawn(move || $publish(&mut producer, share)))
                .collect();
            while Poller::poll_all_within(&mut pollers, Duration::MAX, |event, _, _| sum = $add(sum, event))
                .is_ok()
            {}
            let ended = Instant::now();
            let published: Result<(), BatchError> =
                threads.into_iter().try_for_each(|thread| thread.join().expect("publishing does not panic"));
            (begun, ended, published)
        });
        published.map_err(|error| error.to_string())?;
        for running in runnings {
            running.join().map_err(|error| error.to_string())?;
        }
        checked(sum, $expected, begun, Some(ended))
    }};
}

/// `producers` producers publish numbers, `BATCH` at a time, and one thread adds them up.
pub(crate) fn sequencer<const BATCH: i64, W: Wait + Clone>(events: i64, producers: i64, wait: W) -> Outcome {
    summed!(
        events,
        producers,
        wait,
        Value = Value::default(),
        |producer: &mut _, share| feed::<BATCH>(producer, share),
        |sum: i64, event: &Value| sum.wrapping_add(event.value),
        sum_below(events)
    )
}

/// Three producers publish events of three numbers each.
pub(super) fn three_to_three<W: Wait + Clone>(events: i64, wait: W) -> Outcome {
    summed!(
        events,
        PRODUCERS,
        wait,
        [i64; THREE] = [0; THREE],
        |producer: &mut _, share: Range<i64>| {
            let count = (share.end - share.start) as usize;
            Publisher::publish_each(producer, count, |event, index| {
                *event = three(share.start + index as i64)
            })
            .map_err(BatchError::from)
        },
        add_all,
        three_sum(events)
    )
}
