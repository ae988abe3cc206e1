//! Tests the journal as a stage. Downstream stages must see only durable events, regardless of what fails.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use crate::common::{FailsOnce, Opening, new_directory, scratch, small};
use disruptor_journal::{Error, Journal, Reader, Sequence};
use disruptor_pipeline::{All, BoxError, Handler, HandlerResult, Publisher, disruptor};
use testkit::{Locked, within};

#[derive(Default)]
struct Order {
    raw: Vec<u8>,
    total: u64,
}

fn read(directory: &std::path::Path) -> Vec<Vec<u8>> {
    let reader = Reader::open(directory).expect("readable");
    reader.replay(0).expect("there").map(|event| event.expect("whole").1).collect()
}

/// Records the journal's durable position at the end of each batch.
struct WatchedJournal<J> {
    journal: J,
    durable: Arc<AtomicI64>,
    look: fn(&J) -> Sequence,
}

impl<J: Handler<Vec<u8>>> Handler<Vec<u8>> for WatchedJournal<J> {
    fn on_start(&mut self) {
        self.journal.on_start();
    }

    fn on_batch_start(&mut self, size: usize, backlog: usize) {
        self.journal.on_batch_start(size, backlog);
    }

    fn on_event(&mut self, event: &Vec<u8>, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        let handled = self.journal.on_event(event, sequence, end_of_batch);
        self.durable.store((self.look)(&self.journal), Ordering::Release);
        handled
    }
}

#[test]
fn a_journal_writes_the_same_as_closure_and_as_handler() {
    within("a listed stage", || {
        let scratch = new_directory();
        let mut journal = small().opened(scratch.join("listed"));
        let pipeline = disruptor! {
            event: Order;
            ring: 64;
            journal(&raw, end_of_batch) = journal.stage();
            unmarshal(&raw, &mut total) = |raw: &Vec<u8>, total: &mut u64| {
                *total = raw.iter().map(|byte| u64::from(*byte)).sum();
            };
            < journal -> unmarshal >
        };
        pipeline
            .run(|producer| {
                for value in 0..1000_u32 {
                    producer.publish(|order| order.raw = value.to_le_bytes().to_vec()).expect("open");
                }
            })
            .expect("all went well");
        assert_eq!(journal.durable(), 1000);
        journal.close().expect("closed");

        let journal = small().opened(scratch.join("handler"));
        let (mut producer, running) =
            disruptor! { event: Vec<u8>; ring: 64; < journal > }.spawn().expect("started");
        for value in 0..1000_u32 {
            producer.publish(|raw| *raw = value.to_le_bytes().to_vec()).expect("open");
        }
        drop(producer);
        running.join().expect("all went well").journal.close().expect("closed");
        let expected: Vec<_> = (0..1000_u32).map(|value| value.to_le_bytes().to_vec()).collect();
        assert_eq!(read(&scratch.join("listed")), expected);
        assert_eq!(read(&scratch.join("handler")), expected);
    });
}

#[test]
fn later_stages_see_only_durable_events() {
    within("a later stage", || {
        let scratch = new_directory();
        let durable = Arc::new(AtomicI64::new(0));
        let journal = small().opened(&scratch);
        let journal = WatchedJournal { journal, durable: Arc::clone(&durable), look: Journal::durable };
        let after = move |_: &Vec<u8>, sequence: Sequence, _: bool| {
            assert!(sequence < durable.load(Ordering::Acquire), "{sequence} is not durable");
        };
        let (mut producer, running) =
            disruptor! { event: Vec<u8>; ring: 32; < journal -> after > }.spawn().expect("started");
        for value in 0..2000_u32 {
            producer.publish(|raw| *raw = value.to_le_bytes().to_vec()).expect("open");
        }
        drop(producer);
        running.join().expect("every event was durable");
    });
}

