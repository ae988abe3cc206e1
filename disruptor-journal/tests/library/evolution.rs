//! Events and snapshots that gain a field between two builds of a program.

use disruptor_journal::{BoxError, Decode, Encode, Encoder, Journal};
use disruptor_pipeline::disruptor;

use crate::common::{Opening, new_directory, read_whole, small};

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Deposit {
    amount: u8,
    currency: u8,
}

impl Encode for Deposit {
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        into.put(&[2, self.amount, self.currency]);
        Ok(())
    }
}

impl Decode for Deposit {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        *self = match *bytes {
            [1, amount] => Self { amount, currency: 0 },
            [2, amount, currency] => Self { amount, currency },
            _ => Err("unknown version")?,
        };
        Ok(())
    }
}

/// Returns a journal with three events and a snapshot of the first, all in version 1.
fn of_first_build(directory: &std::path::Path) -> Journal {
    let mut journal = small().opened(directory);
    for amount in [10, 20, 30] {
        journal.append(&[1_u8, amount], true).expect("written");
    }
    journal.snapshots().expect("open").save(1, &[1, 10]).expect("saved");
    journal.close().expect("closed");
    small().opened(directory)
}

#[test]
fn a_newer_build_resumes_from_an_old_snapshot_and_old_events() {
    for is_closure in [false, true] {
        let scratch = new_directory();
        let mut journal = of_first_build(&scratch);
        let snapshot = journal.snapshots().expect("open").latest().expect("whole").expect("saved");
        let mut total = Deposit::default();
        total.decode(&snapshot.state).expect("version 1 is known");
        let mut replay = journal.resume(snapshot.sequence).expect("there");
        let business = |deposit: &Deposit, _: i64, _: bool| total.amount += deposit.amount;
        macro_rules! feed {
            ($pipeline:expr) => {{
                let run = $pipeline.run(|producer| {
                    assert_eq!(replay.replay_into(producer).expect("replayed"), 2);
                    producer.publish(|slot| *slot = Deposit { amount: 5, currency: 9 }).expect("open");
                });
                drop(run.expect("no failure"));
            }};
        }
        if is_closure {
            feed!(disruptor! {
                event: Deposit;
                journal(&*, end_of_batch) = journal.into_stage();
                < journal -> business >
            });
        } else {
            feed!(disruptor! { event: Deposit; < journal -> business > });
        }
        assert_eq!(total.amount, 65);
        let stored = read_whole(&scratch);
        assert_eq!(stored, [&[1, 10][..], &[1, 20], &[1, 30], &[2, 5, 9]]);
    }
}

#[test]
fn a_new_event_before_the_replay_is_still_noticed() {
    let scratch = new_directory();
    let mut journal = of_first_build(&scratch);
    let mut replay = journal.resume(0).expect("there");
    let (go, waits) = std::sync::mpsc::channel::<()>();
    // Blocks the journal's stage until the replay has finished.
    let gate = move |_: &Deposit, _: i64, _: bool| waits.recv().unwrap_or_default();
    let (mut producer, running) =
        disruptor! { event: Deposit; < gate -> journal > }.spawn().expect("started");
    producer.publish(|slot| *slot = Deposit { amount: 1, currency: 1 }).expect("open");
    replay.replay_into(&mut producer).expect("the ring has room");
    drop((go, producer));
    let failure = running.join().err().expect("it isn't the first stored event").to_string();
    assert!(failure.contains("arrived as sequence 0 differs from the one"), "{failure}");
}
