//! Tests panics that occur while an event is being written. No stage may handle the half-written event, and
//! all threads must continue.

use std::panic::resume_unwind;
use std::thread;

use crate::common::{Gate, catch, until, within};
use disruptor_pipeline::wait::Wait;
use disruptor_pipeline::{Batch, Handler, HandlerResult, Sequence, disruptor};

#[derive(Default)]
struct Event {
    value: i64,
    /// True while a write is in progress.
    torn: bool,
}

impl Event {
    fn write(&mut self, value: i64, panics: bool) {
        self.torn = true;
        self.value = value;
        if panics {
            panic_quietly();
        }
        self.torn = false;
    }
}

/// Panics without a message on stderr, because these tests panic thousands of times.
fn panic_quietly() -> ! {
    resume_unwind(Box::new("a write went wrong"))
}

/// Returns the result of `attempt`, or `None` if it panics.
fn catch_panic<T>(attempt: impl FnOnce() -> T) -> Option<T> {
    catch(attempt).ok()
}

/// Writes a batch, and panics at its last event if `panics` is set.
fn write_all(batch: Batch<'_, Event>, first: i64, panics: bool) {
    let last = first + batch.len() as i64 - 1;
    batch.zip(first..).for_each(|(event, value)| event.write(value, panics && value == last));
}

/// Records what a stage sees, and asserts that only the last event of a batch has the end-of-batch flag.
#[derive(Clone, Default)]
struct Witness {
    seen: Vec<(Sequence, i64)>,
    in_batch: bool,
    /// The sum of the announced batch sizes.
    announced: usize,
    /// Blocks the stage before its first event.
    gate: Option<Gate>,
}

impl Witness {
    fn held_by(gate: &Gate) -> Self {
        Self { gate: Some(gate.clone()), ..Self::default() }
    }
}

impl Handler<Event> for Witness {
    fn on_batch_start(&mut self, size: usize, _: usize) {
        assert!(!self.in_batch, "the batch before was never closed: {:?}", self.seen);
        self.announced += size;
    }

    fn on_event(&mut self, event: &Event, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        if let Some(gate) = &self.gate {
            gate.pass();
        }
        assert!(!event.torn, "half-written: {sequence}");
        self.seen.push((sequence, event.value));
        self.in_batch = !end_of_batch;
        Ok(())
    }

    fn on_stop(&mut self) {
        assert!(!self.in_batch, "the last batch was never closed: {:?}", self.seen);
    }
}

macro_rules! diamond {
    ($wait:expr, $producers:ident) => {{
        let (a, b, c, d) = (Witness::default(), Witness::default(), Witness::default(), Witness::default());
        disruptor! {
            event: Event;
            ring: 8;
            producers: $producers;
            wait: $wait;
            producer_wait: $wait;
            b { batch: 3 };
            < a -> (b, c) -> d >
        }
    }};
}

fn a_single_producer_goes_on_after_a_write_panicked(wait: impl Wait + Clone) {
    within("a single producer goes on", move || {
        let (mut producer, running) = diamond!(wait.clone(), single).spawn().expect("starts");
        let mut expected = Vec::new();
        for value in 0..500 {
            let panics = value % 7 == 3;
            let next = expected.len() as Sequence;
            match value % 5 {
                0 => {
                    let sequences =
                        catch_panic(|| producer.publish_batch(3, |batch| write_all(batch, value, panics)));
                    assert_eq!(
                        sequences.map(|sequences| sequences.expect("open")),
                        (!panics).then_some(next..next + 3)
                    );
                    if !panics {
                        expected.extend((next..next + 3).zip(value..));
                    }
                }
                _ => {
                    let sequence = catch_panic(|| producer.publish(|event| event.write(value, panics)));
                    assert_eq!(sequence.map(|sequence| sequence.expect("open")), (!panics).then_some(next));
                    if !panics {
                        expected.push((next, value));
                    }
                }
            }
        }
        drop(producer);
        let handlers = running.join().expect("no stage fails");
        for witness in [handlers.a, handlers.b, handlers.c, handlers.d] {
            assert!(witness.seen == expected);
        }
    });
}

fn several_producers_go_on_after_a_write_panicked(wait: impl Wait + Clone) {
    within("several producers go on", move || {
        let (producer, running) = diamond!(wait.clone(), multi).spawn().expect("starts");
        let publishing = (0..3).map(|id| {
            let mut producer = producer.clone();
            thread::spawn(move || {
                let mut published = Vec::new();
                for value in (id..600).step_by(3) {
                    let panics = value % 7 == 3;
                    if value % 5 == 0 {
                        let sequences = catch_panic(|| {
                            producer.publish_batch(3, |batch| write_all(batch, value, panics))
                        });
                        assert_eq!(sequences.is_none(), panics);
                        published
                            .extend(sequences.into_iter().flat_map(|each| each.expect("open").zip(value..)));
                    } else {
                        let sequence = catch_panic(|| producer.publish(|event| event.write(value, panics)));
                        assert_eq!(sequence.is_none(), panics);
                        published.extend(sequence.map(|sequence| (sequence.expect("open"), value)));
                    }
                }
                published
            })
        });
        let publishing: Vec<_> = publishing.collect();
        drop(producer);
        let mut expected: Vec<_> =
            publishing.into_iter().flat_map(|thread| thread.join().expect("goes on")).collect();
        expected.sort_unstable();
        let handlers = running.join().expect("no stage fails");
        for witness in [handlers.a, handlers.b, handlers.c, handlers.d] {
            assert!(witness.seen == expected);
        }
    });
}

