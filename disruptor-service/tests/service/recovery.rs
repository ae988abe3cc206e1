//! Snapshots, retention and restarts.

use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_service::{BoxError, CallError, Error, FailureKind, Retention, State, disruptor};
use testkit::{Locked, until};

use crate::bank::Command::Add;
use crate::bank::*;
use crate::support::{Operate, Prepare, refused, temporary};

fn add(bank: &BankService, calls: usize) {
    bank.answers(&vec![Add(1, 1); calls]);
}

#[test]
fn a_start_loads_the_last_snapshot_and_replays_the_rest() {
    let (scratch, first) = bank().fresh();
    assert!(matches!(bank().start(&scratch), Err(Error::Stream(_))), "the directory is locked");
    add(&first, 100);
    let snapshot = first.snapshot().expect("written");
    add(&first, 20);
    crash(first);

    let second = bank().started(&scratch);
    assert_eq!((ledger(&second).balances[&1], ledger(&second).applied), (120, 20));
    assert_eq!(second.status().recovery_from, snapshot.next);
    drop(second);
    let third = bank().started(&scratch);
    assert_eq!((ledger(&third).balances[&1], ledger(&third).applied), (120, 0), "a stop writes a snapshot");
    assert!(outputs(&third).into_iter().eq((1..=120).map(|balance| format!("1={balance}"))));
}

#[test]
fn snapshots_are_taken_by_count_and_by_time() {
    for builder in [bank().snapshot_every(10), bank().snapshot_interval(Duration::from_millis(1))] {
        let (_scratch, bank) = builder.fresh();
        for round in 1..=2 {
            add(&bank, 10);
            until("a snapshot is written", || bank.status().snapshots >= round);
        }
    }
}

#[test]
fn a_damaged_snapshot_is_reported_and_replaced_by_a_replay() {
    for (damaged, replayed) in [(&[1][..], 10), (&[0, 1][..], 20)] {
        let (scratch, first) = bank().fresh();
        for _ in 0..2 {
            add(&first, 10);
            first.snapshot().expect("written");
        }
        crash(first);
        damage_snapshots(scratch.path(), damaged);
        let second = bank().started(&scratch);
        assert_eq!((ledger(&second).balances[&1], ledger(&second).applied), (20, replayed));
        assert!(second.status().snapshot_problem.expect("a problem").contains("damaged"));
        assert_eq!(outputs(&second).len(), 20);
    }
}

#[test]
fn a_snapshot_that_cannot_be_saved_or_loaded_loses_nothing() {
    let (scratch, first) = bank_of(Build { cannot_save: true, ..Build::default() }).fresh();
    add(&first, 5);
    let error = first.snapshot().expect_err("it panics").to_string();
    assert_eq!(error, "stage `business` can't save its state: panicked: out of ink");
    add(&first, 5);
    drop(first);
    drop(bank().started(&scratch));

    let newer = || bank_of(Build { cannot_load: true, ..Build::default() });
    assert_eq!(refused(newer().start(&scratch)).kind, FailureKind::Snapshot);
    assert_eq!(ledger(&newer().ignore_snapshots().start(&scratch).expect("replayed")).balances[&1], 10);
}

#[test]
fn retention_follows_the_snapshots_and_keeps_recent_ids() {
    let scratch = temporary();
    let small = || options().keep(Retention::Size(1)).id_window(300);
    let bank = || bank().log(small()).outputs(small());
    let first = bank().started(&scratch);
    let oldest = |bank: &BankService| bank.log().expect("attached").first_sequence().expect("readable");
    let mut calls = 0;
    while oldest(&first) == 0 {
        add(&first, 250);
        calls += 250;
    }
    let answer = first.call_once("recent", &Add(1, 1));
    (0..3).for_each(|_| _ = first.snapshot().expect("written"));
    drop(first);

    let second = bank().started(&scratch);
    assert_eq!(second.call_once("recent", &Add(1, 1)), answer);
    assert_eq!(ledger(&second).balances[&1], calls + 1);
    drop(second);
    assert_eq!(refused(bank().ignore_snapshots().start(&scratch)).kind, FailureKind::Snapshot);

    fs::remove_dir_all(scratch.path().join("outputs")).expect("removed");
    let third = bank().started(&scratch);
    add(&third, 1);
    assert_eq!(outputs(&third).pop(), Some(format!("1={}", calls + 2)));
    assert_eq!(third.outputs().expect("attached").committed(), calls + 2, "outputs keep their sequences");
    crash(third);
    damage_snapshots(scratch.path(), &[0, 1]);
    assert_eq!(refused(bank().start(&scratch)).kind, FailureKind::Snapshot);
}

