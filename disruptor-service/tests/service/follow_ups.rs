//! Effects that call their own service, that are stuck, or that stand beside a failing stage.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::Duration;

use disruptor_engine::lock;
use disruptor_service::{Builder, CallError, FollowUp, Phase, Simulation, disruptor, state_as_json};
use serde::{Deserialize, Serialize};
use testkit::{LONG, until, write_file};

use crate::support::{Operate, Prepare, open_stream, temporary};

/// Orders are below this number, and the payment of an order is the sum of both.
const PAID: u64 = 1_000;
const POISON: u64 = 666;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Calls(Vec<u64>);

state_as_json!(Calls);

disruptor! {
    struct Till;
    ring: 16;
    input: number: u64;
    reply: count: u64;
    book(&number) -> count { state: Calls } = |calls, number| {
        calls.0.push(*number);
        calls.0.len() as u64
    };
    check(&number: u64);
    charge(&number: u64, follow_up) { effect };
    < journal -> book -> (check, charge) >
}

type Outcome = Result<(), &'static str>;

fn till(
    charge: impl FnMut(&u64, &mut FollowUp<u64>) -> Outcome + Clone + Send + 'static,
) -> Builder<Till<(), (), ()>> {
    checked_till(|number| if number == POISON { Err("poisoned") } else { Ok(()) }, charge)
}

fn checked_till(
    check: fn(u64) -> Outcome,
    charge: impl FnMut(&u64, &mut FollowUp<u64>) -> Outcome + Clone + Send + 'static,
) -> Builder<Till<(), (), ()>> {
    // One type of handler keeps the declaration from being compiled for each test.
    type Charge = dyn FnMut(&u64, &mut FollowUp<u64>) -> Outcome + Send;
    fn build(check: fn(u64) -> Outcome, charge: Arc<Mutex<Charge>>) -> Builder<Till<(), (), ()>> {
        let charge =
            move |number: &u64, it: &mut FollowUp<u64>| charge.lock().expect("not poisoned")(number, it);
        let till = Till { book: Calls::default(), check: move |number: &u64| check(*number), charge };
        till.service().small().timeout(LONG)
    }
    build(check, Arc::new(Mutex::new(charge)))
}

fn pay(number: &u64, follow_up: &mut FollowUp<u64>) -> Outcome {
    if *number < PAID {
        follow_up.call(&(PAID + number));
    }
    Ok(())
}

fn payments(till: &TillService) -> Vec<u64> {
    let paid = |calls: &Calls| calls.0.iter().filter_map(|number| number.checked_sub(PAID)).collect();
    till.read(paid)
}

#[test]
fn a_burst_larger_than_the_ring_gets_each_follow_up_once_even_if_the_effect_is_repeated() {
    let (scratch, orders) = (temporary(), Vec::from_iter(0..200));
    let first = till(pay).started(&scratch);
    first.answers(&orders);
    until("all orders are paid", || payments(&first) == orders);
    first.detach();

    write_file(scratch.path().join("log/consumers/effect-charge/position"), "lost");
    let second = till(pay).started(&scratch);
    second.answer(&200);
    second.stop().expect("no failure");
    let third = till(|_, _| Err("a graceful stop has finished all effects")).started(&scratch);
    assert!(payments(&third).into_iter().eq(0..=200));
}

#[test]
fn a_failed_run_of_an_effect_makes_no_follow_up() {
    let (scratch, runs) = (temporary(), Arc::new(AtomicU64::new(0)));
    let fails_once = move |number: &u64, follow_up: &mut FollowUp<u64>| {
        pay(number, follow_up)?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 { Err("declined") } else { Ok(()) }
    };
    let till = till(fails_once).started(&scratch);
    drop(till.send(&1));
    till.reach(Phase::Failed);
    till.restart().expect("restarted");
    till.answer(&2);
    until("each order is paid once", || payments(&till) == [1, 2]);
}

