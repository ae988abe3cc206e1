//! Bounded queues, one per edge of the graph. Several producers share a queue if it supports multiple
//! producers. Otherwise each producer has its own queue.

mod crossbeam;
mod rtrb;

use std::thread;
use std::time::Instant;

use super::numbers::{shares, sum_below};
use super::work::{Adder, Outcome, checked};
use super::{LARGE, SMALL};

pub(super) use crossbeam::Crossbeam;
pub(super) use rtrb::Rtrb;

pub(super) const DIMENSIONS: [&str; 5] = ["ring", "chain", "fan-out", "diamond", "producers"];

/// A bounded queue of numbers. Its sender and receiver use whichever way of waiting is fastest for the queue.
pub(super) trait Queue: 'static {
    type Sender: Send;
    type Receiver: Send;

    fn bounded(slots: usize) -> (Self::Sender, Self::Receiver);

    /// Creates `senders` senders. They share one queue if the queue supports multiple producers.
    fn fan_in(slots: usize, senders: usize) -> (Vec<Self::Sender>, Vec<Self::Receiver>);

    /// Sends a value as soon as there is room.
    fn send(sender: &mut Self::Sender, value: i64);

    /// Receives the next value. Returns `None` once all senders are dropped.
    fn next(receiver: &mut Self::Receiver) -> Option<i64>;

    /// Receives all values, from each queue in turn, until all senders are dropped.
    fn drain(receivers: Vec<Self::Receiver>, each: impl FnMut(i64));
}

pub(super) fn run<Q: Queue>(dimension: &str, value: u64, events: i64) -> Option<Outcome> {
    let few = (1..=16).contains(&value);
    match dimension {
        "ring" if value <= 1 << 20 => Some(chain::<Q>(events, 1, value as usize)),
        "chain" if few => Some(chain::<Q>(events, value, SMALL)),
        "fan-out" if few => Some(fan_out::<Q>(events, value, false)),
        "diamond" if few => Some(fan_out::<Q>(events, value, true)),
        "producers" if few => Some(producers::<Q>(events, value)),
        _ => None,
    }
}

/// Adds up the values, and passes them on to the next stage if there is one.
fn stage<Q: Queue>(events: i64, input: Vec<Q::Receiver>, mut output: Option<Q::Sender>) -> Adder {
    let mut adder = Adder::new(events);
    Q::drain(input, |value| {
        adder.add(value);
        if let Some(output) = &mut output {
            Q::send(output, value);
        }
    });
    adder
}

fn chain<Q: Queue>(events: i64, stages: u64, slots: usize) -> Outcome {
    thread::scope(|scope| {
        let (mut first, mut input) = Q::bounded(slots);
        let mut all = Vec::new();
        for place in 1..=stages {
            let (output, next) = Q::bounded(slots);
            let from = std::mem::replace(&mut input, next);
            let output = (place < stages).then_some(output);
            all.push(scope.spawn(move || stage::<Q>(events, vec![from], output)));
        }
        let begun = Instant::now();
        (0..events).for_each(|value| Q::send(&mut first, value));
        drop(first);
        let all: Vec<Adder> = all.into_iter().map(|stage| stage.join().expect("it does not panic")).collect();
        checked(&all, sum_below(events), begun)
    })
}

/// With `joined` there is one more stage, which gets every event from each of the other stages.
fn fan_out<Q: Queue>(events: i64, stages: u64, joined: bool) -> Outcome {
    thread::scope(|scope| {
        let (mut first, mut last, mut all) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..stages {
            let (sender, input) = Q::bounded(SMALL);
            let (output, next) = Q::bounded(SMALL);
            first.push(sender);
            last.push(next);
            all.push(scope.spawn(move || stage::<Q>(events, vec![input], joined.then_some(output))));
        }
        if joined {
            all.push(scope.spawn(move || {
                let mut adder = Adder::new(events);
                while let Some(value) = Q::next(&mut last[0]) {
                    for other in &mut last[1..] {
                        assert_eq!(Q::next(other), Some(value), "they come in order");
                    }
                    adder.add(value);
                }
                adder
            }));
        }
        let begun = Instant::now();
        for value in 0..events {
            first.iter_mut().for_each(|first| Q::send(first, value));
        }
        drop(first);
        let all: Vec<Adder> = all.into_iter().map(|stage| stage.join().expect("it does not panic")).collect();
        checked(&all, sum_below(events), begun)
    })
}

fn producers<Q: Queue>(events: i64, count: u64) -> Outcome {
    thread::scope(|scope| {
        let (senders, input) = Q::fan_in(LARGE, count as usize);
        let adder = scope.spawn(move || stage::<Q>(events, input, None));
        let begun = Instant::now();
        for (mut sender, share) in senders.into_iter().zip(shares(events, count as i64)) {
            scope.spawn(move || share.for_each(|value| Q::send(&mut sender, value)));
        }
        checked(&[adder.join().expect("it does not panic")], sum_below(events), begun)
    })
}
