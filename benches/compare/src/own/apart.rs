//! Several producers whose events need no total order. Each has its own pipeline with a poller, and one
//! thread drives all pollers.

use std::thread;
use std::time::{Duration, Instant};

use disruptor_pipeline::wait::Wait;
use disruptor_pipeline::{BatchError, Poller, disruptor};

use crate::numbers::{shares, sum_below};
use crate::topologies::feed;
use crate::work::{PRODUCERS, Value};
use crate::{Outcome, checked};

/// Each producer publishes its share of the numbers, `BATCH` at a time, and one thread adds them up.
pub(super) fn sequencer<const BATCH: i64, W: Wait + Clone>(events: i64, wait: W) -> Outcome {
    let (mut producers, mut runnings, mut pollers) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..PRODUCERS {
        let pipeline = disruptor! {
            event: Value = Value::default();
            ring: 1 << 16;
            producer_wait: wait.clone();
            add { poll: release, wait: wait.clone() };
            < add >
        };
        let (producer, running, polled) = pipeline.spawn_with_pollers().map_err(|error| error.to_string())?;
        producers.push(producer);
        runnings.push(running);
        pollers.push(polled.add);
    }
    let mut sum = 0_i64;
    let (begun, ended, published) = thread::scope(|scope| {
        let begun = Instant::now();
        let threads: Vec<_> = shares(events, PRODUCERS)
            .zip(producers)
            .map(|(share, mut producer)| scope.spawn(move || feed::<BATCH>(&mut producer, share)))
            .collect();
        while Poller::poll_all_within(&mut pollers, Duration::MAX, |event: &Value, _, _| {
            sum = sum.wrapping_add(event.value)
        })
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
    checked(sum, sum_below(events), begun, Some(ended))
}