#[test]
fn a_failure_repeats_no_effect_that_has_made_a_follow_up() {
    let (scratch, runs) = (temporary(), Arc::new(AtomicU64::new(0)));
    let counted = Arc::clone(&runs);
    let till = till(move |number, follow_up| {
        counted.fetch_add(u64::from(*number < PAID), Ordering::Relaxed);
        pay(number, follow_up)
    });
    let till = till.started(&scratch);
    till.call_batch(&[1, 2, 3, POISON]).expect_err("it fails");
    till.skip(3).expect("skipped");
    until("the orders are paid", || payments(&till) == [1, 2, 3]);
    assert_eq!(runs.load(Ordering::Relaxed), 3);
}

#[test]
fn the_simulator_logs_follow_ups_once() {
    let next = AtomicU64::new(0);
    let simulation = Simulation::new(|| till(pay), move |_| next.fetch_add(1, Ordering::Relaxed));
    let once = |calls: &Calls| calls.0.iter().filter(|it| Some(*it) == calls.0.last()).count() <= 1;
    let report = simulation
        .seeds(testkit::seeds(0..2))
        .steps(100)
        .without_clock_check()
        .invariant("once", once)
        .assert();
    assert!(report.restarts > 0 && report.own_calls == report.calls, "{report:?}");
}

#[test]
fn an_effect_that_would_wait_for_itself_is_refused_at_once() {
    let (scratch, service) = (temporary(), Arc::new(OnceLock::<TillService>::new()));
    let (own, (sender, results)) = (Arc::downgrade(&service), mpsc::channel());
    let call = move |number: &u64, _: &mut FollowUp<u64>| {
        if *number == 1 {
            drop(sender.send(own.upgrade().expect("it runs").wait().call(&PAID)));
        }
        Ok(())
    };
    let till = service.get_or_init(|| till(call).started(&scratch));
    till.answer(&1);
    assert!(results.recv().expect("a result").is_ok(), "the ring has room");
    till.answers(&[&[1][..], &[2; 40]].concat());
    let refused = results.recv().expect("a result");
    assert!(
        matches!(&refused, Err(CallError::Invalid { reason }) if reason.contains("`follow_up`")),
        "{refused:?}"
    );
}

#[test]
fn a_stuck_effect_blocks_no_query_and_shows_in_the_status() {
    let (scratch, gate) = (temporary(), Arc::new(Mutex::new(())));
    let (closed, waits) = (lock(&gate), Arc::clone(&gate));
    let till = till(move |_, _| waits.lock().map(drop).map_err(|_| "poisoned")).started(&scratch);
    let count = || till.read(|calls: &Calls| calls.0.len());
    let stuck_at = till.answer(&1).sequence;
    (0..100).for_each(|_| assert_eq!(count(), 1));
    assert_eq!(till.call(&2).expect("queries have taken no slots").value, 2);
    let burst = till.send_batch(&[3; 100]).expect("sent");
    until("the status shows it", || till.status().effects[0].stalled > Duration::ZERO);
    assert!((2..=16).contains(&count()) && till.status().effects[0].next == stuck_at);
    drop(closed);
    burst.wait().expect("replies");
    until("the effect has caught up", || till.status().effects[0].next >= till.status().processed);
    assert_eq!(till.status().effects[0].stalled, Duration::ZERO);
}

#[test]
fn a_recovery_gets_past_a_stuck_effect_which_then_catches_up() {
    let (scratch, gate) = (temporary(), Arc::new(Mutex::new(())));
    leave_backlog(&scratch);
    let (closed, waits) = (lock(&gate), Arc::clone(&gate));
    let charge = move |number: &u64, follow_up: &mut FollowUp<u64>| {
        drop(waits.lock());
        pay(number, follow_up)
    };
    let second = till(charge).spawn(&scratch).expect("opened");
    assert_eq!(second.read(|calls: &Calls| calls.0.len()), 100);
    second.call_batch(&[2; 100]).expect("more calls than the ring holds");
    assert_eq!((second.status().phase, second.status().recoveries), (Phase::Live, 1));
    let snapshot = std::thread::spawn({
        let second = second.clone();
        move || second.snapshot()
    });
    until("the status shows the effect", || second.status().effects[0].stalled > Duration::ZERO);
    second.answers(&[2; 100]);
    assert_eq!(second.status().snapshots, 0, "a snapshot would lose the effects");
    drop(closed);
    snapshot.join().expect("no panic").expect("a snapshot");
    until("one run has the effects again", || second.status().recoveries == 2);
    second.answer(&3);
    until("all are paid", || payments(&second).len() >= 301);
    assert_eq!(payments(&second), [vec![1; 100], vec![2; 200], vec![3]].concat());
}

