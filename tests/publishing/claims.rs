//! Tests claims: writing their events in any order, publishing them together, and aborting, dropping or
//! leaking a claim, or panicking while holding one.

use std::mem::forget;
use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use crate::common::{Gate, LONG, Publishing, catch, drop_and_join, until, within};
use disruptor_pipeline::{BatchError, Claim, TimedBatchError, TooLarge, TryBatchError, disruptor};

/// A pipeline whose stage waits at a gate before each event and records sequences and values.
macro_rules! held_stage {
    ($producers:ident, $ring:tt, $gate:ident) => {{
        let gate = $gate.clone();
        disruptor! {
            event: i64;
            ring: $ring;
            producers: $producers;
            work(&*, sequence) = {
                let mut seen = Vec::new();
                move |value, sequence| {
                    gate.pass();
                    seen.push((sequence, *value));
                }
            };
            < work >
        }
    }};
}

/// Runs `feed` on a pipeline of two stages. Returns the result of `feed` and what both stages saw.
macro_rules! run_and_record {
    ($producers:ident, $ring:tt, $feed:expr) => {{
        let mut seen: Vec<(i64, i64)> = Vec::new();
        let mut behind: Vec<(i64, i64)> = Vec::new();
        let pipeline = disruptor! {
            event: i64;
            ring: $ring;
            producers: $producers;
            first(&*, sequence) = |value, sequence| seen.push((sequence, *value));
            second(&*, sequence) = |value, sequence| behind.push((sequence, *value));
            < first -> second >
        };
        let (fed, _) = pipeline.run($feed).expect("no stage fails");
        assert_eq!(seen, behind);
        (fed, seen)
    }};
}

macro_rules! write_in_any_order {
    ($producers:ident) => {{
        let ((), seen) = run_and_record!($producers, 8, |producer| {
            let mut next = 0;
            // Tries every claim length at every starting slot.
            for _ in 0..16 {
                for count in 0..=8 {
                    let mut claim = producer.claim(count).expect("open");
                    let sequences = claim.sequences();
                    assert_eq!((sequences.clone(), claim.len()), (next..next + count as i64, count));
                    assert_eq!(claim.is_empty(), count == 0);
                    // Writes the events from last to first.
                    for index in (0..count).rev() {
                        let sequence = next + index as i64;
                        claim[index] = 10 * sequence;
                        assert_eq!(claim[index], 10 * sequence);
                    }
                    assert!(claim.get(count).is_none() && claim.get_mut(count).is_none());
                    let (before, after) = claim.slices();
                    let at = next as usize % 8;
                    assert_eq!(
                        (before.len(), after.len()),
                        (count.min(8 - at), count.saturating_sub(8 - at))
                    );
                    assert!(claim.iter().copied().eq(sequences.clone().map(|n| 10 * n)));
                    claim.iter_mut().for_each(|event| *event += 1);
                    for event in &mut claim {
                        *event += 1;
                    }
                    let (before, after) = claim.slices_mut();
                    before.iter_mut().chain(after).for_each(|event| *event -= 2);
                    assert_eq!(claim.publish(), sequences);
                    next = sequences.end;
                    assert_eq!(producer.publish_value(10 * next), next);
                    next += 1;
                }
            }
        });
        assert_eq!(seen.len(), 16 * (36 + 9));
        assert!(seen.into_iter().zip(0..).all(|(seen, n)| seen == (n, 10 * n)));
    }};
}

#[test]
fn a_claim_is_written_in_any_order_and_published_as_a_whole() {
    with_each_producer_kind!(write_in_any_order);
}

macro_rules! invisible_before_publish {
    ($producers:ident) => {{
        let gate = Gate::default();
        gate.open();
        let (mut producer, running) = held_stage!($producers, 4, gate).spawn().expect("starts");
        let monitor = running.monitor();
        let mut claim = producer.claim(3).expect("open");
        claim.iter_mut().for_each(|event| *event = 1);
        // Gives the stage time to handle the unpublished events, in case they are wrongly visible.
        thread::sleep(Duration::from_millis(20));
        assert_eq!(monitor.stages()[0].cursor, 0);
        claim.publish();
        until("they are handled", || monitor.stages()[0].cursor == 3);
        drop_and_join(producer, running);
    }};
}

#[test]
fn a_claim_is_invisible_until_it_is_published() {
    with_each_producer_kind!(invisible_before_publish);
}