/// The stage fails on an event in the middle of a batch. The batch's earlier events aren't durable, so
/// downstream stages must not see them. This holds even if the error policy skips all errors.
#[test]
fn an_encoding_error_hides_its_whole_batch_under_every_policy() {
    macro_rules! fails_under {
        ($($policy:tt)*) => {
            within(stringify!($($policy)*), || {
                let scratch = new_directory();
                let seen = Arc::new(Mutex::new(Vec::new()));
                let journal = small().opened(&scratch).with(
                    |event: &u64, into: &mut disruptor_journal::Encoder<'_>| -> Result<(), BoxError> {
                        into.put(&event.to_le_bytes());
                        if *event == 25 { Err("no such order".into()) } else { Ok(()) }
                    },
                );
                let after = {
                    let seen = Arc::clone(&seen);
                    move |event: &u64, _: Sequence, _: bool| seen.locked().push(*event)
                };
                let pipeline = disruptor! {
                    event: u64;
                    ring: 64;
                    on_error: $($policy)*;
                    < journal -> after >
                };
                let (mut producer, running) = pipeline.spawn().expect("started");
                for batch in 0..4 {
                    let published = producer.publish_batch(10, |events| {
                        for (event, value) in events.zip(batch * 10..) {
                            *event = value;
                        }
                    });
                    if published.is_err() {
                        break;
                    }
                }
                drop(producer);
                let failure = running.join().err().expect("the journal has failed");
                assert_eq!(
                    failure.to_string(),
                    "stage `journal` failed at sequence 25: \
                     cannot encode the event with sequence 25: no such order"
                );
                let disruptor_pipeline::Cause::Error(cause) = failure.cause() else { panic!("an error") };
                assert!(cause.downcast_ref::<Error>().is_some(), "as it was given: {cause:?}");
                let seen = seen.locked();
                // The failing batch begins at a multiple of ten.
                assert!(seen.len() <= 20 && seen.len() % 10 == 0, "{seen:?}");
                assert!(seen.iter().copied().eq(0..seen.len() as u64));
                assert_eq!(read(&scratch).len(), seen.len(), "what is seen is there, and no more");
            });
        };
    }
    fails_under!(stop);
    fails_under!(skip);
    fails_under!(retry(3));
    fails_under!(disruptor_pipeline::Retry::times(2).then(disruptor_pipeline::Skip));
}

#[test]
fn a_retried_batch_is_written_once() {
    within("a retried batch", || {
        for flaky in 0..15 {
            let scratch = new_directory();
            let journal = small().opened(&scratch);
            let handlers = All((journal, FailsOnce(Some(flaky))));
            let pipeline = disruptor! {
                event: u64;
                ring: 64;
                on_error: retry(3);
                both { batch: 5 } = handlers;
                < both >
            };
            let (mut producer, running) = pipeline.spawn().expect("started");
            for batch in 0..3 {
                let fill = |events: disruptor_pipeline::Batch<'_, u64>| {
                    for (event, value) in events.zip(batch * 5..) {
                        *event = value;
                    }
                };
                producer.publish_batch(5, fill).expect("open");
            }
            drop(producer);
            drop(running.join().expect("it was retried"));
            let expected: Vec<_> = (0..15_u64).map(|value| value.to_le_bytes().to_vec()).collect();
            assert_eq!(read(&scratch), expected, "failed at {flaky}");
        }
    });
}

/// Another handler fails first and the error policy skips that event, so the journal never sees the end of
/// the batch. The journal must report an error and pass on no more events.
#[test]
fn a_batch_whose_end_the_journal_missed_is_an_error() {
    within("a missed end", || {
        let scratch = new_directory();
        let journal = small().opened(&scratch);
        let handlers = All((
            |_: &u64, sequence: Sequence, _: bool| if sequence == 4 { Err("no") } else { Ok(()) },
            journal,
        ));
        let pipeline =
            disruptor! { event: u64; ring: 64; on_error: skip; both { batch: 5 } = handlers; < both > };
        let (mut producer, running) = pipeline.spawn().expect("started");
        producer.publish_batch(5, |events| events.for_each(|event| *event = 1)).expect("open");
        for _ in 0..10_000 {
            if producer.publish(|event| *event = 2).is_err() {
                break;
            }
        }
        drop(producer);
        let failure = running.join().err().expect("it has failed").to_string();
        assert!(failure.contains("missed the end of the batch"), "{failure}");
    });
}