disruptor! {
    struct NumberingTill;
    ring: 16;
    input: number: u64;
    reply: count: u64;
    book(&number) -> count { state: Calls } = |calls, number| {
        calls.0.push(*number);
        calls.0.len() as u64
    };
    bill(&number) -> invoice: u64 { state: Calls } = |calls, number| {
        calls.0.push(*number);
        calls.0.len() as u64
    };
    charge(&invoice) { effect };
    < journal -> book -> bill -> charge >
}

#[test]
fn an_effect_that_is_stuck_at_a_takeover_sees_the_results_of_a_new_stage() {
    let (scratch, gate) = (temporary(), Arc::new(Mutex::new(0)));
    leave_backlog(&scratch);
    let (closed, last_invoice) = (lock(&gate), Arc::clone(&gate));
    let charge = move |invoice: &u64| *lock(&last_invoice) = *invoice;
    let second = NumberingTill { book: Calls::default(), bill: Calls::default(), charge };
    let second = second.service().new_stage("bill").timeout(LONG).detached();
    let open = |name| open_stream(&scratch, name);
    second.attach(open("log"), open("outputs")).expect("attached");
    until("the standby has begun", || second.status().processed > 0);
    second.lead();
    second.answers(&[2; 2]);
    let last = second.answer(&2).sequence;
    drop(closed);
    until("the effect has caught up", || second.status().effects.first().is_some_and(|it| it.next > last));
    assert_eq!(*lock(&gate), 3);
}

#[test]
fn services_whose_effects_call_each_other_work_off_their_backlogs_after_a_restart() {
    let scratch = [(); 2].map(|()| temporary());
    for directory in &scratch {
        leave_backlog(directory);
    }
    let tills = Arc::new(OnceLock::<[TillService; 2]>::new());
    let spawn = |side: usize| {
        let (tills, mut sent) = (Arc::clone(&tills), 0);
        let tell = move |number: &u64, _: &mut FollowUp<u64>| {
            if *number < PAID {
                sent += 1;
                let other = &tills.wait()[1 - side];
                other.call_once(&format!("notice-{sent}"), &PAID).map_err(|_| "no reply")?;
            }
            Ok(())
        };
        till(tell).spawn(&scratch[side]).expect("opened")
    };
    for till in tills.get_or_init(|| [spawn(0), spawn(1)]) {
        until("the notices have arrived", || payments(till).len() >= 100);
        assert_eq!(payments(till).len(), 100);
    }
    tills.wait().iter().for_each(TillService::detach);
}

#[test]
fn an_effect_never_acts_on_a_call_that_is_skipped() {
    let (scratch, charged) = (temporary(), Arc::new(Mutex::new(Vec::new())));
    let seen = Arc::clone(&charged);
    let charge = move |number: &u64, _: &mut FollowUp<u64>| {
        lock(&seen).push(*number);
        Ok(())
    };
    let first = till(charge.clone()).started(&scratch);
    first.call_batch(&[1, POISON, 2]).expect_err("it fails");
    first.skip(1).expect("skipped");
    until("the effect has run", || lock(&charged).last() == Some(&2));
    assert_eq!(*lock(&charged), [1, 2]);
    first.detach();

    let stricter =
        || checked_till(|number| if number == 2 { Err("too small") } else { Ok(()) }, charge.clone());
    let second = stricter().spawn(&scratch).expect("opened");
    second.reach(Phase::Failed);
    assert!(second.skip(2).expect_err("refused").to_string().contains("`charge` has acted on call 2"));
    drop(second);
    assert!(stricter().skip(2).start(&scratch).is_err() && stricter().force_skip(2).start(&scratch).is_err());
}

/// Stores 100 calls, and damages the effect's position, so that the next start repeats the effects.
fn leave_backlog(directory: &tempfile::TempDir) {
    let first = till(|_, _| Ok(())).started(directory);
    first.answers(&[1; 100]);
    first.detach();
    write_file(directory.path().join("log/consumers/effect-charge/position"), "lost");
}