/// Abandons claims with `$give_up`, and asserts which sequences the stage sees.
macro_rules! end_without_publishing {
    ($producers:ident, $expected:expr, $give_up:expr) => {{
        let ((), seen) = run_and_record!($producers, 4, |producer| {
            // There are more claims than slots, so that every slot is the start of some claim.
            for round in 0..20 {
                assert!(producer.publish(|event| *event = round).is_ok());
                let mut claim = producer.claim(1 + round as usize % 4).expect("open");
                claim.iter_mut().for_each(|event| *event = -1);
                let give_up = $give_up;
                give_up(claim);
            }
            producer.publish_value(20);
        });
        assert!(seen.iter().map(|(_, value)| *value).eq(0..=20), "{seen:?}");
        let expected: Vec<i64> = $expected;
        assert!(seen.iter().map(|(sequence, _)| *sequence).eq(expected), "{seen:?}");
    }};
}

/// A single producer reuses the sequences of an aborted claim.
fn without_gaps() -> Vec<i64> {
    (0..=20).collect()
}

/// With several producers, an aborted claim leaves a gap.
fn with_gaps() -> Vec<i64> {
    let mut next = -1;
    (0..=20)
        .map(|round| {
            next += 1;
            let at = next;
            next += 1 + round % 4;
            at
        })
        .collect()
}