#[test]
fn a_pipeline_replays_its_journal_and_continues_with_new_events() {
    within("a resumed pipeline", || {
        let scratch = new_directory();
        let mut state = Vec::new();
        for run in 0..4_u64 {
            let mut journal = small().opened(&scratch);
            let snapshots = journal.snapshots().expect("open");
            // Every second run begins with a snapshot.
            let snapshot = snapshots.latest().expect("whole").filter(|_| run % 2 == 1);
            let (from, mut rebuilt) =
                snapshot.map_or((0, Vec::new()), |snapshot| (snapshot.sequence, snapshot.state));
            let mut replay = journal.resume(from).expect("there");
            let business = |raw: &Vec<u8>, _: Sequence, _: bool| rebuilt.push(raw[0]);
            let pipeline = disruptor! { event: Vec<u8>; ring: 64; < journal -> business > };
            pipeline
                .run(|producer| {
                    let replayed = replay.replay_into(producer).expect("replayed");
                    assert_eq!(replayed as usize, state.len() - from as usize);
                    for value in 0..500 {
                        producer.publish(|raw| *raw = vec![(run + value) as u8; 5]).expect("open");
                    }
                })
                .expect("all went well");
            state.extend((0..500).map(|value| (run + value) as u8));
            assert_eq!(rebuilt, state, "run {run}");
            let journaled = read(&scratch);
            assert_eq!(journaled.len(), state.len(), "nothing is written twice");
            assert!(journaled.iter().zip(&state).all(|(event, value)| event == &vec![*value; 5]));
            if run % 2 == 0 {
                let journal = small().opened(&scratch);
                let snapshots = journal.snapshots().expect("open");
                snapshots.save(state.len() as Sequence, &state).expect("saved");
            }
        }
    });
}

#[test]
fn publishing_before_the_replay_is_an_error_and_loses_no_event() {
    within("publishing before the replay", || {
        let scratch = new_directory();
        {
            let journal = small().opened(&scratch);
            let (mut producer, running) =
                disruptor! { event: Vec<u8>; < journal > }.spawn().expect("started");
            for value in 0..20 {
                producer.publish(|raw| *raw = vec![value]).expect("open");
            }
            drop(producer);
            running.join().expect("all went well");
        }
        for (replayed, first_live) in [(0, 0), (7, 7), (19, 19), (7, 99)] {
            let mut journal = small().opened(&scratch);
            let mut replay = journal.resume(0).expect("there");
            let (mut producer, running) =
                disruptor! { event: Vec<u8>; < journal > }.spawn().expect("started");
            for _ in 0..replayed {
                let event = replay.next_event().expect("whole").expect("there").bytes.to_vec();
                Publisher::publish(&mut producer, |raw| *raw = event).expect("open");
            }
            producer.publish(|raw| *raw = vec![first_live]).expect("open");
            drop(producer);
            let failure = running.join().err().expect("it is not the event that is due").to_string();
            assert!(failure.contains("differs from the one in the journal"), "{failure}");
            assert_eq!(read(&scratch).len(), 20);
        }
    });
}

#[test]
fn after_a_replay_that_missed_the_stage_no_new_event_passes_unstored() {
    within("a replay that misses the stage", || {
        for is_closure in [false, true] {
            let scratch = new_directory();
            let mut journal = small().opened(&scratch);
            for order in 0..20_u64 {
                journal.append(&order, true).expect("written");
            }
            drop(journal);
            let mut journal = small().opened(&scratch);
            let mut replay = journal.resume(0).expect("there");
            let rebuild = disruptor! { event: u64; book(&*) = |_| {}; < book > };
            rebuild.run(|producer| replay.replay_into(producer).expect("replayed")).expect("all went well");

            let mut booked = 0;
            let failure = if is_closure {
                let live = disruptor! {
                    event: u64;
                    journal(&*, end_of_batch) = journal.stage();
                    book(&*) = |_| booked += 1;
                    < journal -> book >
                };
                live.run(|producer| drop(producer.publish(|order| *order = 1_000)))
                    .err()
                    .map(|it| it.to_string())
            } else {
                let live = disruptor! {
                    event: u64;
                    journal = &mut journal;
                    book(&*) = |_| booked += 1;
                    < journal -> book >
                };
                live.run(|producer| drop(producer.publish(|order| *order = 1_000)))
                    .err()
                    .map(|it| it.to_string())
            };
            assert!(failure.expect("it is refused").contains("differs from the one in the journal"));
            assert_eq!(booked, 0);
        }
    });
}

/// Encodes a number as 100 KB, and panics in the middle of 13. A few such events are written before their
/// batch ends.
fn encode_or_panic(number: &u64, into: &mut disruptor_journal::Encoder<'_>) -> Result<(), BoxError> {
    into.put(&vec![*number as u8; 50_000]);
    assert_ne!(*number, 13, "the encoder has a bug");
    into.put(&vec![*number as u8; 50_000]);
    Ok(())
}

