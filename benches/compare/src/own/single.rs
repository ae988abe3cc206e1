//! One producer and one stage, with empty events.

use std::sync::atomic::AtomicI64;
use std::time::Instant;

use disruptor_pipeline::wait::Wait;
use disruptor_pipeline::{BatchError, disruptor};

use crate::topologies::text;
use crate::work::Own;
use crate::{Outcome, checked};

/// The events are empty, so the stage only counts them. This is the closest equivalent of LMAX's test, which
/// measures a sequencer without a ring.
pub(super) fn raw<const BATCH: i64, W: Wait + Clone>(events: i64, wait: W) -> Outcome {
    let (total, mut ended) = (AtomicI64::new(0), None);
    let mut count = Own::new(&total);
    let pipeline = disruptor! {
        event: ();
        ring: 1 << 16;
        wait: wait.clone();
        producer_wait: wait;
        counter(&[*]) { stop: |_| ended = Some(Instant::now()) } =
            move |there: &[()]| count.fold(|count| count + there.len() as i64);
        < counter >
    };
    let (begun, handlers) = pipeline
        .run(|producer| {
            let begun = Instant::now();
            if BATCH == 1 {
                producer.publish_each(events as usize, |(), _| ())?;
            } else {
                producer.publish_batches(events as usize, BATCH as usize, |_, _| ())?;
            }
            Ok::<_, BatchError>(begun)
        })
        .map_err(text)?;
    drop(handlers);
    checked(total.into_inner(), events, begun.map_err(text)?, ended)
}