#[test]
fn a_retry_is_not_applied_again_however_many_ids_have_followed() {
    let scratch = temporary();
    let start = || bank().log(options().id_window(4)).started(&scratch);
    let mut running = start();
    let sequence = running.call_once("rent", &Add(1, 900)).expect("a reply").sequence;
    for hundred in 0..15 {
        let send = |number| running.request().id(&format!("{hundred}-{number}")).send(&Add(2, 1));
        let sent: Vec<_> = (0..100).map(|number| send(number).expect("sent")).collect();
        sent.into_iter().for_each(|pending| _ = pending.wait().expect("a reply"));
    }
    for _ in 0..2 {
        let retried = running.call_once("rent", &Add(1, 900)).expect_err("the reply is too old");
        assert!(matches!(retried, CallError::ReplyUnavailable { sequence: at, .. } if at == sequence));
        assert_eq!(running.call_once("rent", &Add(1, 5)), Err(CallError::IdReused { sequence }));
        assert_eq!(ledger(&running).balances[&1], 900);
        running.snapshot().expect("written");
        crash(running);
        running = start();
    }
}

#[test]
fn a_log_that_is_behind_its_outputs_or_its_snapshot_is_refused() {
    for removed in [&["log"][..], &["log/journal", "outputs"]] {
        let scratch = temporary();
        add(&bank().started(&scratch), 3);
        removed.iter().for_each(|path| fs::remove_dir_all(scratch.path().join(path)).expect("removed"));
        assert_eq!(refused(bank().start(&scratch)).kind, FailureKind::LogBehind, "{removed:?}");
    }
}

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Ratio(f64);

disruptor_service::stored_as_json!(Ratio);
disruptor_service::state_as_json!(Ratio);

#[derive(Default)]
struct Division {
    divisor: Ratio,
    reply: u64,
}

disruptor! {
    struct Divider;
    event: Division;
    input: divisor: Ratio;
    reply: reply: u64;
    divide(&divisor, &mut reply) { state: Ratio } = |ratio, divisor, reply| (ratio.0, *reply) = (1.0 / divisor.0, 1);
    < journal -> divide >
}

#[test]
fn numbers_that_json_cannot_hold_reach_neither_the_log_nor_a_snapshot() {
    let scratch = temporary();
    let start = || Divider { divide: Ratio(0.0) }.service().small().start(&scratch);
    let divider = start().expect("started");
    assert!(!divider.call(&Ratio(f64::NAN)).expect_err("JSON has no NaN").may_be_applied());
    divider.answer(&Ratio(0.0));
    let error = divider.snapshot().expect_err("JSON has no infinity").to_string();
    assert!(error.contains("stage `divide` can't save its state"), "{error}");
    drop(divider);
    assert!(
        start().expect("replayed").query(|ratio: &Ratio| ratio.0.is_infinite()).expect("an answer").value
    );
}

/// Its clones share the total.
#[derive(Clone, Default)]
struct Shared(Arc<Mutex<u64>>);

impl State for Shared {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.extend(self.0.locked().to_le_bytes());
        Ok(())
    }

    fn load(&mut self, _: &[u8]) -> Result<(), BoxError> {
        panic!("this would overwrite the live state")
    }
}

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
struct Limit(Option<f64>);

disruptor_service::stored_as_json!(Limit);

disruptor! {
    struct Quotes;
    input: price: u64;
    reply: limit: Limit;
    quote(&price, context) -> limit { state: Shared } = |total, price, context| {
        *total.0.locked() += price;
        if *price == 2 {
            context.emit(&Limit(Some(f64::NAN)));
        }
        Limit(Some(if *price == 1 { f64::NAN } else { 0.5 }))
    };
    < journal -> quote >
}