test_functions_with_each_wait!(
    a_single_producer_goes_on_after_a_write_panicked
    several_producers_go_on_after_a_write_panicked
);

/// Blocks the first stage on the first event and publishes the other events. A `true` in `others` makes that
/// event's write panic. Returns the batch that each of the two stages then saw.
fn run_batch_with_gaps(others: &[bool]) -> [Witness; 2] {
    let others = others.to_vec();
    within("a batch with gaps", move || {
        let gate = Gate::default();
        let (first, second) = (Witness::held_by(&gate), Witness::default());
        let pipeline = disruptor! { event: Event; ring: 16; producers: multi; < first -> second > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish(|event| event.write(0, false)).expect("open");
        gate.reached();
        for (panics, value) in others.into_iter().zip(1..) {
            let sequence = catch_panic(|| producer.publish(|event| event.write(value, panics)));
            assert_eq!(sequence.map(|sequence| sequence.expect("open")), (!panics).then_some(value));
        }
        drop(producer);
        gate.open();
        let handlers = running.join().expect("no stage fails");
        [handlers.first, handlers.second]
    })
}

#[test]
fn a_stage_omits_gaps_and_its_last_event_closes_the_batch() {
    for holes in 0..1 << 4 {
        let panics: Vec<bool> = (0..4).map(|at| holes & 1 << at != 0).collect();
        let expected: Vec<_> =
            (0..5).filter(|at| *at == 0 || !panics[*at as usize - 1]).map(|at| (at, at)).collect();
        // `Witness` asserts that the batches end correctly.
        for witness in run_batch_with_gaps(&panics) {
            assert_eq!(witness.seen, expected, "with gaps {panics:?}");
        }
    }
}

#[test]
fn the_announced_batch_size_does_not_count_gaps() {
    for witness in run_batch_with_gaps(&[false, true, true, false, true]) {
        assert_eq!(witness.announced, witness.seen.len());
    }
}

#[test]
fn slices_omit_gaps() {
    within("slices with gaps", || {
        let gate = Gate::default();
        let held = gate.clone();
        let mut slices = Vec::new();
        let pipeline = disruptor! {
            event: Event;
            ring: 8;
            producers: multi;
            slices(&[*], sequence, end_of_batch) = |events, first, end| {
                held.pass();
                assert!(events.iter().all(|event| !event.torn));
                assert!(events.iter().map(|event| event.value).eq(first..first + events.len() as i64));
                slices.push((first..first + events.len() as i64, end));
            };
            < slices >
        };
        let fed = pipeline.run(|producer| {
            producer.publish(|event| event.write(0, false)).expect("open");
            gate.reached();
            for value in 1..8 {
                catch_panic(|| {
                    producer.publish(|event| event.write(value, value == 1 || value == 4 || value == 7))
                });
            }
            gate.open();
        });
        fed.expect("no stage fails");
        assert_eq!(slices, [(0..1, true), (2..4, false), (5..7, true)]);
    });
}

#[test]
fn gaps_free_their_slots() {
    within("a ring of gaps", || {
        let last = Witness::default();
        let pipeline = disruptor! { event: Event; ring: 1; producers: multi; < last > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let monitor = running.monitor();
        for round in 0..500 {
            assert!(catch_panic(|| producer.publish(|event| event.write(-1, true))).is_none());
            assert!(catch_panic(|| producer.publish_batch(1, |batch| write_all(batch, -1, true))).is_none());
            until("a slot is free", || monitor.free_slots() == 1);
            assert!(catch_panic(|| producer.try_publish(|event| event.write(-1, true))).is_none());
            until("a slot is free", || monitor.free_slots() == 1);
            assert!(
                catch_panic(|| producer.try_publish_batch(1, |batch| write_all(batch, -1, true))).is_none()
            );
            assert_eq!(producer.publish(|event| event.write(round, false)).expect("open"), 5 * round + 4);
        }
        // The last sequence of the stream is a gap.
        assert!(catch_panic(|| producer.publish(|event| event.write(-1, true))).is_none());
        drop(producer);
        let seen = running.join().expect("no stage fails").last.seen;
        assert!(seen.into_iter().eq((0..500).map(|round| (5 * round + 4, round))));
    });
}
