//! Random sequences of all operations of producers, compared with a model of the ring.

mod op;
mod ring;

use std::mem::forget;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::common::{LONG, within};
use disruptor_pipeline::{Offered, disruptor};
use op::{Fate, Op, Outcome, WhenFull, fill, write, write_all};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use ring::{Model, Permits};

/// Performs an operation and returns the producer's result.
macro_rules! perform_op {
    ($producer:expr, $op:expr, $value:expr) => {{
        let (producer, value) = (&mut $producer, $value);
        let told = catch_unwind(AssertUnwindSafe(|| match $op {
            Op::One { how, panics } => {
                let write = |event: &mut i64| write(event, value, panics);
                match how {
                    WhenFull::Wait => producer.publish(write).into(),
                    WhenFull::Try => producer.try_publish(write).into(),
                    WhenFull::Once => producer.publish_within(Duration::ZERO, write).into(),
                    WhenFull::Within => producer.publish_within(LONG, write).into(),
                    WhenFull::Offer => producer.offer(write).map_or_else(Outcome::refused, Outcome::offered),
                }
            }
            Op::Many { count, how, panics } => {
                let write = |batch: disruptor_pipeline::Batch<'_, i64>| write_all(batch, value, panics);
                match how {
                    WhenFull::Wait => producer.publish_batch(count, write).into(),
                    WhenFull::Try => producer.try_publish_batch(count, write).into(),
                    WhenFull::Once => producer.publish_batch_within(Duration::ZERO, count, write).into(),
                    WhenFull::Within => producer.publish_batch_within(LONG, count, write).into(),
                    WhenFull::Offer => match producer.offer_batch(count, write) {
                        Ok(Offered::Published(sequences)) => Outcome::Many(sequences),
                        Ok(Offered::Dropped) => Outcome::Dropped,
                        Err(error) => Outcome::from_try(error),
                    },
                }
            }
            Op::With { how, panics } => match how {
                WhenFull::Wait | WhenFull::Within => producer.publish_with(fill, (value, panics)).into(),
                WhenFull::Try | WhenFull::Offer => producer.try_publish_with(fill, (value, panics)).into(),
                WhenFull::Once => producer.publish_with_within(Duration::ZERO, fill, (value, panics)).into(),
            },
            Op::ManyWith { count, how, panics } => {
                let args = op::args(value, count, panics);
                match how {
                    WhenFull::Wait | WhenFull::Within => producer.publish_batch_with(fill, args).into(),
                    WhenFull::Try | WhenFull::Offer => producer.try_publish_batch_with(fill, args).into(),
                    WhenFull::Once => producer.publish_batch_with_within(Duration::ZERO, fill, args).into(),
                }
            }
            Op::Claim { count, how, fate } => {
                let claim = match how {
                    WhenFull::Wait => producer.claim(count).map_err(Outcome::from_batch),
                    WhenFull::Within => producer.claim_within(LONG, count).map_err(Outcome::from_timed),
                    WhenFull::Once => {
                        producer.claim_within(Duration::ZERO, count).map_err(Outcome::from_timed)
                    }
                    WhenFull::Try | WhenFull::Offer => producer.try_claim(count).map_err(Outcome::from_try),
                };
                match claim {
                    Err(told) => told,
                    Ok(mut claim) => {
                        // Writes the events from last to first.
                        for index in (0..count).rev() {
                            claim[index] = value + index as i64;
                        }
                        assert_eq!(claim.len(), count);
                        let sequences = claim.sequences();
                        match fate {
                            Fate::Published => assert_eq!(claim.publish(), sequences),
                            Fate::Aborted => claim.abort(),
                            Fate::Panicked => {
                                let _held = claim;
                                op::panic_quietly();
                            }
                            Fate::Leaked => forget(claim),
                        }
                        Outcome::Many(sequences)
                    }
                }
            }
            Op::Consume(_) | Op::Clone | Op::Drop => unreachable!("no publication"),
        }));
        told.unwrap_or(Outcome::Panicked)
    }};
}

/// Applies random operations to a pipeline and to the model, and compares the two after each operation.
macro_rules! against_a_model {
    ($producers:ident, $ring:tt) => {
        let ops = prop::collection::vec((0..4_usize, Op::any()), 1..60);
        let property = |ops: Vec<(usize, Op)>| {
            within("random operations", move || {
                let (permits, seen) = (Permits::default(), Arc::new(Mutex::new(Vec::new())));
                let (permit, witness) = (permits.clone(), Arc::clone(&seen));
                let pipeline = disruptor! {
                    event: i64;
                    ring: $ring;
                    producers: $producers;
                    overflow: drop_newest;
                    wait: Yielding::default();
                    producer_wait: Yielding::default();
                    work(&*, sequence) { batch: 1 } = move |value, n| {
                        permit.take();
                        witness.lock().expect("not poisoned").push((n, *value));
                    };
                    < work >
                };
                let (producer, running) = pipeline.spawn().expect("starts");
                let monitor = running.monitor();
                let mut producers = vec![producer];
                let mut model = Model::new($ring, stringify!($producers) == "multi", &permits);
                for (by, op) in ops {
                    let by = by % producers.len();
                    match op {
                        Op::Consume(count) => model.consume(count),
                        Op::Clone => {
                            fork!($producers, producers, by);
                            model.clones(producers.len());
                        }
                        Op::Drop if producers.len() > 1 => {
                            drop(producers.remove(by));
                            model.drops(by);
                        }
                        Op::Drop => {}
                        _ => {
                            if model.leaks(by) && !op.waits() {
                                // Abort the leaked claim now, and wait until the stage has skipped the
                                // resulting gap. Otherwise the result of a non-blocking operation would
                                // depend on timing.
                                drop(producers[by].try_claim(0).expect("open"));
                                model.abort(by);
                                model.settle(&monitor);
                            }
                            let value = model.value;
                            let Some(expected) = model.expect(by, &op) else { continue };
                            prop_assert_eq!(perform_op!(producers[by], op, value), expected, "{:?}", op);
                            model.value += 100;
                        }
                    }
                    model.settle(&monitor);
                    let seen = &producers[0];
                    prop_assert_eq!(seen.free_slots(), model.free());
                    prop_assert_eq!(seen.dropped(), model.dropped);
                    prop_assert!(seen.has_room(model.free()) && !seen.has_room(model.free() + 1));
                }
                drop(producers);
                model.end();
                running.join().map(drop).expect("no stage fails");
                prop_assert_eq!(&*seen.lock().expect("not poisoned"), &model.seen);
                Ok(())
            })
        };
        let result = TestRunner::new(crate::cases::config(200)).run(&ops, property);
        result.unwrap_or_else(|error| panic!("{error}"));
    };
}

macro_rules! fork {
    (single, $producers:ident, $by:ident) => {{}};
    (multi, $producers:ident, $by:ident) => {
        $producers.push($producers[$by].clone())
    };
}

#[test]
fn a_single_producer_matches_the_model_in_a_ring_of_one() {
    against_a_model!(single, 1);
}
#[test]
fn a_single_producer_matches_the_model_in_a_ring_of_two() {
    against_a_model!(single, 2);
}
#[test]
fn a_single_producer_matches_the_model_in_a_ring_of_eight() {
    against_a_model!(single, 8);
}
#[test]
fn several_producers_match_the_model_in_a_ring_of_one() {
    against_a_model!(multi, 1);
}
#[test]
fn several_producers_match_the_model_in_a_ring_of_two() {
    against_a_model!(multi, 2);
}
#[test]
fn several_producers_match_the_model_in_a_ring_of_eight() {
    against_a_model!(multi, 8);
}
