//! One producer, one stage.

use std::sync::mpsc::channel;
use std::time::Instant;

use disruptor::wait_strategies::WaitStrategy;
use disruptor::{Producer, build_single_producer};

use super::{adder, folder, publish};
use crate::numbers::sum_below;
use crate::shape::LARGE;
use crate::work::Value;
use crate::{Outcome, checked};

pub(super) fn unicast<const BATCH: i64, W: WaitStrategy + 'static>(events: i64, wait: W) -> Outcome {
    let (last, lasts) = channel();
    let mut producer =
        build_single_producer(LARGE, Value::default, wait).handle_events_with(adder(last)).build();
    let begun = Instant::now();
    publish::<BATCH>(&mut producer, 0..events);
    drop(producer);
    let (sum, ended) = lasts.recv().expect("a last event");
    checked(sum, sum_below(events), begun, Some(ended))
}

pub(super) fn raw<const BATCH: i64, W: WaitStrategy + 'static>(events: i64, wait: W) -> Outcome {
    let (last, lasts) = channel();
    let count = folder(0, last, |count, (): &()| count + 1);
    let mut producer = build_single_producer(LARGE, || (), wait).handle_events_with(count).build();
    let begun = Instant::now();
    if BATCH == 1 {
        for _ in 0..events {
            producer.publish(|()| ());
        }
    } else {
        for _ in 0..events / BATCH {
            producer.batch_publish(BATCH as usize, drop);
        }
        for _ in 0..events % BATCH {
            producer.publish(|()| ());
        }
    }
    drop(producer);
    let (count, ended) = lasts.recv().expect("a last event");
    checked(count, events, begun, Some(ended))
}