#[test]
fn no_stage_handles_an_aborted_claim() {
    within("abort, single", || {
        end_without_publishing!(single, without_gaps(), |claim: Claim<'_, _>| claim.abort())
    });
    within("abort, multi", || {
        end_without_publishing!(multi, with_gaps(), |claim: Claim<'_, _>| claim.abort())
    });
}

#[test]
fn dropping_a_claim_aborts_it() {
    within("drop, single", || end_without_publishing!(single, without_gaps(), drop));
    within("drop, multi", || end_without_publishing!(multi, with_gaps(), drop));
}

#[test]
fn a_panic_aborts_the_open_claim() {
    macro_rules! panics {
        () => {
            |claim| {
                let told = catch(move || {
                    let _claim = claim;
                    resume_unwind(Box::new("half-way"));
                });
                assert!(told.is_err());
            }
        };
    }
    within("panic, single", || end_without_publishing!(single, without_gaps(), panics!()));
    within("panic, multi", || end_without_publishing!(multi, with_gaps(), panics!()));
}

#[test]
fn the_next_call_of_a_producer_aborts_its_leaked_claim() {
    within("leak, single", || end_without_publishing!(single, without_gaps(), forget));
    within("leak, multi", || end_without_publishing!(multi, with_gaps(), forget));
}

macro_rules! leak_whole_ring {
    ($producers:ident, $next:expr) => {{
        // The leaked claim fills the ring. Each iteration follows the leak with a different producer method.
        for call in 0..8 {
            let (_, seen) = run_and_record!($producers, 4, |producer| {
                producer.claim(4).map(forget).expect("open");
                match call {
                    0 => producer.publish(|event| *event = call).map(drop).expect("open"),
                    1 => producer
                        .publish_batch(1, |mut batch| *batch.next().expect("one") = call)
                        .map(drop)
                        .expect("open"),
                    2 => producer.publish_within(LONG, |event| *event = call).map(drop).expect("open"),
                    3 => until("there is room", || true),
                    4 => {
                        let mut claim = producer.claim(1).expect("open");
                        claim[0] = call;
                        claim.publish();
                    }
                    5 => {
                        let mut claim = producer.claim_within(LONG, 1).expect("open");
                        claim[0] = call;
                        claim.publish();
                    }
                    6 => {
                        // Retry, because the ring stays full until the stages have skipped the gap.
                        while producer.try_publish(|event| *event = call).is_err() {
                            thread::yield_now();
                        }
                    }
                    _ => {
                        assert_eq!(producer.publish_batch(0, |_| {}).expect("open").count(), 0);
                        producer.publish(|event| *event = call).map(drop).expect("open");
                    }
                }
            });
            let expected = if call == 3 { vec![] } else { vec![($next, call)] };
            assert_eq!(seen, expected, "by call {call}");
        }
    }};
}

#[test]
fn a_leaked_claim_of_the_whole_ring_does_not_block_the_producer() {
    within("leak of the ring, single", || leak_whole_ring!(single, 0));
    within("leak of the ring, multi", || leak_whole_ring!(multi, 4));
}

macro_rules! leak_then_publish {
    ($producers:ident, $handled:expr) => {{
        let gate = Gate::default();
        gate.open();
        let (mut producer, running) = held_stage!($producers, 64, gate).spawn().expect("starts");
        let monitor = running.monitor();
        producer.claim(2).map(forget).expect("open");
        // A publish call must abort the leaked claim even when the ring has free slots. Its event must be
        // handled without any further call by the producer.
        producer.publish_blank();
        until("what was published is handled", || monitor.stages()[0].cursor == $handled);
        producer.claim(2).map(forget).expect("open");
        producer.try_publish(|_| {}).expect("room");
        until("what was published is handled", || monitor.stages()[0].cursor == 2 * $handled);
        drop_and_join(producer, running);
    }};
}

#[test]
fn a_leaked_claim_does_not_delay_later_events_of_its_producer() {
    within("leak, single", || leak_then_publish!(single, 1));
    within("leak, multi", || leak_then_publish!(multi, 3));
}

/// One producer leaks a claim and is dropped while another one publishes.
#[test]
fn dropping_a_producer_aborts_its_leaked_claim() {
    within("leak and drop", || {
        let ((), seen) = run_and_record!(multi, 4, |producer| {
            for round in 0..20 {
                let mut other = producer.clone();
                other.claim(3).map(forget).expect("open");
                thread::scope(|scope| {
                    // This call needs the slots of the leaked claim.
                    let waits = scope
                        .spawn(|| producer.publish_batch(4, |batch| batch.for_each(|event| *event = round)));
                    drop(other);
                    waits.join().expect("no panic").expect("open");
                });
            }
        });
        assert!(seen.iter().map(|(_, value)| *value).eq((0..20).flat_map(|round| [round; 4])));
    });
}

macro_rules! leak_then_drop_producer {
    ($producers:ident) => {{
        let (mut producer, running) = disruptor! {
            event: i64;
            ring: 4;
            producers: $producers;
            work(sequence) = |_| {};
            < work >
        }
        .spawn()
        .expect("starts");
        let monitor = running.monitor();
        producer.publish_blank();
        producer.claim(2).map(forget).expect("open");
        drop_and_join(producer, running);
        assert!(monitor.stages()[0].ended);
    }};
}

#[test]
fn a_pipeline_ends_after_a_leaked_claim() {
    with_each_producer_kind!(leak_then_drop_producer);
}

macro_rules! drain_before_publish {
    ($producers:ident, $handled:expr) => {{
        let (mut producer, running) = disruptor! {
            event: i64;
            ring: 4;
            producers: $producers;
            work(sequence) = |_| {};
            < work >
        }
        .spawn()
        .expect("starts");
        let monitor = running.monitor();
        let claim = producer.claim(2).expect("open");
        monitor.drain();
        assert_eq!(claim.publish(), 0..2);
        assert!(matches!(producer.claim(1), Err(BatchError::Closed(_))));
        assert!(matches!(producer.claim(0), Err(BatchError::Closed(_))));
        assert!(matches!(producer.try_claim(1), Err(TryBatchError::Closed(_))));
        assert!(matches!(producer.claim_within(Duration::MAX, 1), Err(TimedBatchError::Closed(_))));
        drop_and_join(producer, running);
        let handled: &[i64] = $handled;
        assert!(handled.contains(&monitor.stages()[0].cursor));
    }};
}

/// With a single producer, the stages may stop before the claim is published. With several producers, the
/// stages wait for every claim granted before the drain.
#[test]
fn a_claim_can_be_published_after_a_drain() {
    within("a claim during a drain, single", || drain_before_publish!(single, &[0, 2]));
    within("a claim during a drain, multi", || drain_before_publish!(multi, &[2]));
}

macro_rules! halt_before_publish {
    ($producers:ident) => {{
        let gate = Gate::default();
        gate.open();
        let (mut producer, running) = held_stage!($producers, 4, gate).spawn().expect("starts");
        let claim = producer.claim(4).expect("open");
        running.halt().map(drop).expect("no stage fails");
        claim.publish();
        assert!(producer.claim(1).expect_err("halted").to_string().contains("halted"));
    }};
}

#[test]
fn a_halt_does_not_wait_for_claims() {
    with_each_producer_kind!(halt_before_publish);
}

macro_rules! refused_claims {
    ($producers:ident) => {{
        let gate = Gate::default();
        let (mut producer, running) = held_stage!($producers, 4, gate).spawn().expect("starts");
        let error = TooLarge { requested: 5, ring: 4 };
        for _ in 0..2 {
            let told = producer.claim(5).map(drop);
            assert!(matches!(told, Err(BatchError::TooLarge(told)) if told == error));
            let told = producer.try_claim(5).map(drop);
            assert!(matches!(told, Err(TryBatchError::TooLarge(told)) if told == error));
            let told = producer.claim_within(Duration::MAX, usize::MAX).map(drop);
            assert!(matches!(told, Err(TimedBatchError::TooLarge(told)) if told.requested == usize::MAX));
            while producer.try_publish(|event| *event = 1).is_ok() {}
        }
        assert!(matches!(producer.try_claim(1), Err(TryBatchError::Full)));
        assert_eq!(producer.claim(0).expect("open").publish(), 4..4);
        assert_eq!(producer.try_claim(0).expect("open").sequences(), 4..4);
        let limit = Duration::from_millis(20);
        assert_eq!(producer.claim_within(limit, 0).expect("open").publish(), 4..4);
        let Err(TimedBatchError::Timeout { waited }) = producer.claim_within(limit, 1).map(drop) else {
            panic!("the ring is full")
        };
        assert!(waited >= limit);
        gate.open();
        assert_eq!(producer.claim(4).expect("open").sequences(), 4..8);
        drop_and_join(producer, running);
    }};
}

#[test]
fn a_claim_that_does_not_fit_returns_an_error() {
    with_each_producer_kind!(refused_claims);
}

#[test]
#[should_panic(expected = "index 2 is out of bounds for a claim of 2 events")]
fn indexing_past_the_end_of_a_claim_panics() {
    let count = |_: &i64, _: i64, _: bool| {};
    let _ = disruptor! { event: i64; ring: 4; < count > }.run(|producer| {
        let claim = producer.claim(2).expect("open");
        claim[2]
    });
}

/// Several producers write, publish, abort and leak claims at the same time in a small ring.
#[test]
fn claims_of_several_producers_do_not_mix() {
    within("claims of several producers", || {
        const THREADS: i64 = 3;
        const CLAIMS: i64 = 2_000;
        let mut seen: Vec<i64> = Vec::new();
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            producers: multi;
            work(&*) = |value| seen.push(*value);
            < work >
        };
        let fed = pipeline.run(|producer| {
            thread::scope(|scope| {
                for id in 0..THREADS {
                    let mut producer = producer.clone();
                    scope.spawn(move || {
                        for number in 0..CLAIMS {
                            let count = 1 + (number + id) as usize % 5;
                            let mut claim = producer.claim(count).expect("open");
                            let whole = number % 3 == 0;
                            claim
                                .iter_mut()
                                .for_each(|event| *event = if whole { id * CLAIMS + number } else { -1 });
                            match number % 3 {
                                0 => drop(claim.publish()),
                                1 => claim.abort(),
                                _ => forget(claim),
                            }
                        }
                    });
                }
            });
        });
        fed.expect("no stage fails");
        let mut next = [0; THREADS as usize];
        let mut rest = &seen[..];
        while let Some(&value) = rest.first() {
            let (id, number) = (value / CLAIMS, value % CLAIMS);
            assert_eq!(number, next[id as usize], "claims of producer {id} in order");
            next[id as usize] += 3;
            let (claim, others) = rest.split_at(1 + (number + id) as usize % 5);
            assert!(claim.iter().all(|event| *event == value), "{claim:?}");
            rest = others;
        }
        assert!(next.into_iter().all(|next| next >= CLAIMS));
    });
}

/// `Claim<'_, TicksProducer>` names the type of the claims of a named pipeline.
#[test]
fn a_claim_can_move_to_functions_and_other_threads() {
    disruptor! {
        pub struct Ticks;
        event: i64;
        < total >
    }
    type Total = fn(&i64, i64, bool);
    fn fill(claim: &mut disruptor_pipeline::Claim<'_, TicksProducer>) {
        claim.iter_mut().zip(1..).for_each(|(event, value)| *event = value);
    }
    within("a named claim", || {
        let ticks = Ticks { total: (|value, sequence, _| assert_eq!(*value, sequence + 1)) as Total };
        let (mut producer, running) = ticks.pipeline().spawn().expect("starts");
        let mut claim = producer.claim(3).expect("open");
        thread::scope(|scope| {
            scope
                .spawn(|| {
                    fill(&mut claim);
                    claim.publish()
                })
                .join()
        })
        .expect("no panic");
        drop_and_join(producer, running);
    });
}