#[test]
fn a_new_pipeline_continues_without_the_batch_whose_encoder_panicked() {
    within("a panic in an encoder", || {
        let scratch = scratch();
        let mut journal = Journal::open(&scratch).expect("opened");
        let mut seen = Vec::new();
        for numbers in [50..52_u64, 13..14, 60..62, 12..14, 70..72, 0..14, 80..82, 13..14] {
            let pipeline = disruptor! {
                event: u64;
                ring: 64;
                store(&*, end_of_batch) = journal.stage_with(encode_or_panic);
                after(&*) = |number: &u64| seen.push(vec![*number as u8; 100_000]);
                < store -> after >
            };
            let (count, has_bug) = (numbers.clone().count(), numbers.contains(&13));
            let ran = pipeline.run(|producer| {
                producer.publish_batch(count, |slots| slots.zip(numbers).for_each(|(slot, it)| *slot = it))
            });
            assert_eq!(ran.is_err(), has_bug);
        }
        journal.close().expect("closed");
        assert!(seen.len() == 8 && read(&scratch) == seen);
    });
}

#[test]
fn a_caller_that_catches_the_panic_of_an_encoder_cannot_end_the_batch() {
    let scratch = scratch();
    let mut journal = small().opened(&scratch);
    journal.append(b"kept", true).expect("appended");
    journal.append(b"discarded", false).expect("appended");
    let append =
        std::panic::AssertUnwindSafe(|| journal.append_with(false, |into| encode_or_panic(&13, into)));
    assert!(std::panic::catch_unwind(append).is_err());
    assert!(matches!(journal.append(b"last", true), Err(Error::Failed(_))));
    drop(journal);
    assert_eq!(read(&scratch), [b"kept"]);
}

#[test]
fn a_panic_in_a_closure_around_the_stage_discards_its_batch() {
    within("a panic around the stage", || {
        let scratch = scratch();
        let mut journal = Journal::open(&scratch).expect("opened");
        // The third batch is so large that some of it is written before the panic.
        for numbers in [11..15_u8, 20..22, 0..15, 30..32] {
            let mut stage = journal.stage();
            let pipeline = disruptor! {
                event: u8;
                ring: 64;
                store(&*, end_of_batch) = move |number: &u8, end_of_batch: bool| {
                    assert_ne!(*number, 13, "the closure has a bug");
                    stage(&vec![*number; 100_000][..], end_of_batch)
                };
                < store >
            };
            let (count, has_bug) = (numbers.len(), numbers.contains(&13));
            let ran = pipeline.run(|producer| {
                producer.publish_batch(count, |slots| slots.zip(numbers).for_each(|(slot, it)| *slot = it))
            });
            assert_eq!(ran.is_err(), has_bug);
        }
        let unwinds = std::panic::AssertUnwindSafe(|| {
            let mut stage = journal.stage();
            stage(&[40_u8][..], false).expect("appended");
            panic!("the caller has a bug");
        });
        assert!(std::panic::catch_unwind::<_, ()>(unwinds).is_err());
        // Without a panic, a batch can span several closures.
        for (number, end_of_batch) in [(50_u8, false), (51, true)] {
            journal.stage()(&[number][..], end_of_batch).expect("appended");
        }
        journal.close().expect("closed");
        let numbers: Vec<_> = read(&scratch).iter().map(|event| event[0]).collect();
        assert_eq!(numbers, [20, 21, 30, 31, 50, 51]);
    });
}

#[cfg(target_os = "linux")]
#[test]
fn background_threads_leave_the_core_and_the_priority_of_a_stage() {
    /// Returns the allowed cores and the scheduling policy of a thread in `/proc`.
    fn placement(thread: &str) -> (String, String) {
        let read = |name| std::fs::read_to_string(format!("/proc/{thread}/{name}")).expect("readable");
        let (status, stat) = (read("status"), read("stat"));
        let cores = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        let policy = stat.rsplit(") ").next().and_then(|fields| fields.split(' ').nth(38));
        (cores.expect("listed").trim().to_owned(), policy.expect("listed").to_owned())
    }

    let main = placement("self");
    let core = main.0.split([',', '-']).next().and_then(|core| core.parse().ok()).expect("a number");
    let place = disruptor_runtime::ThreadPlace::default().core(core).and_then(|place| place.priority(1));
    let stage = std::thread::spawn(move || {
        if let Err(error) = place.expect("valid").apply() {
            return testkit::skip(&error.to_string());
        }
        assert_ne!(placement("thread-self"), main);
        let check = move || assert_eq!(placement("thread-self"), main);
        let thread = disruptor_runtime::__private::background::spawn(std::thread::Builder::new(), check);
        thread.expect("started").join().expect("it runs like the main thread");
    });
    stage.join().expect("no panic");
}
