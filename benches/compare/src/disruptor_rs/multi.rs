//! Several producers.

use std::sync::mpsc::channel;
use std::thread;
use std::time::Instant;

use disruptor::build_multi_producer;
use disruptor::wait_strategies::WaitStrategy;

use super::{adder, publish};
use crate::numbers::{shares, sum_below};
use crate::shape::LARGE;
use crate::work::{PRODUCERS, Value};
use crate::{Outcome, checked};

pub(super) fn sequencer<const BATCH: i64, W: WaitStrategy + 'static>(events: i64, wait: W) -> Outcome {
    let (last, lasts) = channel();
    let producer = build_multi_producer(LARGE, Value::default, wait).handle_events_with(adder(last)).build();
    let begun = Instant::now();
    thread::scope(|scope| {
        for share in shares(events, PRODUCERS) {
            let mut producer = producer.clone();
            scope.spawn(move || publish::<BATCH>(&mut producer, share));
        }
    });
    drop(producer);
    let (sum, ended) = lasts.recv().expect("a last event");
    checked(sum, sum_below(events), begun, Some(ended))
}
