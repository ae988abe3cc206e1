//! The crate `disruptor` (disruptor-rs), with the same rings, events, handlers and checks.
//!
//! Handlers in disruptor-rs can't modify events, so the fields that stages write are relaxed atomics here.
//! These compile to the same machine code as plain fields. The crate has no yielding wait strategy, so this
//! module adds one.

mod chains;
mod multi;
mod single;

use std::cell::Cell;
use std::hint;
use std::ops::Range;
use std::sync::mpsc::Sender;
use std::thread;
use std::time::Instant;

use disruptor::wait_strategies::WaitStrategy;
use disruptor::{BusySpinWithSpinLoopHint, Producer, Sequence};

use crate::Outcome;
use crate::shape::{Pause, Shape, Waiting, YieldLater};
use crate::work::{BATCH, Value};

/// A wait strategy that spins briefly, and then yields.
#[derive(Clone, Copy)]
pub(crate) struct Yielding;

impl WaitStrategy for Yielding {
    #[inline]
    fn wait_for(&self, _: Sequence) {
        (0..50).for_each(|_| hint::spin_loop());
        thread::yield_now();
    }
}

/// A wait strategy that yields only after a hundred polls, like [`YieldLater`](crate::shape::YieldLater). A
/// strategy is only told which sequence it waits for, so each thread counts its own polls.
#[derive(Clone, Copy)]
pub(crate) struct YieldingLater;

impl WaitStrategy for YieldingLater {
    #[inline]
    fn wait_for(&self, sequence: Sequence) {
        thread_local! {
            static POLLS: Cell<(Sequence, u32)> = const { Cell::new((-1, 0)) };
        }
        let (before, polls) = POLLS.get();
        let polls = if before == sequence { polls.saturating_add(1) } else { 0 };
        POLLS.set((sequence, polls));
        YieldLater.pause_after(polls);
    }
}

pub(crate) fn run(shape: Shape, events: i64, wait: Waiting) -> Outcome {
    match wait {
        Waiting::Yielding => with(shape, events, Yielding),
        Waiting::SpinHint => with(shape, events, BusySpinWithSpinLoopHint),
    }
}

fn with<W: WaitStrategy + 'static>(shape: Shape, events: i64, wait: W) -> Outcome {
    match shape {
        Shape::Unicast => single::unicast::<1, W>(events, wait),
        Shape::UnicastBatch => single::unicast::<BATCH, W>(events, wait),
        Shape::Raw => single::raw::<1, W>(events, wait),
        Shape::RawBatch => single::raw::<BATCH, W>(events, wait),
        Shape::Pipeline => chains::pipeline(events, wait),
        Shape::Diamond => chains::diamond(events, wait),
        Shape::Multicast => chains::multicast(events, wait),
        Shape::Sequencer => multi::sequencer::<1, W>(events, wait),
        Shape::SequencerBatch => multi::sequencer::<BATCH, W>(events, wait),
    }
}

/// Sends a stage's result, and the time of its last event.
type Last = Sender<(i64, Instant)>;

/// The result of a stage. It is sent when the handler is dropped, which happens when the stage ends.
struct Report {
    result: i64,
    last: Last,
}

impl Drop for Report {
    fn drop(&mut self) {
        // If a check has failed already, nobody waits for the result.
        let _ = self.last.send((self.result, Instant::now()));
    }
}

/// Returns a handler that folds events.
fn folder<E>(
    start: i64,
    last: Last,
    fold: impl Fn(i64, &E) -> i64 + Send + 'static,
) -> impl FnMut(&E, Sequence, bool) + Send + 'static {
    let mut report = Report { result: start, last };
    move |event, _, _| {
        // This makes the closure capture the whole struct, so that it is dropped together with the handler.
        let report = &mut report;
        report.result = fold(report.result, event);
    }
}

/// Returns a handler that adds up the events.
fn adder(last: Last) -> impl FnMut(&Value, Sequence, bool) + Send + 'static {
    folder(0, last, |sum, event: &Value| sum.wrapping_add(event.value))
}

/// Publishes a share of the numbers, `BATCH` at a time.
fn publish<const BATCH: i64>(producer: &mut impl Producer<Value>, share: Range<i64>) {
    if BATCH == 1 {
        for value in share {
            producer.publish(|event| event.value = value);
        }
        return;
    }
    let rest = share.end - (share.end - share.start) % BATCH;
    for from in (share.start..rest).step_by(BATCH as usize) {
        producer.batch_publish(BATCH as usize, |events| {
            for (event, value) in events.zip(from..) {
                event.value = value;
            }
        });
    }
    for value in rest..share.end {
        producer.publish(|event| event.value = value);
    }
}