#[test]
fn a_reply_an_output_or_a_state_that_would_not_read_back_is_never_stored() {
    let (_scratch, quotes) = Quotes { quote: Shared::default() }.service().fresh();
    let call = || quotes.call_once("nan", &1);
    assert!(call().expect("the first caller gets the reply itself").value.0.is_some_and(f64::is_nan));
    assert!(matches!(call(), Err(CallError::ReplyUnavailable { .. })));
    assert_eq!(quotes.status().warnings.len(), 1);
    let error = quotes.snapshot().expect_err("its clone is the live state").to_string();
    assert!(error.contains("shares its state with the state's clones"), "{error}");
    assert!(quotes.call(&2).expect_err("refused").to_string().contains("an output can't be stored"));
}

#[test]
fn outputs_that_are_missing_are_computed_again() {
    let scratch = temporary();
    add(&bank().started(&scratch), 3);
    fs::remove_dir_all(scratch.path().join("outputs")).expect("removed");
    assert_eq!(outputs(&bank().started(&scratch)), ["1=1", "1=2", "1=3"]);
}

/// The sum of the inputs. `N` only makes the types differ.
#[derive(Clone, Default)]
struct Sum<const N: usize>(u64);

impl<const N: usize> State for Sum<N> {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.extend(self.0.to_le_bytes());
        Ok(())
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.0 = u64::from_le_bytes(bytes.try_into()?);
        Ok(())
    }
}

impl<const N: usize> Sum<N> {
    fn add(&mut self, input: &u64) {
        self.0 += input;
    }

    fn reply(&mut self, input: &u64, reply: &mut u64) {
        self.0 += input;
        *reply = self.0;
    }
}

type Total = Sum<0>;
type Beside = Sum<1>;
type Sharded = Sum<2>;

#[derive(Default)]
struct Number {
    input: u64,
    reply: u64,
}

disruptor! {
    struct One;
    event: Number;
    input: input: u64;
    reply: reply: u64;
    total(&input, &mut reply) { state: Total } = Total::reply;
    < journal -> total >
}

disruptor! {
    struct Three;
    event: Number;
    ring: 32;
    input: input: u64;
    reply: reply: u64;
    total(&input, &mut reply) { state: Total } = Total::reply;
    beside(&input) { state: Beside } = Beside::add;
    sharded(&input) { state: Sharded, shard: &input } = Sharded::add;
    < journal -> (total, beside, [sharded; 3]) >
}

#[test]
fn all_stages_share_one_snapshot_and_a_new_stage_must_be_announced() {
    let scratch = temporary();
    let one = One { total: Sum(0) }.service().small();
    one.started(&scratch).answer(&1_000_000);
    let three = || {
        let stages = Three { total: Sum(0), beside: Sum(0), sharded: Sum(0) };
        stages.service().small().snapshot_every(50)
    };
    assert_eq!(refused(three().start(&scratch)).kind, FailureKind::Snapshot);
    for round in 1..=5 {
        let service = three().new_stage("beside").new_stage("sharded").started(&scratch);
        let pending: Vec<_> = (1..=200).map(|input| service.send(&input).expect("sent")).collect();
        assert!(pending.into_iter().all(|pending| pending.wait().is_ok()));
        until("a snapshot is written", || service.status().snapshots > 0);
        let workers = service.query_workers(|sum: &Sharded| sum.0).expect("answers").value;
        assert!(workers.len() == 3 && workers.iter().all(|sum| *sum > 0), "{workers:?}");
        let sums = [
            service.read(|sum: &Total| sum.0 - 1_000_000),
            service.read(|sum: &Beside| sum.0),
            workers.iter().sum(),
        ];
        assert_eq!(sums, [round * 20_100; 3]);
        service.detach();
    }
    let replayed = three().ignore_snapshots().start(&scratch).expect("replayed");
    assert_eq!(replayed.read(|sum: &Beside| sum.0), 5 * 20_100, "it starts as before");
    drop(replayed);
    assert_eq!(three().replay(&scratch).verify().expect("replayed").difference, None);

    let one = || One { total: Sum(0) }.service().small();
    assert_eq!(refused(one().removed_stage("beside").start(&scratch)).kind, FailureKind::Settings);
    one().removed_stage("beside").removed_stage("sharded").started(&scratch);
}
